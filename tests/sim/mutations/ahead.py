"""Planted bugs in the rules for executions that run ahead (`respkv.shard.pipeline.leading.ahead`)."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

from respkv.keyspace.ahead import AheadView
from respkv.keyspace.changes import Changes
from respkv.keyspace.collections.page_cache import PageCache
from respkv.keyspace.db import Db
from respkv.keyspace.view import ReadView
from respkv.keyspace.write_txn import WriteTxn
from respkv.raft.timing import NEVER
from respkv.server.events.notify import ShardObserver
from respkv.shard.pipeline.leading import ahead
from respkv.shard.pipeline.leading.ahead import EntriesInFlight
from respkv.shard.pipeline.leading.execution import Execution, State
from respkv.shard.pipeline.leading.leader import LeaderRole
from respkv.shard.pipeline.leading.proposer import Proposer
from respkv.shard.pipeline.leading.unlogged import _Condition
from respkv.shard.state.machine import Machine
from respkv.shard.state.wait_queues import WaitQueues
from tests.sim.mutations.planting import Replace, mutation, wrap
from tests.sim.parameters import CACHE_TASKS, FAULTS, Parameters

_BUSY: dict[str, Any] = {
    "nodes": 3, "replicas": 3, "shards": 1, "clients": 8, "keys": 1, "think_s": 0.02, "pipeline_max": 1,
    "lease_nodes": "abc", "value_bytes": (1,), "drop": 0.0, "reorder": 0.0, "duplicate": 0.0, "again": 0.0,
    "latency_s": Parameters.latency_s, "sync_s": Parameters.sync_s, "leader_stays": False, "steps": 3, "step_s": 0.5,
    "faults": dict.fromkeys(FAULTS, 0.0) | {"nothing": 1.0},
}  # fmt: skip
_FAILOVERS = _BUSY | {
    "faults": dict.fromkeys(FAULTS, 0.0) | {"isolated leader": 1.0, "heal": 2.0}, "steps": 12, "step_s": 3.0,
    "return_after_s": 0.5, "think_s": 0.1, "skewed_clients": True,
}  # fmt: skip


@mutation("an execution misses the plain SETs in flight", kinds=("string",), **_BUSY)
def pending_sets_missed(replace: Replace) -> None:
    @wrap(replace, WriteTxn, "changes_of")
    def changes_of(original: Any, self: WriteTxn, columns: Any) -> Changes:
        return original(self, columns._replace(keys=[], sizes=[]))


@mutation("an execution misses the oldest of several entries in flight", kinds=("counter",), **_BUSY | {"keys": 2})
def oldest_entry_missed(replace: Replace) -> None:
    @wrap(replace, EntriesInFlight, "changes")
    def changes(original: Any, self: EntriesInFlight, db: Any) -> list[Changes]:
        found = original(self, db)
        return found[:-1] or found


def _answer_at_once(proposer: Proposer, batches: list[Any]) -> None:
    proposal = proposer._inflight.proposals[proposer._group.log.last_index]
    proposal.batches = [batch for batch in proposal.batches if batch not in batches]
    proposer._inflight.unlogged += batches
    proposer.unlogged._conditions.update(dict.fromkeys(batches, _Condition(NEVER, 0)))


@mutation("a write that has run ahead is answered before the entries that it saw", kinds=("counter",), **_FAILOVERS)
def answered_before_earlier_entries(replace: Replace) -> None:
    @wrap(replace, Proposer, "_proposed")
    def proposed(original: Any, self: Proposer, index: int, now_ms: int, batches: list, *rest: Any) -> None:
        original(self, index, now_ms, batches, *rest)
        if rest[-1] is not None and len(self._inflight.proposals) > 1:
            _answer_at_once(self, batches)


@mutation("a write that changes nothing is answered before the entries that it saw", seed=3, kinds=("string",), **_BUSY)
def unlogged_before_earlier_entries(replace: Replace) -> None:
    replace(ReadView, "has_read_in_flight", False)


@mutation("the entries in flight stay visible after a lost leadership", kinds=("counter",), **_FAILOVERS | {"keys": 4})
def entries_survive_leadership(replace: Replace) -> None:
    @wrap(replace, LeaderRole, "_change_role")
    def change_role(original: Any, self: LeaderRole, leads_in: int) -> None:
        if self._led_in >= 0 and self._inflight.proposals and self._state.writer is not None:
            self.execution.in_flight.lost = [
                each.result.changes for each in self._inflight.proposals.values() if each.result
            ]
        original(self, leads_in)

    @wrap(replace, EntriesInFlight, "changes")
    def changes(original: Any, self: EntriesInFlight, db: Any) -> list[Changes]:
        return original(self, db) + getattr(self, "lost", [])


@mutation("a lost leadership discards only the pages of the last entry in flight")
def pages_survive_leadership(replace: Replace) -> None:
    @wrap(replace, PageCache, "forget")
    def forget(original: Any, self: PageCache) -> None:
        last = next(reversed(self._open.values()), None)
        self._open = {key: roots for key, roots in self._open.items() if roots is last}
        original(self)


@mutation("the clients that lost entries have served count as served under the same leader's next term")
def served_survive_leadership(replace: Replace) -> None:
    @wrap(replace, WaitQueues, "clear")
    def clear(original: Any, self: WaitQueues) -> None:
        served = dict(self._served_in_flight)
        original(self)
        self._served_in_flight = served


@mutation("the next execution queues the waiters again that an entry in flight has served", kinds=("list",), **_BUSY)
def waiters_served_twice(replace: Replace) -> None:
    @wrap(replace, WaitQueues, "keep")
    def keep(original: Any, self: WaitQueues, served: list) -> None:
        undo_log = self._undo_log
        original(self, served)
        if served:
            self._undo_log = undo_log

    @wrap(replace, WaitQueues, "note")
    def note(original: Any, self: WaitQueues, *args: Any) -> None:
        original(self, *args)
        self._undo_log = []


@mutation("a client that an entry in flight has served counts as not served")
def served_in_flight_forgotten(replace: Replace) -> None:
    wrap(replace, WaitQueues, "keep")(lambda original, self, _served: original(self, []))


@mutation("EXEC overlooks a write in flight to a watched key", kinds=("transaction",), **_BUSY)
def watch_misses_entries_in_flight(replace: Replace) -> None:
    replace(WriteTxn, "has_unapplied_write", WriteTxn.has_written)


@mutation(
    "an entry's invalidations wait for the later entries in flight",
    tasks=CACHE_TASKS[:1] * 4,
    task_think_s=0.01,
    kinds=("counter",),
    **_BUSY,
)
def invalidation_waits_for_later_entries(replace: Replace) -> None:
    @wrap(replace, ShardObserver, "committed")
    def committed(original: Any, self: ShardObserver, term: int) -> None:
        self.late = [*getattr(self, "late", []), self.take()]
        while self.late and not self._handle.inflight.proposals:
            self.restore(self.late.pop(0))
            original(self, term)


@mutation("an entry that is applied beside a suspended execution is reported to that execution's observer")
def applied_with_old_observer(replace: Replace) -> None:
    @wrap(replace, Machine, "apply")
    def apply(original: Any, self: Machine, *args: Any, **options: Any) -> None:
        reader, self._reader = self._reader, None
        original(self, *args, **options)
        self._reader = reader if self.suspender.is_busy else None


@mutation("a change of expiry keeps the pages of a collection that an entry in flight has replaced")
def replaced_pages_kept(replace: Replace) -> None:
    def keep_pages(self: Db, key: bytes) -> None:
        if (root := self.pages.cached(key)) is not None:
            self.pages.expiry_changed[key] = root

    replace(Db, "_keep_pages", keep_pages)


@mutation("a string enters the read cache with the expiry of an entry in flight")
def expiry_in_flight_cached(replace: Replace) -> None:
    @wrap(replace, ReadView, "_load_string")
    def load_string(original: Any, self: ReadView, *args: Any) -> Any:
        with patch.object(self, "_in_flight", AheadView(self._engine)):
            return original(self, *args)


@mutation("a batch that has seen a key in flight expire gets no entry")
def expiry_in_flight_not_logged(replace: Replace) -> None:
    replace(Changes, "has_expired", lambda *_: False)


@mutation("an execution that waits for the log never times out")
def log_awaited_past_deadline(replace: Replace) -> None:
    @wrap(replace, Execution, "tick")
    def tick(original: Any, self: Execution) -> None:
        if self.state is not State.AWAITS_LOG:
            original(self)


@mutation("an execution runs ahead of flushes and internal records")
def ahead_of_opaque_entries(replace: Replace) -> None:
    replace(ahead, "_must_be_applied_first", lambda proposal: proposal.columns is None)
