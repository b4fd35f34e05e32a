"""What must hold at every moment (Ongaro's thesis, figure 3.2, and what respkv adds), checked as things happen.

- Election safety: one leader per term.
- Commitment: what is applied first anywhere is on the disks of a majority (maybe on those of nodes that are down).
- Log matching: an entry of one index and term is the same everywhere, and so is what comes before it.
- State machine safety: all replicas apply the same entries in the same order, each once, none left out.
- Leader completeness: a new leader holds everything that was applied anywhere before.
- Lease exclusivity: while a lease is valid (in true time) there is no other one, no leader of a later term, and no
  replica that has applied what the holder has not.
- A read reflects all that had been applied anywhere when it was asked.
- A log does not end before what was applied.
- What a leader takes a follower to have, that one has on its disk, as long as it knows of no later leader.
- The time of a shard runs as fast as clocks do, whatever they show, and one wrong wall clock takes it nowhere.
- A leader stays as long as all that happens is that one follower has trouble with its links (in such scenarios).
- What was not applied for sure is not given up before its deadline.
- In the end all replicas hold the same, and no key that expired long ago.
- A process that a promise of the disk was kept to never fails on its own.
"""

from __future__ import annotations

from collections import defaultdict
from functools import partial
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from respkv import errors
from respkv.fileio.checksum import crc32
from respkv.raft.chunking import PIECE
from respkv.raft.log import Standing

if TYPE_CHECKING:
    from respkv.raft.log import ShardLog
    from respkv.reply import RespError
    from respkv.shard.pipeline.batcher import ClientBatch
    from respkv.shard.state.machine import Machine
    from tests.sim.node import SimNode, SimReplica
    from tests.sim.world import World


SETTLED_S = 1.0
UNIX_S = 1e9  # what right wall clocks show when `World.now` is 0
SLOWEST = 0.97  # of a clock's pace
STEP_MS = 50
AHEAD_MS = 1100
EXPIRED_MS = 500  # removed by then
EARLY = 0.15  # of the time that a command has: clocks of two nodes may differ by that


class Broken(AssertionError):
    """Something that must hold does not."""


def _has_on_disk(log: ShardLog, index: int, term: int) -> bool:
    """So does one that has lost what it had: it has no voice before it has that again."""
    if log.standing is Standing.LEARNER or index <= log.base_index:
        return True
    return index <= log.durable and log.term_at(index) == term


