"""Enforces `maxmemory` and `max-data-bytes` by evicting keys or refusing writes.

`maxmemory` covers the keys of all replicas on this node: each key, its location on disk and its expiry
(`respkv.keyspace.victims.keys_bytes`), and their search indexes. The read cache, the Raft log and client buffers have
their own limits. `max-data-bytes` covers the same replicas' live records, values included, and follows `maxmemory` in a
cache (`respkv.server.limits.data_limit`). Usage is polled ten times per second, so it can exceed a limit by the writes
of one interval.

In-memory collections (the cached elements of hashes, lists and similar types) get the part of `maxmemory` that keys do
not use, up to `collection-memory`, shared between the shards.

Above a limit, each leader chooses *victims* (keys to evict) in its own shards, enough to cover those shards' share
(`respkv.server.limits.victim_quotas`) of the excess and of the growth expected before the next poll, and replicates
their removal. The node asks the leaders of its other shards for theirs (`respkv.server.limits.eviction_requests`). With
`noeviction`, or if the policy finds no victim in the node's shards or too few (`respkv.server.limits.shortfall`),
commands flagged `denyoom` get `-OOM`; reads and deletes continue. A leader announces that its shard is full
(`ShardFull`), so that other nodes refuse writes instead of forwarding them.
`respkv.server.limits.degradation` covers replicas whose limits or usage differ.

With `noeviction`, a leader's entries in flight count too. No key is evicted for them, because they may still be lost.

The pages of a dropped collection count as usage until they are removed, but no key is evicted on their account.
"""

from __future__ import annotations

import random
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Final

from respkv.commands.core.table import Growth
from respkv.config import Config
from respkv.keyspace.collections.dropped import DropTracker
from respkv.keyspace.collections.page_cache import PageCache
from respkv.keyspace.usage import NEVER, Frequency, Recency
from respkv.keyspace.victims import EMPTY_BYTES, KEY_BYTES, PAGE_BYTES, enough, growth, keys_bytes, victims
from respkv.net.schema import Message
from respkv.peers.messenger import Messenger
from respkv.peers.service import Service
from respkv.replies import errors
from respkv.replies.reply import Reply
from respkv.server.limits.data_limit import DataExceedsLimit, DataLimit, Exemption
from respkv.server.limits.eviction_requests import Demand, EvictionRequest, Settings
from respkv.server.limits.shortfall import Shortfall
from respkv.server.limits.usage_limit import UsageLimit
from respkv.server.limits.victim_quotas import Quota, VictimQuotas, VictimScores
from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.batching.admission import Restriction
from respkv.shard.pipeline.callers import awaited
from respkv.shard.protocol.operations import EVICT_OP
from respkv.shard.replica.replica import Replica
from respkv.storage.engine import Statistics
from respkv.storage.errors import Damaged
from respkv.system.clock import Clock
from respkv.system.memory import usable_bytes

SHARD_FULL: Final = 60
ANNOUNCE_INTERVAL_S: Final = 1.0
VICTIMS_MAX: Final = 5000  # per log entry
COLLECTIONS_BYTES_MIN: Final = 1 << 20  # per shard
_SCORES_WAIT_S: Final = 0.25  # by then, the other leaders have noticed the same excess
_LEADERS_WAIT_S: Final = 10.0  # for other leaders to begin evicting; it covers an election

NO_EVICTION: Final = "noeviction"
_FULL: Final = Restriction(errors.oom(), Growth.ADDS)
_DATA_FULL: Final = Restriction(errors.data_limit(), Growth.ADDS)


class ShardFull(Message, tag=SHARD_FULL):
    """A leader's report of whether its shard is full, repeated every `ANNOUNCE_INTERVAL_S` while it is."""

    full: bool


def divide_memory(available_bytes: int, shards: Sequence[PageCache]) -> None:
    """Divides a memory budget of `available_bytes` between the shards' caches of in-memory collections, `shards`."""
    used = [pages.used_bytes for pages in shards]
    total, available_bytes = sum(used), max(0, available_bytes)
    for pages, used_bytes in zip(shards, used, strict=True):
        own = (
            used_bytes + available_bytes - total if total <= available_bytes else used_bytes * available_bytes // total
        )
        pages.limit(max(COLLECTIONS_BYTES_MIN, own))


