"""Planted bugs in the confirmation of a leader for reads without a lease (`respkv.raft.confirmation`)."""

from __future__ import annotations

from math import inf, nextafter
from typing import Any

from respkv.keyspace.view import ReadView
from respkv.raft.confirmation import Confirmation
from respkv.raft.group import Group
from respkv.raft.lease import Lease
from respkv.raft.replication import Replicator
from respkv.raft.timing import EXPIRED
from respkv.server.dispatch import runner
from respkv.server.dispatch.batched.unconfirmed import UnconfirmedReads
from respkv.server.events.tracking import Tracking
from respkv.shard.pipeline.leader_hint import LeaderHint
from respkv.shard.pipeline.leading.ahead import EntriesInFlight
from respkv.shard.pipeline.leading.unlogged import UnloggedBatches
from respkv.shard.pipeline.reading.confirmations import Confirmations
from respkv.shard.pipeline.reading.reads import Reads
from respkv.shard.state.recent_writes import RecentWrites
from tests.sim.mutations.planting import Replace, mutation, wrap
from tests.sim.parameters import PAUSED_LEADERS

# --- tickets ---


@mutation("the acknowledgement of the last message before a read confirms it", seed=1, **PAUSED_LEADERS)
def equal_times_confirm(replace: Replace) -> None:
    replace(Group, "ticket", property(lambda self: nextafter(self.replicator.stamp, -inf)))


@mutation("send times repeat while the clock stands still")
def send_times_repeat(replace: Replace) -> None:
    def next_stamp(self: Replicator) -> float:
        self.stamp = self._core.now()
        return self.stamp

    replace(Replicator, "_next_stamp", next_stamp)


@mutation("a single voter has no lease in readindex mode")
def single_voter_without_lease(replace: Replace) -> None:
    @wrap(replace, Lease, "until")
    def until(original: Any, self: Lease, *args: Any) -> float:
        return original(self, *args) if self._used else EXPIRED


# --- unconfirmed reads ---


@mutation("deferred replies are sent without a confirmation", seed=1, **PAUSED_LEADERS)
def deferred_replies_unconfirmed(replace: Replace) -> None:
    @wrap(replace, Confirmations, "advance")
    def advance(original: Any, self: Confirmations, group: Group) -> None:
        while self.waiting:
            self.waiting.popleft()[2](True)


@mutation("a read shares the probe that was sent for an earlier one")
def earlier_probe_shared(replace: Replace) -> None:
    @wrap(replace, UnconfirmedReads, "_entry_for")
    def entry_for(original: Any, self: UnconfirmedReads, *args: Any) -> Any:
        self._newest = {handle: (handle.leadership.ticket, entry) for handle, (_, entry) in self._newest.items()}
        return original(self, *args)


@mutation("deferred replies survive the end of a term, and are confirmed in a later one")
def confirmed_in_a_later_term(replace: Replace) -> None:
    replace(Confirmations, "fail_all", lambda self: None)


@mutation("reads of several shards are confirmed by one of them")
def one_shard_confirms_all(replace: Replace) -> None:
    @wrap(replace, UnconfirmedReads, "_entry_for")
    def entry_for(original: Any, self: UnconfirmedReads, shards: Any, connection: Any) -> Any:
        return original(self, shards[:1], connection)


@mutation("a client's other commands do not withdraw its unconfirmed reads, which may be repeated after them")
def unconfirmed_reads_overtaken(replace: Replace) -> None:
    replace(runner, "has_unconfirmed_reads", lambda connection: False)


@mutation("an invalidation that has overtaken the reply with the old value is not repeated")
def overtaken_value_stays_cached(replace: Replace) -> None:
    replace(Tracking, "_repeat_invalidations", lambda self: None)


# --- forwarded reads ---


@mutation("a forwarded read confirms the leader among any number of voters")
def two_of_five_confirm(replace: Replace) -> None:
    def is_given_by(self: Confirmation, name: str, term: int) -> bool:
        return term == self._core.term and name in self._core.other_voters

    replace(Confirmation, "is_given_by", is_given_by)


@mutation("a forwarded read confirms the leader although its sender is no voter")
def non_voter_confirms(replace: Replace) -> None:
    @wrap(replace, Confirmation, "is_given_by")
    def is_given_by(original: Any, self: Confirmation, _name: str, term: int) -> bool:
        return any(original(self, voter, term) for voter in self._core.other_voters)


@mutation("a forwarded read confirms the leader although it names no term")
def any_term_confirms(replace: Replace) -> None:
    @wrap(replace, Confirmation, "is_given_by")
    def is_given_by(original: Any, self: Confirmation, name: str, _term: int) -> bool:
        return original(self, name, self._core.term)


@mutation("a node that does not follow the log names the term that it last knew")
def former_term_named(replace: Replace) -> None:
    @wrap(replace, LeaderHint, "leader")
    def leader(original: Any, self: LeaderHint) -> tuple[str, int] | None:
        if (found := original(self)) is not None and self.follows_log:
            self.confirm(*found)
        return found if self.follows_log else (self._hint, self._hint_term)


# --- probes ---


@mutation("one follower confirms the leader among any number of voters")
def one_follower_confirms(replace: Replace) -> None:
    replace(Lease, "confirmed", lambda self: max(self._acknowledged.values(), default=inf))


@mutation("the other followers are not asked when a probe is late")
def late_probe_not_repeated(replace: Replace) -> None:
    replace(Confirmation, "_take_late", lambda self, confirmed: False)


@mutation("the next entry takes the place of a probe, so a read waits for its disk sync")
def entry_replaces_probe(replace: Replace) -> None:
    replace(Replicator, "probe", lambda self, names: self._next_stamp())


@mutation("an unconfirmed read joins the writes of other clients, and so waits for their disk sync")
def unconfirmed_reads_join_writes(replace: Replace) -> None:
    @wrap(replace, Reads, "as_batches")
    def as_batches(original: Any, self: Reads, _group: Group) -> Any:
        reads, self.waiting = self.waiting, []
        return self._batches_of(reads)


# --- writes that change nothing, and reads across shards ---


@mutation("a read-only round is confirmed by its forwarded batch, which was sent before the shards were held")
def round_confirmed_by_its_batch(replace: Replace) -> None:
    @wrap(replace, UnloggedBatches, "add")
    def hold(original: Any, self: UnloggedBatches, *args: Any, was_suspended: bool) -> None:
        original(self, *args, was_suspended=False)


@mutation("a batch that changes nothing does not wait for an entry in flight that has served a blocked client")
def served_client_answered_early(replace: Replace) -> None:
    replace(EntriesInFlight, "have_served_clients", False)


@mutation("a WATCH does not wait for the entries in flight that its version covers")
def watch_covers_lost_entries(replace: Replace) -> None:
    replace(ReadView, "depend_on_in_flight", lambda self: None)


@mutation("a key that has expired since a read across shards began counts as unchanged")
def expired_since_start(replace: Replace) -> None:
    @wrap(replace, RecentWrites, "are_unchanged")
    def are_unchanged(original: Any, self: RecentWrites, db: Any, keys: Any, index: int, read_at_ms: int) -> bool:
        return original(self, db, keys, index, read_at_ms or db.now_ms)
