"""Controls for scenarios that move slots or replicas."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sequence
from functools import partial
from itertools import count, islice
from typing import Any

import msgspec
from msgspec.structs import replace

from respkv.admin.changes import ChangeClient
from respkv.admin.client import Address, ClientError, error_code
from respkv.cli import change
from respkv.cluster.map import ClusterMap
from respkv.cluster.slots import slot_of
from respkv.cluster.status import ChangeStatus
from respkv.system.clock import Clock
from tests.scenarios.cluster.controls import replies
from tests.sim.cluster import Sim
from tests.support.wire import Wire

SHORT_LOG = {"journal_keep_bytes": 0, "appendfsync": "no"}
"""Options with which a new replica starts from a snapshot, and only a change syncs the journal."""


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


def progress(sim: Sim, name: str = "a") -> ChangeStatus:
    return sim[name].server.changes.status().change


def waiters(sim: Sim, name: str, shard: int) -> int:
    """Returns the number of the node's blocked clients that the shard's leader has queued."""
    clients = sim[name].core.handles[shard].blocked._clients.values()
    return sum(each.known >= 0 and not each.is_withdrawing for each in clients)


class _SimChangeClient(ChangeClient):
    def __init__(self, sim: Sim, name: str) -> None:
        world = sim.world
        super().__init__(Address(name, 1), world.scenario.tunables, Clock(world.clock, world.wall_s), sim.run)
        self._send = partial(sim.call, name)

    def _call(self, kind: Any, timeout_s: float, *words: str) -> Any:
        reply = self._send(["CLUSTER", "CHANGE", *words])
        if isinstance(reply, Exception):
            raise ClientError(str(reply), error_code(reply))
        return msgspec.json.decode(reply, type=kind)


def run_command_line(sim: Sim, request: change.Words | list[str], *, wait: bool = True) -> int:
    """Runs a `respkv shard` or `respkv change` command against node `a`, and returns its exit status."""
    return change.run(_SimChangeClient(sim, "a"), request, yes=True, wait=wait)


# --- replicas


def offer_placement(sim: Sim, names: str) -> None:
    """Gives all nodes a map that places the only shard on the nodes `names`, without the steps of a planned change."""
    current = sim.world.cluster_map
    topology = replace(current.topology.with_replicas(0, tuple(names)), epoch=current.topology.epoch + 1)
    placed = replace(current, revision=current.revision + 100, topology=topology)
    for node in sim.world.up():
        sim.act(node.name, partial(node.core.maps.offer, placed))


def is_placed(sim: Sim, names: str) -> bool:
    """Returns whether the nodes `names` have complete replicas, and the others have deleted theirs."""
    return all(
        0 in node.replicas and node.replicas[0].progress().is_complete
        if node.name in names
        else not node.replicas and not (node.disk.root / "shard-0").exists()
        for node in sim.world.up()
    )


def move(sim: Sim, names: str) -> None:
    offer_placement(sim, names)
    sim.run_until(lambda: is_placed(sim, names), f"the shard is on {names}")


def is_log_trimmed(sim: Sim) -> bool:
    return all(replica.group.log.base_index > 1 for replica in sim.world.replicas_of(0))


def trim_log(sim: Sim) -> None:
    """Waits until every replica has trimmed its log, so that a new replica needs a snapshot."""
    assert sim.call("a", ["SET", "filler", bytes(1000)]) == b"OK"
    sim.run_until(lambda: is_log_trimmed(sim), "the logs are trimmed")


# --- load

Workload = Iterator[None]
"""A client that yields whenever it has commands in flight."""


def request(wire: Wire, *commands: str | Sequence[Any]) -> Generator[None, None, list[Any]]:
    """Sends a workload's pipeline, lets the other workloads run, and returns the replies."""
    wire.send(*commands)
    yield
    return replies(wire, len(commands))


def run_workloads(sim: Sim, workloads: Sequence[Workload], until: Callable[[], object]) -> None:
    end = sim.world.now + 60
    while not until():
        assert sim.world.now < end, "timed out under load"
        for workload in workloads:
            next(workload)
