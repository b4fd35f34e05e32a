"""Runs one seed: injects faults, lets the cluster recover, and then checks the history and the final state."""

from __future__ import annotations

import random
import traceback
from dataclasses import dataclass
from typing import Any

from respkv.cluster.map import NEWEST_VERSION
from respkv.keyspace.hash_slot import slot_of
from tests.sim import (
    cut_link,
    degraded,
    directed,
    disk,
    full_disk,
    list_check,
    model,
    operator_mistakes,
    seams,
    watch_check,
)
from tests.sim.aimed_faults import AimedFaults
from tests.sim.capacity import remove_limit
from tests.sim.changes import Operator
from tests.sim.clients import Client
from tests.sim.corrupt_blocks import FILLERS
from tests.sim.faults import inject_fault
from tests.sim.invariants import Broken
from tests.sim.leftovers import leftovers
from tests.sim.legacy_journals import write_legacy_journals
from tests.sim.linearizable import Operation, check
from tests.sim.parameters import Parameters, choose
from tests.sim.world import World

RECOVERY_S = 30.0
CHECK_STEPS_MAX = 50_000  # per group of keys


@dataclass(frozen=True)
class Result:
    """The result of one seed. `failure` is empty on success, `trace` is a hash of all events, and `counts` tallies
    them."""

    seed: int
    failure: str
    event_log: str
    trace: int
    steps: int
    operations: int
    seconds: float
    counts: dict[str, int]

    def __str__(self) -> str:
        if not self.failure:
            return f"seed {self.seed}: fine, {self.operations} operations, {self.steps} steps, trace {self.trace:08x}"
        return f"{self.event_log}\n\nseed {self.seed}: {self.failure}"


def run(seed: int, bias: dict[str, Any] | None = None, *, events: int = 150, nodes: str = "") -> Result:
    """Runs one seed and reports any violation in the result. `events` and `nodes` limit its event log."""
    parameters = choose(seed, bias)
    world = World(seed, parameters, disk.directory())
    failure = state = ""
    with seams.installed(world):
        try:
            _run(world)
        except Broken as violation:
            state = _describe(world)
            failure = str(violation) or "broken"
            if violation.__cause__ is not None:
                failure += "\n" + "".join(traceback.format_exception(violation.__cause__))
        except Exception as error:  # noqa: BLE001 - any exception is a finding
            failure = f"{type(error).__name__}: {error}\n" + "".join(traceback.format_exception(error))
        finally:
            world.close()
    history = world.history.operations
    event_log = f"{parameters}\n{world.event_log.last(events, nodes)}\n{state}" if failure else ""
    return Result(
        seed,
        failure,
        event_log,
        world.event_log.trace,
        world.steps,
        len(history),
        world.now - 1000,
        dict(world.event_log.counts),
    )


def _describe(world: World) -> str:
    """Describes the newest map and each replica's view of its shard."""
    newest = world.cluster_map
    lines = [f"map {newest.revision}: nodes {newest.node_ids}, placement {newest.placement}, {newest.change}"]
    for node in world.nodes.values():
        lines.append(
            f"{node.name}: " + (f"map {node.core.maps.current.revision}" if node.replicas else f"up={node.up}")
        )
        for shard, replica in node.replicas.items():
            group, configuration = replica.group, replica.group.configuration
            lines.append(
                f"  shard {shard}: {group.log.voter_status.name}, term {group.term}, leader {group.leader_id},"
                f" applied {group.applied} of {group.log.last_index}, configuration {group.configuration_index}:"
                f" {list(configuration.voters)} + {list(configuration.non_voters)} {replica.progress().waiting_for}"
                + (f" {replica.machine.db.slot_record}" if world.parameters.migrates else "")
            )
    return "\n".join(lines)


