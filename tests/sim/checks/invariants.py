"""The invariants that are checked during a simulation: Raft's (Ongaro's thesis, figure 3.2) and respkv's own.

- Election safety: there is at most one leader per term.
- Commitment: when an entry is first applied anywhere, it is on the disks of a majority of the voters, which may
  include stopped nodes.
- A configuration is in effect only while it is committed or in the log, and its epoch never decreases.
- All nodes that adopt a revision of the cluster map adopt the same map.
- Log matching: entries with the same index and term are identical, and so are their predecessors.
- State machine safety: all replicas apply the same entries in the same order, each exactly once.
- Leader completeness: a new leader has every entry that was applied anywhere before.
- Lease exclusivity: while a lease is valid in true time, there is no other lease, no leader of a later term, and no
  replica that has applied more than the holder has applied or vouched for.
- A log never ends before the applied index.
- A follower has its match index on disk, unless it knows of a later term.
- A shard's time advances at the rate of real clocks whatever they read, and one wrong wall clock cannot move it.
- In seeds where only one follower's links fail, the leader never changes.
- A request that was certainly not applied is not failed before its deadline.
- At the end, all replicas hold the same data and no key that expired long ago.
- A process never fails unless a disk fault or an operator mistake was injected.

`tests.sim.checks.freshness` looks for stale reads, and `tests.sim.checks.slot_ownership` checks slot migration.
"""

from __future__ import annotations

from collections import defaultdict
from functools import partial
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from respkv.fileio.checksum import crc32
from respkv.raft.chunking import PIECE
from respkv.raft.configuration import CONFIGURATION, Configuration
from respkv.raft.log import VoterStatus
from respkv.replies import errors
from tests.sim.checks.catalog import Check
from tests.sim.checks.leftovers import forgotten_shards, leftovers

if TYPE_CHECKING:
    from respkv.cluster.map import ClusterMap
    from respkv.raft.log import ShardLog
    from respkv.replies.reply import RespError
    from respkv.shard.state.machine import Machine
    from tests.sim.node import SimNode
    from tests.sim.replica import SimReplica
    from tests.sim.world import World


ESTABLISHED_S = 1.0
UNIX_S = 1e9  # the reading of a correct wall clock when `World.now` is 0
SLOWEST = 0.97  # the lowest acceptable rate of a shard's time, relative to a clock
STEP_MS = 50
AHEAD_MS = 1100
EXPIRED_MS = 500  # an expired key must be removed within this time
EARLY = 0.15  # the fraction of a command's timeout by which two nodes' clocks may differ


class Broken(AssertionError):
    """An invariant is violated."""


def _has_on_disk(replica: SimReplica, index: int, term: int) -> bool:
    """Returns whether the entry is durable on `replica`. One that has lost data counts too: it cannot vote until it has
    the entry again."""
    log = replica.group.log
    has_lost_data = replica.host.was_wiped if log.voter_status is VoterStatus.NEW else not replica.group.votes
    if has_lost_data or index <= log.base_index:
        return True
    return index <= log.durable and log.term_at(index) == term


