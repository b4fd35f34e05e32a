"""Samples the lasting faults for `tests.sim.checks.excuses`. Momentary ones are noted where they occur.

It looks only at the simulated machines and the operator's changes, so that a server cannot excuse itself.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import combinations

from respkv.config import Config
from tests.sim.checks.excuses import SAMPLE_S, Cause
from tests.sim.node import SimNode
from tests.sim.world import World

OVERLOAD_S = 0.1  # half of the shortest wait for a peer


class FaultSampler:
    def __init__(self, world: World) -> None:
        self._world = world
        self._idle_at: dict[str, float] = {}

    def sample(self) -> None:
        """Notes the current faults, and schedules the next sample."""
        world, network = self._world, self._world.network
        for node in world.nodes.values():
            for cause in self._faults_of(node):
                world.excuses.note(cause, world.now, node.name)
        for link in combinations((node.name for node in world.up()), 2):
            if network.is_cut(*link):
                world.excuses.note(Cause.SILENT_CUT if network.linked(*link) else Cause.CLOSED_LINK, world.now, *link)
            if network.has_backlog(*link):
                world.excuses.note(Cause.SLOW_LINK, world.now, *link)
        world.at(world.now + SAMPLE_S, None, self.sample)

    def _faults_of(self, node: SimNode) -> Iterator[Cause]:
        world = self._world
        if not node.is_busy:
            self._idle_at[node.name] = world.now
        elif world.now - self._idle_at.get(node.name, world.now) >= OVERLOAD_S:
            yield Cause.OVERLOAD
        if not node.up or node.own_directory is not None:
            yield Cause.NODE_DOWN
        elif node.is_paused:
            yield Cause.PAUSE
        if self._has_disk_fault(node):
            yield Cause.DISK_FAULT
        if world.network.drop or world.network.reorder:
            yield Cause.LOSSY_NETWORK
        if world.cluster_map.change is not None:
            yield Cause.MAP_CHANGE

    def _has_disk_fault(self, node: SimNode) -> bool:
        disk = node.disk
        is_slow = node.sync_s[1] > self._world.sync_s[1] or node.reads.is_hung
        is_full = disk.capacity is not None or disk.reported_free_bytes < Config.disk_headroom_bytes
        was_damaged = disk.is_corrupt or node.was_wiped
        return is_slow or is_full or (was_damaged and not all(each.is_healthy for each in node.replicas.values()))