def _run(world: World) -> None:
    parameters = world.parameters
    if parameters.inherits:
        write_legacy_journals(world)
    world.start()
    if parameters.cross_shard:
        _await_newest_version(world)
    world.clients = [Client(world, number) for number in range(parameters.clients)]
    if parameters.preloads:
        _preload(world)
    operator = Operator(world)
    if parameters.script:
        directed.run(world, operator)
    else:
        _inject_faults(world, operator)
    _end_faults(world)
    if parameters.loses_copies and world.corruption.may_stop:
        _check_stopped(world)
        return
    if parameters.loses_copies:
        _delete(world, world.corruption.await_lost_keys())
    if parameters.corrupts:
        world.corruption.await_repairs()
    if parameters.degrades:
        degraded.check_availability(world)
    operator.finish()
    _serve_all(world)
    if parameters.keeps_link_cut:
        cut_link.check_availability(world)
    if parameters.fills_disks:
        full_disk.check_availability(world)
        _serve_all(world)
    last_reads = _read_all(world)
    _check_converged(world)
    _check_history(world, last_reads)


def _check_history(world: World, last_reads: list[Operation]) -> None:
    parameters = world.parameters
    if world.event_log.counts["command_failed"]:
        raise Broken("a command ended in an internal error")
    operations = world.history.operations
    for violation in watch_check.violations(world.watched_execs, operations):
        raise Broken(violation)
    for violation in list_check.violations(operations, last_reads):
        raise Broken(violation)
    if parameters.cross_shard:
        _note_shards(world)
        list_check.narrow_woken_pops(operations)
    verdict = check(list_check.without_abandoned_pops(operations, world.abandoned_pops), steps_max=CHECK_STEPS_MAX)
    world.event_log.counts["undecided"] += len(verdict.undecided)
    if verdict.violations:
        raise Broken("\n\n".join(map(str, verdict.violations[:3])))


def _note_shards(world: World) -> None:
    """Marks the operations that use a single shard. A pipeline does not order those of different shards.

    If slots moved while a pipeline was in flight, the mark lists an operation's shards before and after each move.
    """
    for operation in world.history.operations:
        slots = [slot_of(key) for key in model.keys_of(operation.args)]
        shards = tuple(frozenset(table[slot] for slot in slots) for table in world.slot_tables[operation.session])
        if any(len(each) == 1 for each in shards) and operation.args[0] not in model.SCRIPTS:
            operation.shard = shards


def _check_stopped(world: World) -> None:
    """Checks a cluster in which a shard may have stopped: its replies are right, and it keeps the last copies."""
    world.run(RECOVERY_S)
    keys = sorted({key for operation in world.history.operations for key in model.keys_of(operation.args)})
    is_open = any(node.accepts_clients for node in world.nodes.values())  # shard 0 has the ACL users
    reads = _send(world, list(map(model.read_of, keys))) if is_open else []
    world.event_log.counts["shard stopped"] += any(world.leader_of(shard) is None for shard in world.shards)
    world.corruption.check_last_copies()
    _check_history(world, [each for each in reads if each.outcome == "applied"])


def _delete(world: World, keys: list[bytes]) -> None:
    """Deletes lost keys, as an operator would."""
    end = world.now + RECOVERY_S
    while keys:
        if world.now >= end:
            raise Broken(f"these lost keys cannot be deleted: {keys}")
        keys = [each.args[1] for each in _send(world, [[b"DEL", key] for key in keys]) if each.outcome != "applied"]
        world.run(0.1)


def _preload(world: World) -> None:
    commands = world.workload.preload()
    if world.parameters.loses_copies:
        commands = [[b"SET", key, value] for key, value in world.corruption.kept.items()]
    if world.parameters.rocksdb_nodes:
        commands += [[b"SET", key, value] for key, value in FILLERS.items()]
    _send(world, commands)


def _send(world: World, commands: list[list[bytes]]) -> list[Operation]:
    """Sends a pipeline from a new client, and returns its operations when they have ended."""
    client = Client(world, len(world.clients))
    client.stopped = True
    world.clients.append(client)
    world.run_until(client.connect, RECOVERY_S, "a node accepts clients")
    client.send(commands)
    operations = list(client.waiting)
    world.run_until(lambda: not client.waiting, RECOVERY_S, "a pipeline is answered")
    return operations


def _await_newest_version(world: World) -> None:
    def is_raised() -> bool:
        return all(node.core.maps.current.version == NEWEST_VERSION for node in world.nodes.values())

    world.run_until(is_raised, RECOVERY_S, "the new cluster has raised its version")