class Watch:
    """Remembers of each shard what can never change any more."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._leaders: dict[tuple[int, int], str] = {}
        self._entries: dict[tuple[int, int, int], tuple[int | None, int]] = {}
        self._applied: dict[int, dict[int, tuple[int, int, int]]] = defaultdict(dict)
        self.applied_max: dict[int, int] = defaultdict(int)
        self._led_since: dict[int, float] = {}
        self._stamps: WeakKeyDictionary[Machine, tuple[float, int]] = WeakKeyDictionary()
        self._matches: dict[tuple[int, str], tuple[int, list[int]]] = {}

    def added(self, shard_log: ShardLog, command: bytes, index: int, term: int) -> None:
        """An entry goes into a log."""
        entry = (shard_log.term_at(index - 1), crc32(command))
        known = self._entries.setdefault((shard_log.shard, index, term), entry)
        if known != entry and not (known[1] == entry[1] and None in (known[0], entry[0])):
            raise Broken(f"shard {shard_log.shard}: entry {index} of term {term} is {entry}, elsewhere {known}")

    def applied(self, replica: SimReplica, index: int, term: int, command: bytes, before: int) -> None:
        """A replica, whose state was that of `before`, applies an entry."""
        shard = replica.shard.id
        applied = self._applied[shard]
        entry = (term, crc32(command), replica.group.term)
        if index not in applied:
            self._check_committed(replica, index, term)
        known = applied.setdefault(index, entry)
        if known[:2] != entry[:2]:
            raise Broken(f"shard {shard}: {replica.node} applies {entry[:2]} at {index}, another one {known[:2]}")
        log = replica.group.log
        for skipped in range(max(before, 1) + 1, index):  # pieces have no effect of their own
            if log[skipped - log.base_index][0][0] != PIECE:
                raise Broken(f"shard {shard}: {replica.node} applies {index} behind {before}")
        if index <= before:
            raise Broken(f"shard {shard}: {replica.node} applies {index} behind {before}")
        self.applied_max[shard] = max(self.applied_max[shard], index)
        for holder in self._lease_holders(shard):
            if holder is not replica and index > holder.group.applied:
                raise Broken(
                    f"shard {shard}: {replica.node} applies {index}, {holder.node} has a lease and only"
                    f" {holder.group.applied}"
                )

    def _check_committed(self, replica: SimReplica, index: int, term: int) -> None:
        """A leader applies an entry before anybody else does."""
        others = self._world.replicas_of(replica.shard.id)
        lacking = [other.node for other in others if not _has_on_disk(other.group.log, index, term)]
        if 2 * (len(replica.shard.replicas) - len(lacking)) <= len(replica.shard.replicas):
            raise Broken(f"shard {replica.shard.id}: {replica.node} applies {index}, not on the disks of {lacking}")

    def role_changed(self, replica: SimReplica) -> None:
        group = replica.group
        if not group.leader:
            if self._world.scenario.leader_stays and self._world.now - self._led_since[replica.shard.id] > SETTLED_S:
                raise Broken(f"shard {replica.shard.id}: {replica.node} loses the lead for no reason")
            return
        self._led_since[replica.shard.id] = self._world.now
        shard, term, log = replica.shard.id, group.term, group.log
        if self._leaders.setdefault((shard, term), replica.node) != replica.node:
            raise Broken(f"shard {shard}: {self._leaders[shard, term]} and {replica.node} both lead term {term}")
        for index in range(max(log.base_index, replica.engine.applied) + 1, self.applied_max[shard] + 1):
            known = self._applied[shard].get(index)
            if known is not None and known[2] < term and log.term_at(index) != known[0]:
                raise Broken(f"shard {shard}: {replica.node}, leader of term {term}, lacks the applied entry {index}")

    def _lease_holders(self, shard: int) -> list[SimReplica]:
        """Those that should be alone. Where clocks stand still with their machine a lease says little."""
        if self._world.scenario.clocks_stand:
            return []
        replicas = self._world.replicas_of(shard)
        return [r for r in replicas if r.group.leader and r.group.lease_until > r.host.clock()]

    def stepped(self, node: SimNode) -> None:
        """Something has happened on a node."""
        for shard, own in node.replicas.items():
            if own.group.log.last_index < own.group.applied:
                raise Broken(f"shard {shard}: the log of {node.name} ends before what it has applied")
            if own.group.leader:
                self._check_matches(own)
            holders = self._lease_holders(shard)
            if len(holders) > 1:
                raise Broken(f"shard {shard}: {[r.node for r in holders]} hold a lease at the same time")
            if holders:
                term = holders[0].group.term
                for replica in self._world.replicas_of(shard):
                    if replica.group.leader and replica.group.term > term:
                        raise Broken(f"shard {shard}: {replica.node} leads while {holders[0].node} has a lease")

    def _check_matches(self, leader: SimReplica) -> None:
        group, shard = leader.group, leader.shard.id
        now = group.term, [group.matched(name) for name in group.nodes]
        if self._matches.get((shard, leader.node)) == now:
            return
        self._matches[shard, leader.node] = now
        for other in self._world.replicas_of(shard):
            if other is leader or other.group.term > group.term:
                continue
            index = group.matched(other.node)
            term = group.log.term_at(index)
            if term is not None and not _has_on_disk(other.group.log, index, term):
                raise Broken(f"shard {shard}: {leader.node} believes that {other.node} has {index} of term {term}")

    def read_served(self, shard: int, applied: int, seen: dict[int, int]) -> None:
        """A leader answers a read that was asked when `seen` had been applied somewhere."""
        scenario = self._world.scenario
        if scenario.clocks_stand and scenario.read_mode == "lease":
            return  # it may have been sent long before it was asked here: the history has to judge
        if applied < seen.get(shard, 0):
            raise Broken(f"shard {shard}: a read is answered from {applied}, asked when {seen[shard]} was applied")

    def stamped(self, machine: Machine, now_ms: int) -> None:
        """A leader gives an entry its time."""
        clock_s = self._world.clock()
        then_s, then_ms = self._stamps.get(machine, (clock_s, now_ms))
        self._stamps[machine] = (clock_s, now_ms)
        if now_ms - then_ms < (clock_s - then_s) * 1000 * SLOWEST - STEP_MS:
            raise Broken(f"the time of a shard went on by {now_ms - then_ms} ms in {clock_s - then_s:.3f} s")
        right_ms = (self._world.now + UNIX_S) * 1000
        if self._world.scenario.one_wrong_clock and now_ms > right_ms + AHEAD_MS:
            raise Broken(f"the time of a shard is {now_ms - right_ms:.0f} ms ahead of all clocks but one")

    def given_up(self, shard: int, batch: ClientBatch, error: RespError) -> None:
        """A client is told that its commands fail. As long as there is time, what was not applied is tried again."""
        left_s = batch.deadline - self._world.clock()
        is_early = left_s > EARLY * self._world.timeout_ms / 1000 and not self._world.scenario.clocks_stand
        if error == errors.cluster_down() and is_early:
            raise Broken(f"shard {shard}: what was not applied is given up {left_s:.3f} s before its deadline")

    def node_failed(self, node: SimNode, error: BaseException) -> None:
        if isinstance(error, Broken):
            raise error
        raise Broken(f"{node.name} fails: {type(error).__name__}: {error}") from error

    def _check_expired(self, replica: SimReplica) -> None:
        """By the time of its leader, which removes them."""
        until_ms = replica.machine.time.now_ms() - EXPIRED_MS
        if left := [key for key, at_ms in replica.engine.expires.items() if at_ms < until_ms]:
            raise Broken(f"shard {replica.shard.id}: {replica.node} still has keys that expired long ago: {left}")

    def settled(self) -> None:
        """All faults have ended long ago: every replica holds the same, and nothing is left open anywhere."""
        world = self._world
        for shard in world.topology.shards:
            digests = {replica.node: replica.digest() for replica in world.replicas_of(shard.id)}
            if len(set(digests.values())) != 1:
                raise Broken(f"shard {shard.id}: the replicas differ: {digests}")
            for replica in world.replicas_of(shard.id):
                if replica.group.leader:
                    world.act(replica.host, partial(self._check_expired, replica))
        for node in world.nodes.values():
            for left in node.leftovers():
                raise Broken(f"{node.name}: something is left open: {left}")
