"""The end of a simulation: all faults end, the cluster recovers, and its history and final state are checked."""

from __future__ import annotations

from traceback import format_exception

from respkv.keyspace.hash_slot import slot_of
from tests.sim.checks import list_check, model, watch_check
from tests.sim.checks.catalog import Check
from tests.sim.checks.invariants import Broken
from tests.sim.checks.leftovers import leftovers
from tests.sim.checks.linearizable import Operation, check
from tests.sim.checks.settling import check_leadership_settles
from tests.sim.faults import cut_link, degraded, full_disk, operator_mistakes, spools
from tests.sim.faults.capacity import remove_limit
from tests.sim.parameters import Parameters
from tests.sim.workloads import bank
from tests.sim.workloads.changes import Operator
from tests.sim.workloads.clients import idle_client
from tests.sim.world import World

RECOVERY_S = 30.0
CHECK_STEPS_MAX = 400_000  # per group of keys


class Undecided(Exception):
    """The linearizability check has reached its step limit. That is neither a pass nor the detection of a bug."""


def run(world: World, operator: Operator) -> None:
    parameters = world.parameters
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
    if order_workload := world.order_workload:
        world.run_until(lambda: order_workload.has_ended, RECOVERY_S, "the client tasks have ended")
    if parameters.keeps_link_cut:
        cut_link.check_availability(world)
    if parameters.fills_disks:
        full_disk.check_availability(world)
        _serve_all(world)
    if parameters.corrupts or parameters.requests:
        check_leadership_settles(world, "no fault is left")
    last_reads = _read_all(world)
    if parameters.faults.get("corruption"):
        _repair_bad_disk(world)
    _check_converged(world)
    spools.check_released(world)
    _check_history(world, last_reads)
    for violation in order_workload.violations() if order_workload else ():
        raise Broken(violation)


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
        node.reads.release()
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
    _scan_bad_disk(world)
    for client in world.clients:
        client.stopped = True


def _scan_bad_disk(world: World) -> bool:
    """Scans the replicas on the disk that corrupts records, and returns whether one of them needs a repair."""
    replicas = list(world.bad_disk.replicas.values())
    for replica in replicas:
        world.act(world.bad_disk, replica.scan_for_corruption)
    return any(replica.repair.is_needed for replica in replicas)


def _repair_bad_disk(world: World) -> None:
    """Repeats the scan, which finds one corrupt record at a time, until all are repaired."""
    end = world.now + RECOVERY_S
    while _scan_bad_disk(world):
        if world.now >= end:
            raise Broken(f"{world.bad_disk.name} has corrupt records long after the last fault")
        world.run(0.5)


def _serve_all(world: World) -> None:
    """Waits until every client has its reply, pushing items to the lists on which clients are blocked."""
    end, feeder = world.now + RECOVERY_S, idle_client(world)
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
    reader = idle_client(world)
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


def _check_history(world: World, last_reads: list[Operation]) -> None:
    parameters = world.parameters
    if world.event_log.counts["command_failed"]:
        raise Broken("a command ended in an internal error")
    for logged in world.logs:
        if logged["event"] == "prefetch_failed":
            raise Broken("a lookup has a bug:\n" + "".join(format_exception(logged["exc_info"])))
    operations = world.history.operations
    world.checks[Check.WATCH] += len(world.watched_execs)
    for violation in watch_check.violations(world.watched_execs, operations):
        raise Broken(violation)
    world.checks[Check.LIST_ELEMENTS] += list_check.pushed_count(operations)
    for violation in list_check.violations(operations, last_reads, world.excuses, last_flush_at=world.last_flush_at):
        raise Broken(violation)
    for audit in bank.audits(operations):
        world.checks[Check.CONSERVATION] += 1
        if total := sum(audit.reply):
            raise Broken(f"money is not conserved: the balances add up to {total}\n> {audit}")
    if parameters.cross_shard:
        if not parameters.orders_pipelines:
            _note_shards(world)
        list_check.narrow_woken_pops(operations, world.excuses)
    world.checks[Check.LINEARIZABILITY] += len(operations)
    verdict = check(operations, steps_max=CHECK_STEPS_MAX)
    if verdict.violations:
        raise Broken("\n\n".join(map(str, verdict.violations[:3])))
    if verdict.undecided:
        raise Undecided(str(verdict))


def _note_shards(world: World) -> None:
    """Marks the operations that use a single shard. A pipeline does not order those of different shards.

    If slots moved while a pipeline was in flight, the mark lists an operation's shards before and after each move.
    """
    for operation in world.history.operations:
        slots = [slot_of(key) for key in model.keys_of(operation.args)]
        shards = tuple(frozenset(table[slot] for slot in slots) for table in world.slot_tables[operation.session])
        if any(len(each) == 1 for each in shards) and operation.args[0] not in model.SCRIPTS | bank.SCRIPTS:
            operation.shard = shards


def _check_stopped(world: World) -> None:
    """Checks a cluster in which a shard may have stopped: its replies are right, and it keeps the last copies."""
    world.run(RECOVERY_S)
    keys = sorted({key for operation in world.history.operations for key in model.keys_of(operation.args)})
    is_open = any(node.accepts_clients for node in world.nodes.values())  # shard 0 has the ACL users
    reads = send(world, list(map(model.read_of, keys))) if is_open else []
    world.excuses.grant("no recovery (files unopenable on a majority)")
    world.event_log.counts["shard stopped"] += any(world.leader_of(shard) is None for shard in world.shards)
    world.corruption.check_last_copies()
    _check_history(world, [each for each in reads if each.outcome == "applied"])


def _delete(world: World, keys: list[bytes]) -> None:
    """Deletes lost keys, as an operator would."""
    end = world.now + RECOVERY_S
    while keys:
        if world.now >= end:
            raise Broken(f"these lost keys cannot be deleted: {keys}")
        keys = [each.args[1] for each in send(world, [[b"DEL", key] for key in keys]) if each.outcome != "applied"]
        world.run(0.1)


def send(world: World, commands: list[list[bytes]]) -> list[Operation]:
    """Sends a pipeline from a new client, and returns its operations when they have ended."""
    client = idle_client(world)
    world.run_until(client.connect, RECOVERY_S, "a node accepts clients")
    client.send(commands)
    operations = list(client.waiting)
    world.run_until(lambda: not client.waiting, RECOVERY_S, "a pipeline is answered")
    return operations
