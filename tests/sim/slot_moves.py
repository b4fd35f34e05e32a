"""Controls for slot migrations.

No handover begins while `sim.world.delays_handover` is set. With three shards, the hash tags `{a}` and `{m}` are slots
of shard 0, `{g}` and `{s}` of shard 1, and `{two}` is one of shard 2.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import count, islice
from typing import Any

from msgspec.structs import replace

from respkv.cluster.map import Change, ClusterMap, Migration, Transfer
from respkv.control.planning.planner import Decision, Plan, Request
from respkv.keyspace.hash_slot import slot_of
from tests.sim.cluster import Sim

STEP_S = 0.05  # enough for a command or a handover that nothing delays


def submit_change(sim: Sim, request: Request) -> None:
    """Gives the coordinator a request that no command can express, and does not wait."""
    name = sim.leader()
    sim.act(name, partial(sim[name].server.changes.submit, request, lambda _outcome: None))


def move_request(*moved: int | str, target: int) -> Request:
    """Returns a request that moves slots of one shard, given as numbers or keys."""
    slots = sorted({each if isinstance(each, int) else slot_of(each.encode()) for each in moved})

    def request(current: ClusterMap, _view: object) -> Decision:
        topology, placement = current.topology, current.placement
        transfer = Transfer(topology.slots[slots[0]], target, tuple((slot, slot) for slot in slots))
        change = Change(title="move slots", previous=placement, goal=placement, transfers=(transfer,))
        changed = replace(current, topology=replace(topology, epoch=topology.epoch + 1), change=change)
        return Decision(Plan(title=change.title, lines=()), changed)

    return request


def begin_move(sim: Sim, *moved: int | str, target: int) -> Migration:
    """Starts to copy the slots of a `move_request`, and postpones their handover."""
    sim.world.delays_handover = True
    submit_change(sim, move_request(*moved, target=target))
    return sim.run_until(lambda: sim.world.cluster_map.copying, "a migration has begun")


def stage(sim: Sim, *moved: int | str, target: int) -> None:
    """Like `begin_move`, but waits until the target has staged the keys."""
    begin_move(sim, *moved, target=target)
    wait_until_staged(sim)


def wait_until_staged(sim: Sim) -> None:
    """Waits until the target has staged all writes so far."""
    source = sim.world.cluster_map.copying.source

    def is_copied() -> bool:
        copy: Any = (leader := sim.world.leader_of(source)) and leader.machine.migration.copy
        return copy is not None and copy.is_ready and not copy.has_changes

    sim.run_until(is_copied, "the slots are copied")
    sim.run(STEP_S)  # the last part may be in flight


def run_handover_until(sim: Sim, event: str, **fields: Any) -> None:
    """Allows handovers, and runs until a node logs `event`."""
    sim.world.delays_handover = False
    sim.run_until(event, **fields)


def begin_slow_handover(sim: Sim) -> None:
    """Starts a handover that takes 0.2 s to commit on `a`. Returns when all gates are closed and drained."""
    run_handover_until(sim, "release_proposed")
    sim.slow_disk("a", 0.2)
    sim.run(STEP_S)
    sim.repair_disk("a")


def kill_coordinator_during_handover(sim: Sim) -> None:
    """Kills `a` when shard 0's followers have stored the handover, but have not learned that it has committed."""
    run_handover_until(sim, "handover_proposed")
    responses = sim.hold(targets="a")
    sim.run(STEP_S)
    sim.kill("a")
    responses.discard()


def hand_over(sim: Sim, names: str = "a") -> None:
    """Allows handovers, and waits until these nodes have a map in which the slots have moved."""
    sim.world.delays_handover = False
    sim.run_until(lambda: not any(sim[name].core.maps.current.copying for name in names), "the slots are handed over")


def finish_move(sim: Sim) -> None:
    """Allows handovers, and waits until the change has ended."""
    sim.world.delays_handover = False
    sim.wait_for_change()


class Handovers:
    """Starts a change that moves slots, and takes its migrations through their handovers step by step."""

    def __init__(self, sim: Sim, request: str = "ADD-SHARD 1") -> None:
        """Returns when all nodes know the first migration. Its handover is postponed."""
        self._sim = sim
        self.held: list[Callable[[], None]] = []
        self._holder = ""
        sim.world.delays_handover = True
        sim.operate(request, wait=False)
        sim.run_until(lambda: all(node.core.maps.current.copying for node in sim.world.up()), "a migration has begun")
        self._migration = sim.world.cluster_map.copying

    def keys(self, number: int, *, moving: bool = True) -> list[str]:
        """Returns keys that the first migration moves or, without `moving`, keys that it leaves on its source."""
        source, slots = self._migration.source, set(self._migration.slots)
        keys = (key for index in count() if self._sim.shard_of(key := f"k{index}") == source)
        return list(islice((key for key in keys if (slot_of(key.encode()) in slots) == moving), number))

    @property
    def _exclusive(self) -> Any:
        return self._sim[self._holder].server.cross_shard.coordinator.exclusive

    def hold(self) -> None:
        """Lets the gates close. Once they are drained, the handover waits in `held`."""
        self._holder = self._sim.leader()
        start = self._exclusive.start
        self._exclusive.start = lambda *args: self.held.append(partial(start, *args))
        self._sim.world.delays_handover = False

    def close_gates(self) -> None:
        """Waits until all gates are closed and drained, and holds the handover."""
        self.hold()
        self._sim.run_until(lambda: self.held, "all gates are drained")

    def release(self) -> None:
        """Allows this handover and all later ones."""
        self._sim.world.delays_handover = False
        if self._holder:
            del self._exclusive.start
            while self.held:
                self._sim.act(self._holder, self.held.pop())
            self._holder = ""

    def hand_over(self) -> None:
        """Waits until all nodes know that the first migration is handed over. The next handover is postponed."""
        world = self._sim.world

        def is_over(cluster_map: ClusterMap) -> bool:
            return cluster_map.copying is None or cluster_map.copying.id != self._migration.id

        self.release()
        self._sim.run_until(lambda: is_over(world.cluster_map), "the slots are handed over")
        world.delays_handover = True
        self._sim.run_until(lambda: all(is_over(node.core.maps.current) for node in world.up()))

    def complete(self) -> None:
        self.release()
        self._sim.wait_for_change()
