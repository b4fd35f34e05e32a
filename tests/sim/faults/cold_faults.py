"""Evicts data, and delays and hangs disk reads, at random. Evictions continue through the final checks."""

from __future__ import annotations

import random
from functools import partial

from tests.sim.checks import blocking_reads
from tests.sim.cold import evict_node
from tests.sim.node import SimNode
from tests.sim.world import World

CALM_S = 2.0
"""The other faults begin this much later, because many seeds serve few commands while those last."""
_POLL_S = 0.005
_FINAL_POLL_S = 0.1
_IDLE_SHARE = 0.01
_SLOW_READ_S = 0.3
_HANGS_S = (0.1, 1.0, 3.0, 6.0)  # a node is degraded after 2 s


class ColdFaults:
    """The cold reads of one seed. They have their own stream of random numbers."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = rng = random.Random(f"cold faults {world.seed}")
        self._evicting_share = rng.choice((0.2, 0.6, 1.0))  # of the polls that find new commands or entries
        self._progress = 0
        self._read_s = rng.choice((0.002, 0.01, 0.05))
        self._slow_share = rng.choice((0.0, 0.03, 0.15))
        self._wasted_share = rng.choice((0.0, 0.05, 0.3))  # of the fetches, whose data is evicted before its use
        self._page_bytes = rng.choice((1, 1, 1, 64, 4096))
        self._hangs = rng.random() < 0.4 and not world.parameters.leader_stays
        self._prepared: set[str] = set()

    def start(self) -> None:
        """Call it before the nodes start."""
        self._evict()
        if self._hangs:
            self._schedule_hang()

    @property
    def _is_over(self) -> bool:
        """Whether the clients have stopped. They run for a second after the other faults have ended."""
        return self._world.faults_ended and self._world.clients[0].stopped

    def _prepare(self, node: SimNode) -> None:
        self._prepared.add(node.name)
        node.disk.can_probe = node.up or self._rng.random() < 0.8
        reads = node.reads
        reads.cache.page_bytes, reads.latency_s = self._page_bytes, self._latency_s
        reads.after_fetch = partial(self._after_fetch, node)
        reads.places += blocking_reads.PREFETCHED

    def _latency_s(self) -> float:
        if self._is_over:
            return 0.001
        return self._rng.random() * (_SLOW_READ_S if self._rng.random() < self._slow_share else self._read_s)

    def _after_fetch(self, node: SimNode) -> None:
        if not self._is_over and self._rng.random() < self._wasted_share:
            self._world.event_log.counts["evicted after its fetch"] += 1
            evict_node(node)

    def _evict(self) -> None:
        world, rng = self._world, self._rng
        progress = len(world.history.operations) + sum(world.invariants.applied_max.values())
        share, self._progress = _IDLE_SHARE if progress == self._progress else self._evicting_share, progress
        for node in world.nodes.values():
            if node.name not in self._prepared:
                self._prepare(node)
            if node.up and rng.random() < share * (1 if _leads(node) else 0.3):
                evict_node(node)
        world.at(world.now + rng.expovariate(1 / (_FINAL_POLL_S if self._is_over else _POLL_S)), None, self._evict)

    def _schedule_hang(self) -> None:
        self._world.at(self._world.now + self._rng.uniform(0.5, 10 * self._world.parameters.step_s), None, self._hang)

    def _hang(self) -> None:
        """Hangs the reads of one node, which is usually a leader."""
        world, rng = self._world, self._rng
        if world.faults_ended:
            return
        nodes = list(world.nodes.values())
        (node,) = rng.choices(nodes, [5 if _leads(each) else 1 for each in nodes])
        node.reads.is_hung = True
        world.event_log.record(node.name, "reads hang")
        world.at(world.now + rng.choice(_HANGS_S), None, partial(self._release, node))

    def _release(self, node: SimNode) -> None:
        self._world.event_log.record(node.name, "reads continue")
        node.reads.release()
        self._schedule_hang()


def _leads(node: SimNode) -> bool:
    return any(replica.group.leader for replica in node.replicas.values())
