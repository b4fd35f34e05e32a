"""Runs one seed: injects faults beside random clients, and then runs `tests.sim.checks.final_checks`."""

from __future__ import annotations

import random
import traceback
from dataclasses import dataclass
from typing import Any

from respkv.cluster.map import NEWEST_VERSION
from tests.sim import costs, disk, seams
from tests.sim.checks import final_checks
from tests.sim.checks.invariants import Broken
from tests.sim.faults.aimed_faults import AimedFaults
from tests.sim.faults.cold_faults import CALM_S, ColdFaults
from tests.sim.faults.corrupt_blocks import FILLERS
from tests.sim.faults.legacy_journals import write_legacy_journals
from tests.sim.faults.random_faults import inject_fault
from tests.sim.faults.script_faults import ScriptFaults
from tests.sim.faults.spools import SpoolFaults
from tests.sim.faults.timeline import FaultSampler
from tests.sim.parameters import choose
from tests.sim.workloads import bulk_senders
from tests.sim.workloads.changes import Operator
from tests.sim.workloads.clients import Client
from tests.sim.workloads.connection_order import OrderWorkload
from tests.sim.workloads.read_bursts import ReadBursts
from tests.sim.world import World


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
    checks: dict[str, int]
    excuses: dict[str, int]

    @property
    def is_undecided(self) -> bool:
        return self.failure.startswith(final_checks.Undecided.__name__)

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
        {str(check): count for check, count in world.checks.items()},
        dict(world.excuses.counts),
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
    if parameters.has_cold_reads:
        ColdFaults(world).start()
    if parameters.cost_s:
        costs.charge_at_random(world)
    if "bulk sender" in parameters.tasks:
        bulk_senders.prepare(world)
    world.start()
    if parameters.cross_shard or parameters.tasks or parameters.loses_copies or parameters.spares:
        _await_newest_version(world)
    world.clients = [Client(world, number) for number in range(parameters.clients)]
    if parameters.preloads:
        _preload(world)
    if parameters.tasks or parameters.corrupts or parameters.faults.get("corruption"):
        FaultSampler(world).sample()
    if parameters.tasks:
        world.order_workload = OrderWorkload(world)
    if parameters.burst_kinds:
        ReadBursts(world).send()
    operator = Operator(world)
    _inject_faults(world, operator)
    final_checks.run(world, operator)


def _preload(world: World) -> None:
    commands = world.workload.preload()
    if world.parameters.loses_copies:
        commands = [[b"SET", key, value] for key, value in world.corruption.kept.items()]
    if world.parameters.rocksdb_nodes and world.parameters.corrupts:
        commands += [[b"SET", key, value] for key, value in FILLERS.items()]
    final_checks.send(world, commands)


def _await_newest_version(world: World) -> None:
    def is_raised() -> bool:
        return all(node.core.maps.current.version == NEWEST_VERSION for node in world.nodes.values())

    # With the smallest chunks, the map takes hundreds of entries, each of which a slow disk must sync.
    world.run_until(is_raised, 2 * final_checks.RECOVERY_S, "the new cluster has raised its version")


def _inject_faults(world: World, operator: Operator) -> None:
    parameters, rng = world.parameters, random.Random(world.seed + 1)
    ScriptFaults(world).start()
    if parameters.has_cold_reads:
        world.run(CALM_S)
    if parameters.corrupts:
        world.corruption.start()
    for name in parameters.first_faults:
        inject_fault(world, rng, name)
    for _ in range(parameters.spares):
        world.add_node()
    if parameters.requests:
        world.change_step = AimedFaults(world).on_step
        operator.make_random_requests()
    world.run(rng.random() * 1.5)
    spool_faults = SpoolFaults(world)
    for _ in range(parameters.steps):
        inject_fault(world, rng)
        spool_faults.step()
        world.run(rng.choice((0.01, 0.1, 1, 1)) * rng.random() * parameters.step_s)
