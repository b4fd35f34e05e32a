"""Planted bugs in the rules by which a follower commits an entry (`respkv.shard.pipeline.leading.vouching`)."""

from __future__ import annotations

from typing import Any

from respkv.raft.follower import Follower
from respkv.raft.group import Group
from respkv.server.commands import info_keyspace
from respkv.server.dispatch import inspections
from respkv.shard.pipeline.leading import vouching
from respkv.shard.pipeline.leading.vouching import Voucher
from respkv.shard.pipeline.reading.pending_read import Read
from respkv.shard.pipeline.reading.reads import Reads
from respkv.shard.protocol.operations import uses_only_named_keys
from respkv.shard.state.local import LocalState
from respkv.shard.state.locks import Locks
from tests.sim.mutations.planting import Replace, mutation, wrap
from tests.sim.parameters import LATE_ACKS

# --- reads ---


@mutation("the leader reads keys whose writes a follower may have acknowledged", **LATE_ACKS)
def vouched_keys_not_locked(replace: Replace) -> None:
    @wrap(replace, Locks, "vouch")
    def vouch(original: Any, self: Locks, index: int, _keys: Any) -> None:
        original(self, index, ())


@mutation("GET's fast paths ignore the keys of vouched entries", **LATE_ACKS)
def fast_paths_ignore_vouches(replace: Replace) -> None:
    @wrap(replace, LocalState, "_bypass_locked_keys")
    def bypass(original: Any, self: LocalState, is_locked: Any) -> None:
        if self.reader.locks.has_intent:
            original(self, is_locked)


@mutation("a vouch locks only the keys of its last entry")
def earlier_entries_not_locked(replace: Replace) -> None:
    @wrap(replace, Locks, "vouch")
    def vouch(original: Any, self: Locks, index: int, keys: Any) -> None:
        self.release_vouched(self.vouched)
        original(self, index, keys)


@mutation("the first applied entry unlocks the keys of later ones")
def later_entries_unlocked(replace: Replace) -> None:
    @wrap(replace, Locks, "release_vouched")
    def release(original: Any, self: Locks, _applied: int) -> None:
        original(self, self.vouched)


@mutation("a read that names no key does not wait for vouched entries")
def keyless_read_ignores_vouches(replace: Replace) -> None:
    @wrap(replace, Locks, "check")
    def check(original: Any, self: Locks, args: list[bytes], **options: Any) -> None:
        if self.has_intent or uses_only_named_keys(args):
            original(self, args, **options)


def _set_vouched(replace: Replace, index_of: Any) -> None:
    @wrap(replace, Reads, "_answer")
    def answer(original: Any, self: Reads, read: Read, machine: Any, **options: Any) -> Any:
        read.vouched = index_of(machine.locks)
        return original(self, read, machine, **options)


@mutation("every pending read is due")
def pending_reads_always_due(replace: Replace) -> None:
    _set_vouched(replace, lambda _locks: 0)


@mutation("a read also waits for the entries that were vouched for after it had arrived")
def read_waits_for_later_vouches(replace: Replace) -> None:
    _set_vouched(replace, lambda locks: locks.vouched)


@mutation("the locks of a former term remain")
def locks_outlive_term(replace: Replace) -> None:
    @wrap(replace, Locks, "release_vouched")
    def release(original: Any, self: Locks, _applied: int) -> None:
        original(self, self._engine.applied)


@mutation("INFO counts the keys of the node's own replicas")
def info_counts_locally(replace: Replace) -> None:
    def count(call: Any, sources: Any) -> Any:
        yield from call.proceed()
        return info_keyspace.count_locally(call, sources)

    replace(info_keyspace, "ask_leaders", count)


@mutation("CLUSTER COUNTKEYSINSLOT and DEBUG do not wait for acknowledged entries")
def inspections_do_not_wait(replace: Replace) -> None:
    replace(inspections, "_inspects_keys", lambda _request: False)


@mutation("only the forwarding follower gets a vouch, although clients read from the other one")
def follower_reads_ignored(replace: Replace) -> None:
    @wrap(replace, Voucher, "vouch")
    def vouch(original: Any, self: Voucher) -> None:
        replicator = self._group.replicator
        has_reads, replicator.has_follower_reads = replicator.has_follower_reads, False
        original(self)
        replicator.has_follower_reads = has_reads


# --- commitment ---


@mutation("the leader vouches for an entry before it has synced it")
def vouch_before_sync(replace: Replace) -> None:
    @wrap(replace, Group, "feed")
    def feed(original: Any, self: Group) -> None:
        original(self)
        if self.leader:
            durable, self.log.durable = self.log.durable, self.log.last_index
            self._callbacks.leader_synced()
            self.log.durable = durable


def _commit_with(replace: Replace, place: Any, name: str, value: Any) -> None:
    """Lets `commit_vouched` see another value of one attribute. `place` and `value` get the follower."""

    @wrap(replace, Follower, "commit_vouched")
    def commit(original: Any, self: Follower) -> bool:
        before = getattr(place(self), name)
        setattr(place(self), name, value(self))
        try:
            return bool(original(self))
        finally:
            setattr(place(self), name, before)


@mutation("a follower commits a vouched entry before it has synced it")
def vouched_commit_before_sync(replace: Replace) -> None:
    _commit_with(replace, lambda self: self._core.log, "durable", lambda self: self._core.log.last_index)


@mutation("a follower commits entries that it has not compared with the leader's")
def vouched_commit_unverified(replace: Replace) -> None:
    _commit_with(replace, lambda self: self, "verified", lambda self: self._core.log.last_index)


@mutation("a halted follower commits vouched entries")
def vouched_commit_while_halted(replace: Replace) -> None:
    _commit_with(replace, lambda self: self, "is_behind", lambda _self: False)


@mutation("a vouch counts in a later term")
def vouch_outlives_term(replace: Replace) -> None:
    _commit_with(replace, lambda self: self, "vouched", lambda self: (self._core.term, self.vouched[1]))


@mutation("a vouch counts before the follower knows its sender as the leader")
def vouch_of_unknown_leader(replace: Replace) -> None:
    @wrap(replace, Follower, "on_vouch")
    def on_vouch(original: Any, self: Follower, _name: str, term: int, index: int) -> bool:
        return bool(original(self, self._core.leader_id, term, index))


@mutation("the leader vouches although it is no majority together with one follower")
def vouch_without_majority(replace: Replace) -> None:
    replace(Group, "may_vouch_to", lambda self, _name: self.readable)


@mutation("the leader vouches while the voters are changing")
def vouch_during_reconfiguration(replace: Replace) -> None:
    replace(Group, "may_vouch_to", lambda self, name: self.confirmation.is_given_by(name, self.term) and self.readable)


@mutation("the leader vouches before it has committed an entry of its term")
def vouch_before_own_entry(replace: Replace) -> None:
    replace(Group, "may_vouch_to", lambda self, name: self.confirmation.is_given_by(name, self.term))


# --- the order of messages ---


@mutation("the leader vouches for an entry whose script has published a message, or that flushes")
def vouch_for_other_effects(replace: Replace) -> None:
    replace(vouching, "_only_writes_keys", lambda proposal: proposal.columns is not None)


@mutation("the leader vouches for writes that cause invalidations or keyspace events")
def vouch_while_observed(replace: Replace) -> None:
    @wrap(replace, Voucher, "vouch")
    def vouch(original: Any, self: Voucher) -> None:
        self._state.is_observed = bool
        original(self)
        del self._state.is_observed