class InvariantChecker:
    """Checks the invariants, recording for each shard the facts that must never change."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._checks = world.checks
        self._leaders: dict[tuple[int, int], str] = {}
        self._entries: dict[tuple[int, int, int], tuple[int | None, int]] = {}
        self._applied: dict[int, dict[int, tuple[int, int, int]]] = defaultdict(dict)
        self.applied_max: dict[int, int] = defaultdict(int)
        self._maps: dict[int, ClusterMap] = {}
        self._led_since: dict[int, float] = {}
        self._stamps: WeakKeyDictionary[Machine, tuple[float, int]] = WeakKeyDictionary()
        self._matches: dict[tuple[int, str], tuple[int, list[int]]] = {}

    def added(self, shard_log: ShardLog, command: bytes, index: int, term: int) -> None:
        """Checks an entry that is being appended to a log."""
        entry = (shard_log.term_at(index - 1), crc32(command))
        self._checks[Check.LOG_MATCHING] += (shard_log.shard, index, term) in self._entries
        known = self._entries.setdefault((shard_log.shard, index, term), entry)
        if known != entry and not (known[1] == entry[1] and None in (known[0], entry[0])):
            raise Broken(f"shard {shard_log.shard}: entry {index} of term {term} is {entry}, elsewhere {known}")

    def applied(self, replica: SimReplica, index: int, term: int, command: bytes, before: int) -> None:
        """Checks an entry that a replica applies; `before` is its previous applied index."""
        shard = replica.shard.id
        applied = self._applied[shard]
        entry = (term, crc32(command), replica.group.term)
        self._checks[Check.STATE_MACHINE_SAFETY] += index in applied
        if index not in applied:
            self._check_committed(replica, index, term, command)
            if command[0] == CONFIGURATION:
                self._check_epoch(replica, Configuration.from_entry(command))
        known = applied.setdefault(index, entry)
        if known[:2] != entry[:2]:
            raise Broken(f"shard {shard}: {replica.node} applies {entry[:2]} at {index}, another one {known[:2]}")
        log = replica.group.log
        for skipped in range(max(before, 1) + 1, index):  # chunks of a large command are not applied separately
            if log[skipped - log.base_index][0][0] != PIECE:
                raise Broken(f"shard {shard}: {replica.node} applies {index} after {before}")
        if index <= before:
            raise Broken(f"shard {shard}: {replica.node} applies {index} after {before}")
        self.applied_max[shard] = max(self.applied_max[shard], index)
        for holder in self._lease_holders(shard):
            self._checks[Check.LEASE_HOLDER_CURRENT] += holder is not replica
            if holder is not replica and index > max(holder.group.applied, self._world.freshness.vouched_by(holder)):
                raise Broken(
                    f"shard {shard}: {replica.node} applies {index}, {holder.node} has a lease and only"
                    f" {holder.group.applied}"
                )

    def forget_after(self, shard: int, index: int) -> None:
        """Allows other entries to replace the applied ones after `index`."""
        self._applied[shard] = {each: entry for each, entry in self._applied[shard].items() if each <= index}
        self.applied_max[shard] = index

    def _check_committed(self, replica: SimReplica, index: int, term: int, command: bytes) -> None:
        """Checks that an entry applied for the first time is durable on a majority of the voters.

        Those are the voters at the entry's index, or of a later configuration that its leader may have had.
        """
        self._checks[Check.COMMITMENT] += 1
        others, group = self._world.replicas_of(replica.shard.id), replica.group
        lacking = [other.node for other in others if not _has_on_disk(other, index, term)]
        current = Configuration.from_entry(command) if command[0] == CONFIGURATION else group.committed_configuration
        later = [other.group.configuration for other in others if other.group.configuration_index > index]
        if not any(2 * len(each.voters.keys() - lacking) > len(each.voters) for each in (current, *later)):
            raise Broken(f"shard {replica.shard.id}: {replica.node} applies {index}, not on the disks of {lacking}")

    def _check_epoch(self, replica: SimReplica, configuration: Configuration) -> None:
        self._checks[Check.CONFIGURATION_EPOCH] += 1
        before = replica.group.committed_configuration
        if configuration.epoch < before.epoch:
            raise Broken(f"shard {replica.shard.id}: an old map has undone a change: {configuration} follows {before}")

    def check_map(self, node: SimNode, cluster_map: ClusterMap) -> None:
        self._checks[Check.MAP_AGREEMENT] += cluster_map.revision > 0 and cluster_map.revision in self._maps
        known = self._maps.setdefault(cluster_map.revision, cluster_map)
        if cluster_map.revision and known != cluster_map:
            raise Broken(f"{node.name} adopts {cluster_map}, another node {known}")

    def role_changed(self, replica: SimReplica) -> None:
        group = replica.group
        if not group.leader:
            self._check_leader_may_change(replica)
            return
        has_predecessor = replica.shard.id in self._led_since
        # `check_after_event` follows, and objects if the predecessor still has its lease.
        self._checks[Check.LEASE_EXCLUSIVITY] += has_predecessor and bool(self._world.parameters.lease_nodes)
        self._led_since[replica.shard.id] = self._world.now
        shard, term, log = replica.shard.id, group.term, group.log
        self._checks[Check.ELECTION_SAFETY] += 1
        if self._leaders.setdefault((shard, term), replica.node) != replica.node:
            raise Broken(f"shard {shard}: {self._leaders[shard, term]} and {replica.node} both lead term {term}")
        for index in range(max(log.base_index, replica.engine.applied) + 1, self.applied_max[shard] + 1):
            known = self._applied[shard].get(index)
            self._checks[Check.LEADER_COMPLETENESS] += known is not None and known[2] < term
            if known is not None and known[2] < term and log.term_at(index) != known[0]:
                raise Broken(f"shard {shard}: {replica.node}, leader of term {term}, lacks the applied entry {index}")

    def follower_isolated(self) -> None:
        """Counts an isolation that has outlasted the follower's election timeout."""
        self._checks[Check.LEADER_STAYS] += self._must_stay(0) and not self._are_links_uneven

    def _check_leader_may_change(self, replica: SimReplica) -> None:
        if not self._must_stay(replica.shard.id):
            return
        # A leader rightly prefers a node that still seems to reach the isolated one.
        if not self._world.excuses.grant("leader change (link cut while it reconnects)", self._are_links_uneven):
            raise Broken(f"shard {replica.shard.id}: {replica.node} loses leadership for no reason")

    def _must_stay(self, shard: int) -> bool:
        world = self._world
        return world.parameters.leader_stays and world.now - self._led_since.get(shard, world.now) > ESTABLISHED_S

    @property
    def _are_links_uneven(self) -> bool:
        return self._world.now <= self._world.network.uneven_until

    def _lease_holders(self, shard: int) -> list[SimReplica]:
        """Returns the replicas with a valid lease. A lease guarantees nothing if its holder's clock has frozen."""
        leaders = [r for r in self._world.replicas_of(shard) if r.group.leader and not r.host.has_frozen_lease]
        return [r for r in leaders if r.group.lease_until > r.host.clock()]

    def check_after_event(self, node: SimNode) -> None:
        """Checks the log, match index and lease invariants after an event on `node`."""
        for shard, own in node.replicas.items():
            if own.group.log.last_index < own.group.applied:
                raise Broken(f"shard {shard}: the log of {node.name} ends before what it has applied")
            if not own.group.is_configuration_committed:
                self._check_configuration(own)
            if own.group.leader and self._world.parameters.appendfsync == "always":
                self._check_matches(own)
            leaders = 0
            for other in self._world.nodes.values():  # cheaper than `replicas_of`, and this runs after every event
                if shard in other.replicas and other.replicas[shard].group.leader:
                    leaders += 1
            if leaders > 1:
                self._check_leases(shard)

    def _check_leases(self, shard: int) -> None:
        """Checks the lease invariants, which only two leaders can violate."""
        holders = self._lease_holders(shard)
        if len(holders) > 1:
            raise Broken(f"shard {shard}: {[r.node for r in holders]} hold a lease at the same time")
        if holders:
            term = holders[0].group.term
            for replica in self._world.replicas_of(shard):
                if replica.group.leader and replica.group.term > term:
                    raise Broken(f"shard {shard}: {replica.node} leads while {holders[0].node} has a lease")

    def _check_configuration(self, replica: SimReplica) -> None:
        group, log = replica.group, replica.group.log
        self._checks[Check.CONFIGURATION_IN_LOG] += 1
        index = group.configuration_index
        if index > log.last_index or (index > log.base_index and log[index - log.base_index][0][0] != CONFIGURATION):
            raise Broken(f"shard {group.shard}: {replica.node} uses configuration {index}, which is not in its log")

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
            self._checks[Check.MATCH_INDEX] += term is not None
            if term is not None and not _has_on_disk(other, index, term):
                raise Broken(f"shard {shard}: {leader.node} believes that {other.node} has {index} of term {term}")

    def check_timestamp(self, machine: Machine, now_ms: int) -> None:
        """Checks the timestamp that a leader gives an entry."""
        clock_s = self._world.clock()
        then_s, then_ms = self._stamps.get(machine, (clock_s, now_ms))
        self._stamps[machine] = (clock_s, now_ms)
        self._checks[Check.CLOCK_RATE] += 1
        if now_ms - then_ms < max(0, (clock_s - then_s) * 1000 * SLOWEST - STEP_MS):
            raise Broken(f"the time of a shard advanced by {now_ms - then_ms} ms in {clock_s - then_s:.3f} s")
        right_ms = (self._world.now + UNIX_S) * 1000
        self._checks[Check.WRONG_CLOCK] += self._world.parameters.one_wrong_clock
        ahead_ms = max([now_ms, *(machine.db.pending_jump or ())]) - right_ms
        if self._world.parameters.one_wrong_clock and ahead_ms > AHEAD_MS:
            raise Broken(f"the time of a shard is {ahead_ms:.0f} ms ahead of all clocks but one")

    def check_failed_batch(self, shard: int, deadline: float, error: RespError) -> None:
        """Checks a batch that is failed to its client. One that was not applied must be retried until its deadline."""
        left_s = deadline - self._world.clock()
        if self._world.parameters.clocks_freeze or error not in (errors.cluster_down(), errors.leader_late()):
            return
        self._checks[Check.RETRIES] += 1
        if left_s > EARLY * self._world.timeout_ms / 1000:
            raise Broken(f"shard {shard}: a request that was not applied fails {left_s:.3f} s before its deadline")

    def node_failed(self, node: SimNode, error: BaseException) -> None:
        if isinstance(error, Broken):
            raise error
        raise Broken(f"{node.name} fails: {type(error).__name__}: {error}") from error

    def _check_expired(self, replica: SimReplica) -> None:
        """Checks that no key remains that expired long ago by the clock of the leader, which removes them."""
        self._checks[Check.EXPIRY] += any("expiring" in kind for kind in self._world.parameters.kinds)
        until_ms = replica.machine.time.now_ms() - EXPIRED_MS
        if replica.host.has_rocksdb:
            left = replica.engine.deadlines.due(until_ms - 1, 10)
        else:  # independent of the index that the leader uses
            left = [key for key, at_ms in replica.engine.expires.items() if at_ms < until_ms]
        if left:
            raise Broken(f"shard {replica.shard.id}: {replica.node} still has keys that expired long ago: {left}")

    def check_converged(self) -> None:
        """Checks, long after the last fault, that all replicas are identical and nothing is left in flight."""
        world = self._world
        self._checks[Check.CONVERGENCE] += 1
        for shard in world.shards:
            digests = {replica.node: replica.digest() for replica in world.replicas_of(shard)}
            if len(set(digests.values())) != 1:
                raise Broken(f"shard {shard}: the replicas differ: {digests}")
            for replica in world.replicas_of(shard):
                if replica.group.leader:
                    world.act(replica.host, partial(self._check_expired, replica))
        for node in world.nodes.values():
            for left in leftovers(node):
                raise Broken(f"{node.name}: state is left over: {left}")
            for shard in forgotten_shards(node):
                world.excuses.grant("leftover directory (lost journal)", (node.disk.root / f"shard-{shard}").exists())