def _inject_faults(world: World, operator: Operator) -> None:
    parameters, rng = world.parameters, random.Random(world.seed + 1)
    if parameters.corrupts:
        world.corruption.start()
    for name in parameters.first_faults:
        inject_fault(world, rng, name)
    if parameters.requests:
        world.change_step = AimedFaults(world).on_step
        operator.make_random_requests()
    world.run(rng.random() * 1.5)
    for _ in range(parameters.steps):
        inject_fault(world, rng)
        world.run(rng.choice((0.01, 0.1, 1, 1)) * rng.random() * parameters.step_s)


def _end_faults(world: World) -> None:
    """Ends all faults, restarts every node, heals every link, and stops the clients after their current commands."""
    network = world.network
    for node in world.nodes.values():
        operator_mistakes.restore_own_directory(node)
    world.faults_ended = True
    world.elected = lambda _node: None
    world.round_step = world.migration_step = lambda _node, _kind: None
    network.drop = network.duplicate = network.reorder = network.again = 0.0
    network.latency_s = Parameters.latency_s
    for node in list(world.nodes.values()):
        node.sync_s = Parameters.sync_s
        node.disk.dies_in = 0
        node.disk.fails.clear()
        remove_limit(node.disk)
        if world.parameters.corrupts:  # a file is repaired by a merge, which needs space
            degraded.free_disk(node)
        node.resume()
        if not node.up:
            node.start()
    network.heal()
    world.run(1.0)
    for replica in world.bad_disk.replicas.values():
        world.act(world.bad_disk, replica.scan_for_corruption)
    for client in world.clients:
        client.stopped = True


def _serve_all(world: World) -> None:
    """Waits until every client has its reply, pushing items to the lists on which clients are blocked."""
    end, feeder = world.now + RECOVERY_S, Client(world, len(world.clients))
    feeder.stopped = True
    world.clients.append(feeder)
    while waiting := [operation for client in world.clients for operation in client.waiting]:
        if world.now >= end:
            raise Broken("these commands got no reply:\n" + "\n".join(map(str, waiting)))
        awaited = sorted({key for op in waiting if op.args[0] in model.BLOCKING for key in model.keys_of(op.args)})
        if awaited and not feeder.waiting and (feeder.node is not None or feeder.connect()):
            feeder.send([[b"RPUSH", key, b"fed%d.%d" % (world.steps, at)] for at, key in enumerate(awaited)])
        world.run(0.1)


def _read_all(world: World) -> list[Operation]:
    """Reads every key, which adds the final state to the history, and returns those reads."""
    keys = sorted({key for operation in world.history.operations for key in model.keys_of(operation.args)})
    reader = Client(world, len(world.clients))
    reader.stopped = True
    world.clients.append(reader)
    found: list[Operation] = []
    end = world.now + RECOVERY_S
    while keys and world.now < end:
        if reader.node is None:
            reader.connect()
        reader.send([model.read_of(key) for key in keys])
        world.run_until(lambda: not reader.waiting, RECOVERY_S, "the last reads are answered")
        results = list(zip(keys, world.history.operations[-len(keys) :], strict=True))
        found += [operation for _, operation in results if operation.outcome == "applied"]
        keys = [key for key, operation in results if operation.outcome != "applied"]
    if keys:
        raise Broken(f"these keys are unreadable long after the last fault: {keys}")
    return found


def _check_converged(world: World) -> None:
    def has_converged() -> bool:
        return all(
            len({replica.group.applied for replica in world.replicas_of(shard)}) == 1
            and world.is_at_target(shard)
            and sum(replica.group.leader for replica in world.replicas_of(shard)) == 1
            for shard in world.shards
        )

    world.run_until(has_converged, RECOVERY_S, "all replicas have the same applied index")
    world.run(1.0)
    world.run_until(
        lambda: has_converged() and not any(leftovers(node) for node in world.nodes.values()),
        RECOVERY_S,
        f"nothing is left in flight: {[leftovers(node) for node in world.nodes.values()]}",
    )
    world.invariants.check_converged()
    if world.parameters.migrates:
        world.slot_ownership.check_converged()
