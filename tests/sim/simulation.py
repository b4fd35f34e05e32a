"""Runs one seed: injects faults, lets the cluster recover, and then checks the history and the final state."""

from __future__ import annotations

import random
import traceback
from dataclasses import dataclass
from typing import Any

from tests.sim import disk, guards, items, mistakes, model, seams
from tests.sim.clients import Client
from tests.sim.faults import disturb
from tests.sim.inherited import inherit
from tests.sim.linearizable import Operation, check
from tests.sim.scenario import Scenario, choose
from tests.sim.watch import Broken
from tests.sim.world import World

SETTLE_S = 30.0
CHECK_STEPS_MAX = 50_000  # per group of keys


@dataclass(frozen=True)
class Result:
    """The result of one seed. `failure` is empty on success, `trace` is a hash of all events, and `counts` tallies
    them."""

    seed: int
    failure: str
    story: str
    trace: int
    steps: int
    operations: int
    seconds: float
    counts: dict[str, int]

    def __str__(self) -> str:
        if not self.failure:
            return f"seed {self.seed}: fine, {self.operations} operations, {self.steps} steps, trace {self.trace:08x}"
        return f"{self.story}\n\nseed {self.seed}: {self.failure}"


def run(seed: int, bias: dict[str, Any] | None = None, *, events: int = 150, nodes: str = "") -> Result:
    """Runs one seed and reports any violation in the result. `events` and `nodes` limit its event log."""
    scenario = choose(seed, bias)
    world = World(seed, scenario, disk.directory())
    failure = ""
    with seams.installed(world):
        try:
            _run(world)
        except Broken as broken:
            failure = str(broken) or "broken"
            if broken.__cause__ is not None:
                failure += "\n" + "".join(traceback.format_exception(broken.__cause__))
        except Exception as error:  # noqa: BLE001 - any exception is a finding
            failure = f"{type(error).__name__}: {error}\n" + "".join(traceback.format_exception(error))
        finally:
            world.close()
    history = world.history.operations
    story = f"{scenario}\n{world.story.last(events, nodes)}" if failure else ""
    return Result(
        seed, failure, story, world.story.trace, world.steps, len(history), world.now - 1000, dict(world.story.counts)
    )


def _run(world: World) -> None:
    scenario = world.scenario
    if scenario.inherits:
        inherit(world)
    world.start()
    world.clients = [Client(world, number) for number in range(scenario.clients)]
    rng = random.Random(world.seed + 1)
    world.run(rng.random() * 1.5)
    for _ in range(scenario.steps):
        disturb(world, rng)
        world.run(rng.choice((0.01, 0.1, 1, 1)) * rng.random() * scenario.step_s)
    _end_faults(world)
    last_reads = _read_all(world)
    _check_settled(world)
    if world.story.counts["command_failed"]:
        raise Broken("a command ended in an internal error")
    operations = world.history.operations
    for broken in guards.broken(world.guards, operations):
        raise Broken(broken)
    for broken in items.broken(operations, last_reads):
        raise Broken(broken)
    verdict = check(items.without(operations, world.abandoned_pops), steps_max=CHECK_STEPS_MAX)
    world.story.counts["undecided"] += len(verdict.undecided)
    if verdict.violations:
        raise Broken("\n\n".join(map(str, verdict.violations[:3])))


def _end_faults(world: World) -> None:
    """Ends all faults, restarts every node, heals every link, and waits for all client requests to complete."""
    network = world.network
    for node in world.nodes.values():
        mistakes.correct(node)
    world.faults_ended = True
    world.elected = lambda _node: None
    network.drop = network.duplicate = network.reorder = network.again = 0.0
    network.latency_s = Scenario.latency_s
    for node in world.nodes.values():
        node.sync_s = Scenario.sync_s
        node.disk.dies_in = 0
        node.disk.fails.clear()
        node.resume()
        if not node.up:
            node.start()
    network.heal()
    world.run(1.0)
    for replica in world.bad_disk.replicas.values():
        world.act(world.bad_disk, replica.scan_for_corruption)
    for client in world.clients:
        client.stopped = True
    _serve_all(world)


def _serve_all(world: World) -> None:
    """Waits until every client has its reply, pushing items to the lists on which clients are blocked."""
    end, feeder = world.now + SETTLE_S, Client(world, len(world.clients))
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
    end = world.now + SETTLE_S
    while keys and world.now < end:
        if reader.node is None:
            reader.connect()
        reader.send([model.read_of(key) for key in keys])
        world.run_until(lambda: not reader.waiting, SETTLE_S, "the last reads are answered")
        told = list(zip(keys, world.history.operations[-len(keys) :], strict=True))
        found += [operation for _, operation in told if operation.outcome == "applied"]
        keys = [key for key, operation in told if operation.outcome != "applied"]
    if keys:
        raise Broken(f"these keys are unreadable long after the last fault: {keys}")
    return found


def _check_settled(world: World) -> None:
    def together() -> bool:
        return all(
            len({replica.group.applied for replica in world.replicas_of(shard.id)}) == 1
            and all(replica.is_healthy for replica in world.replicas_of(shard.id))
            and len(world.replicas_of(shard.id)) == len(shard.replicas)
            and sum(replica.group.leader for replica in world.replicas_of(shard.id)) == 1
            for shard in world.topology.shards
        )

    world.run_until(together, SETTLE_S, "all replicas have the same applied index")
    world.run(1.0)
    world.run_until(
        lambda: together() and not any(node.leftovers() for node in world.nodes.values()),
        SETTLE_S,
        f"nothing is left in flight: {[node.leftovers() for node in world.nodes.values()]}",
    )
    world.watch.settled()