def _is_migrating(replica: Replica) -> bool:
    """Whether the shard owns no slots, or stores keys of slots that it does not own."""
    return not replica.shard.tokens or bool(replica.machine.db.hidden)


class Evictor(Service):
    """Enforces `maxmemory` and `max-data-bytes` on one node.

    `evicted` counts the keys that this node has evicted as a leader. `exceeded_s` is the time spent above a limit: in
    total, and in the current episode (0 while usage is within the limits).
    """

    messages = (ShardFull, VictimScores, EvictionRequest, DataExceedsLimit)

    def __init__(
        self,
        handles: Sequence[ShardHandle],
        replicas: Sequence[Replica],
        messenger: Messenger,
        note: Callable[[str, float], None],
        clock: Clock,
        exemption: Exemption | None = None,
    ) -> None:
        self.evicted = 0
        self._node = messenger.node
        self._handles = handles
        self._replicas = replicas
        self._send, self._broadcast = messenger.send, messenger.broadcast
        self._record_latency = note
        self._now = clock.now
        self._rng = random.Random()
        self._quotas = VictimQuotas(replicas, messenger.broadcast, clock, self._rng)
        self._shortfall = Shortfall(replicas, self._rng)
        self._memory, self._data = UsageLimit(), UsageLimit()
        self._data_limit = DataLimit(replicas, messenger, exemption or Exemption())
        self._policy, self._samples = NO_EVICTION, 5
        self._collection_bytes = 0
        self._usage: type[Recency | Frequency] | None = None
        self._log_factor, self._decay_minutes = 10, 1
        self._evicting: set[int] = set()  # shards with an eviction in flight
        self._freed_index: dict[int, int] = {}  # shard -> the index before which a follower's usage is outdated
        self.is_full = False  # above a limit and unable to evict enough, so writes that add data are refused
        self._announcing: set[int] = set()  # the shards that this node has announced as full
        self._announced_full: dict[int, float] = {}  # shard -> when its leader last announced that it is full
        self._next_announcement_at = 0.0
        self._over_since: float | None = None
        self._was_over_s = 0.0

    def configure(self, config: Config) -> None:
        self._memory = UsageLimit(config.maxmemory_bytes, EMPTY_BYTES)
        self._data_limit.configure(config)
        self._use_data_limit()
        self._policy, self._samples = config.maxmemory_policy, config.maxmemory_samples
        self._collection_bytes = config.collection_memory.of(usable_bytes())
        self._log_factor, self._decay_minutes = config.lfu_log_factor, config.lfu_decay_minutes or NEVER
        is_limited = config.maxmemory_bytes or config.auto_max_data_bytes or self._data.limit_bytes
        algorithm = self._policy.rpartition("-")[2]
        # OBJECT FREQ needs access frequencies even without a limit.
        self._usage = Frequency if algorithm == "lfu" else Recency if algorithm == "lru" and is_limited else None
        self.poll()

    def _use_data_limit(self) -> None:
        self._data = UsageLimit(self._data_limit.limit_bytes)
        for handle in self._handles:
            handle.admission.value_bytes_max = self._data.limit_bytes
        if not self._data.limit_bytes:
            for replica in self._replicas:
                replica.engine.stop_measuring_data()

    @property
    def data_limit_bytes(self) -> int:
        return self._data.limit_bytes

    @property
    def _maxmemory_bounds_data(self) -> bool:
        return self._data.limit_bytes == self._memory.limit_bytes and self._data_limit.is_automatic

    @property
    def maxmemory_used_bytes(self) -> int:
        """The usage that the last poll compared with `maxmemory`; 0 without that limit. Any thread may read it."""
        return max(self._memory.used_bytes, self._data.used_bytes if self._maxmemory_bounds_data else 0)

    def key_bytes(self) -> int:
        return sum(keys_bytes(replica.machine.db, self._rng) for replica in self._replicas)

    def index_bytes(self) -> int:
        return sum(replica.machine.indexes.memory_bytes for replica in self._replicas)

    def _held_bytes(self, replica: Replica) -> int:
        return keys_bytes(replica.machine.db, self._rng) + replica.machine.indexes.memory_bytes

    def data_bytes(self) -> int:
        """Returns the size of the live records. Without a limit on it, it is an estimate, which may be too high."""
        engines: list[Statistics] = [replica.engine for replica in self._replicas]
        return sum(engine.measure_data() if self._data.limit_bytes else engine.live_bytes for engine in engines)

    def usage_of(self, replica: Replica) -> tuple[int, int]:
        """Returns what a replica counts toward `maxmemory` and toward `max-data-bytes`."""
        engine = replica.engine
        return self._held_bytes(replica), engine.measure_data() if self._data.limit_bytes else engine.live_bytes

    def room_bytes(self) -> tuple[int, int]:
        """Returns what new replicas may add under `maxmemory` and under `max-data-bytes`."""
        # A full cache hovers around its limit, and must still fit on an empty node with the same one.
        factor = 1.0 if self._policy == NO_EVICTION else 1.1
        memory, data = (
            int(factor * limit.limit_bytes) - limit.used_bytes if limit.limit_bytes else sys.maxsize
            for limit in (self._memory, self._data)
        )
        return memory, data

    def collection_bytes(self) -> int:
        """Returns the memory used by in-memory collections."""
        return sum(replica.machine.db.pages.used_bytes for replica in self._replicas)

    def poll(self) -> None:
        """Measures usage, then evicts keys or refuses writes. Call ten times per second, and after a limit changes."""
        self._update_usage_tracking()
        self._data_limit.poll()
        if self._data_limit.limit_bytes != self._data.limit_bytes:
            self._use_data_limit()
        memory, data, budget_bytes = self._memory, self._data, self._collection_bytes
        if memory.limit_bytes:
            memory.update({replica.shard.id: self._held_bytes(replica) for replica in self._replicas})
            budget_bytes = min(budget_bytes, memory.limit_bytes - memory.used_bytes)
        if data.limit_bytes:
            data.update({replica.shard.id: replica.engine.measure_data() for replica in self._replicas})
        if self._policy == NO_EVICTION and (memory.limit_bytes or data.limit_bytes):
            self._count_entries_in_flight()
        over = memory.is_exceeded or data.is_exceeded
        self._track_time_over_limit(over)
        full = over and not self._start_evictions()
        full = self._shortfall.poll(self._policy, memory, data) or full
        divide_memory(budget_bytes, [replica.machine.db.pages for replica in self._replicas])
        self._set_full(full)
        self._expire_announcements()

    def _count_entries_in_flight(self) -> None:
        """Adds them to the usage, except for a chunked one. That takes a lookup per key, so it is done only if they
        could exceed a limit."""
        in_flight = {
            replica: [each.columns for each in replica.handle.inflight.proposals.values() if each.columns is not None]
            for replica in self._replicas
        }
        bytes_max = sum(len(each.records) + KEY_BYTES * len(each.keys) for each in chain(*in_flight.values()))
        limits = self._memory, self._data
        if any(0 < limit.limit_bytes < limit.used_bytes + bytes_max for limit in limits):
            for replica, entries in in_flight.items():
                for limit, size_bytes in zip(limits, growth(replica.machine.db, entries), strict=True):
                    limit.used_bytes += size_bytes if limit.limit_bytes else 0

    def _track_time_over_limit(self, over: bool) -> None:
        if over and self._over_since is None:
            self._over_since = self._now()
        elif not over:
            self._was_over_s, self._over_since = self.exceeded_s[0], None

    @property
    def exceeded_s(self) -> tuple[float, float]:
        current_s = 0.0 if self._over_since is None else self._now() - self._over_since
        return self._was_over_s + current_s, current_s

    def reset_stats(self) -> None:
        self.evicted, self._was_over_s, self._over_since = 0, 0.0, None

    def _update_usage_tracking(self) -> None:
        """Enables the LRU or LFU tracking that the policy or idle times need, and gives it the current time."""
        for replica in self._replicas:
            usage, kind, group = replica.machine.db.usage, self._usage, replica.group
            if isinstance(usage, Recency) and usage.complete_since_ms is not None:
                if not group.leader or group.replicator.has_follower_reads:  # other nodes serve reads
                    usage.begin_complete(replica.machine.time.now_ms())
                kind = kind or (Recency if group.leader else None)
            if (None if usage is None else type(usage)) is not kind:
                usage = None if kind is None else kind()
                replica.handle.state.track_usage(usage)
            if usage is not None:
                usage.advance(replica.machine.time.now_ms())
                usage.compact(len(replica.engine))
            if isinstance(usage, Frequency):
                usage.log_factor, usage.decay_minutes = self._log_factor, self._decay_minutes

    # -- eviction

    @property
    def _settings(self) -> Settings:
        return Settings(self._memory.limit_bytes, self._data_limit.shared_bytes, self._policy)

    def _led(self) -> list[Replica]:
        return [replica for replica in self._replicas if replica.group.readable and replica.group.leader]

    def _start_evictions(self) -> bool:
        """Starts evictions in the shards led here. Returns False if the policy forbids eviction or finds no victim."""
        if self._policy == NO_EVICTION:
            return False
        began_at, led = self._now(), self._led()
        found = self._others_can_evict(led) if led else self._leaders_can_evict()
        pending = [replica.machine.db.track_drops().pending_size() for replica in led]
        self._memory.pending_bytes = PAGE_BYTES * sum(count for count, _ in pending)
        self._data.pending_bytes = sum(size_bytes for _, size_bytes in pending)
        if len(self._handles) > 1:
            self._quotas.share_scores(led, self._policy)
        excess_fraction = max(limit.excess_bytes / max(1, limit.used_bytes) for limit in (self._memory, self._data))
        quotas = self._quotas.quotas(self._policy, self._samples, excess_fraction)
        waits = self.exceeded_s[1] < _SCORES_WAIT_S and not all(
            each in led or self._is_evicting(each) for each in self._replicas
        )
        for replica in self._replicas:
            shard, group = replica.shard.id, replica.group
            demand = partial(self._demand, shard, {} if waits else quotas)
            if replica in led:
                found = self._evict(replica, demand) or found
            elif group.leader_id is not None:
                self._send(group.leader_id, EvictionRequest(shard, self._settings, group.applied, demand()))
        self._record_latency("eviction-cycle", self._now() - began_at)
        return found

    def _demand(self, shard: int, quotas: dict[int, Quota]) -> Demand:
        _, samples, cutoff = quotas.get(shard, Quota(0, self._samples))
        return Demand(self._memory.share_of(shard, quotas), self._data.share_of(shard, quotas), samples, cutoff)

    def _serve(self, request: EvictionRequest) -> None:
        """Evicts for another node, unless this one is evicting for itself."""
        shard = request.shard
        replica = next((each for each in self._led() if each.shard.id == shard), None)
        if replica is None or request.settings != self._settings or self._over_since is not None:
            return
        self._quotas.share_scores([replica], self._policy)
        drops = replica.machine.db.track_drops()
        replica.cleanup.start()
        if not drops.knows_sizes or any(drops.pending_size()):  # the sender counts these pages as excess
            self._freed_index.pop(shard, None)
        elif request.applied >= self._freed_index.setdefault(shard, replica.group.applied):
            nothing = self._demand(shard, {})
            self._evict(replica, lambda: request.demand if request.settings == self._settings else nothing)

    def _is_evicting(self, replica: Replica) -> bool:
        return self._quotas.scores_of(replica.shard.id, self._policy) is not None

    def _has_victims(self, replica: Replica) -> bool:
        return bool(victims(replica.machine.db, self._policy, 1, self._samples, self._rng))

    def _others_can_evict(self, led: list[Replica]) -> bool:
        """Returns whether the leaders of this node's other shards will make room."""
        others = [replica for replica in self._replicas if replica not in led]
        if others and all(map(_is_migrating, led)):  # a shard that receives or gives away slots may have no victims
            return True
        is_early = self.exceeded_s[1] < _LEADERS_WAIT_S  # a leader with other limits may never evict
        return any((is_early or self._is_evicting(each)) and self._has_victims(each) for each in others)

    def _leaders_can_evict(self) -> bool:
        """On a node that leads no shard, returns whether its replicas hold keys that the policy evicts.

        A full node needs them in every shard. Otherwise it would regain the shard that has none, and be full again.
        """
        has_victims = (_is_migrating(replica) or self._has_victims(replica) for replica in self._replicas)
        return not self._replicas or (all(has_victims) if self.is_full else any(has_victims))

    def _evict(self, replica: Replica, demand: Callable[[], Demand]) -> bool:
        """Proposes the eviction of the current `demand`, if any. Returns False if the shard cannot make room."""
        shard, db = replica.shard.id, replica.machine.db
        drops = db.track_drops()
        replica.cleanup.start()
        if shard in self._evicting or not drops.knows_sizes or replica.handle.leadership.group is None:
            return True
        memory, data, samples, cutoff = demand()
        key_count = len(replica.engine)
        if count := max(memory.victim_count(key_count, KEY_BYTES), data.victim_count(key_count, 1)):
            now_ms = replica.machine.time.now_ms()
            if keys := victims(db, self._policy, min(VICTIMS_MAX, count), samples, self._rng, now_ms, cutoff):
                self._evicting.add(shard)
                drops.identify(keys).then(partial(self._propose, replica, drops, keys, demand))
                return True
        are_orphans_enough = not (self._memory.excess_bytes or self._data.excess_bytes)
        return are_orphans_enough or self._has_victims(replica)

    def _propose(self, replica: Replica, drops: DropTracker, keys: list[bytes], demand: Callable[[], Demand]) -> None:
        """Proposes the eviction of as many of `keys` as are needed now, which may be after a wait for the disk."""
        shard, db = replica.shard.id, replica.machine.db
        memory, data, _, _ = demand()
        excess = memory.excess_bytes, data.excess_bytes
        if db.drops is not drops or not replica.group.leader or not any(excess) or self._policy == NO_EVICTION:
            self._evicting.discard(shard)
            return
        with suppress(Damaged):  # a size cannot be read, so the estimated count stands
            keys = enough(db, keys, *excess)
        removal = awaited(partial(replica.handle.submit, [EVICT_OP, *keys]))
        removal.add_done_callback(lambda _: self._on_evicted(replica, removal.result()))

    def _on_evicted(self, replica: Replica, outcome: Reply) -> None:
        """Records the result of an eviction. Remaining excess waits for the next poll: other leaders evict too."""
        if isinstance(outcome, int):
            self.evicted += outcome
        self._evicting.discard(replica.shard.id)
        self._freed_index[replica.shard.id] = replica.group.applied
        replica.cleanup.start()

    # -- admission control

    def _set_full(self, full: bool) -> None:
        self.is_full = full
        own = {replica.shard.id for replica in self._replicas} if full else set()
        is_data_full = self._data.is_exceeded and not (self._memory.is_exceeded or self._maxmemory_bounds_data)
        restriction = _DATA_FULL if is_data_full else _FULL
        for handle in self._handles:
            handle.admission.refuse("memory", restriction if handle.shard in own else None)
            handle.admission.refuse("memory", restriction if handle.shard in self._announced_full else None, "leader")
        self._announce()

    def _announce(self) -> None:
        """Tells the other nodes which of the shards led here are full, and which have stopped being so."""
        now = self._now()
        full = {each.shard for each in self._handles if each.admission.in_force("memory", ("node", "majority"))}
        led = {shard for shard in full if self._handles[shard].leadership.leads}
        for shard in sorted(self._announcing - full):
            self._broadcast(ShardFull(shard, False))
        if led and (led != self._announcing or now >= self._next_announcement_at):
            self._next_announcement_at = now + ANNOUNCE_INTERVAL_S
            for shard in sorted(led):
                self._broadcast(ShardFull(shard, True))
        self._announcing = led

    def _expire_announcements(self) -> None:
        """Expires `ShardFull` announcements that were not repeated: the leader is gone, or the shard is not full."""
        oldest = self._now() - 3 * ANNOUNCE_INTERVAL_S
        self._announced_full = {shard: at for shard, at in self._announced_full.items() if at >= oldest}

    def receive(self, sender: str, message: ShardFull | VictimScores | EvictionRequest | DataExceedsLimit) -> None:
        if isinstance(message, VictimScores):
            self._quotas.receive(message)
        elif isinstance(message, EvictionRequest):
            self._serve(message)
        elif isinstance(message, DataExceedsLimit):
            self._data_limit.receive(sender, message)
        else:
            if message.full:
                self._announced_full[message.shard] = self._now()
            else:
                self._announced_full.pop(message.shard, None)
            self._set_full(self.is_full)

    def link_down(self, peer: str) -> None:
        self._data_limit.link_down(peer)
