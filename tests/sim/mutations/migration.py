"""Planted bugs in slot migration, which each remove a rule of `docs/internals/migration.md` other than the gate's."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from respkv.keyspace.collections.orphans import Orphans
from respkv.keyspace.system import CLUSTER_MAP
from respkv.keyspace.view import ReadView
from respkv.keyspace.write_txn import WriteTxn
from respkv.node.journal_sync import JournalSync
from respkv.shard.cross_shard import sources
from respkv.shard.cross_shard.exclusive import ExclusiveRound
from respkv.shard.cross_shard.participant import Participant
from respkv.shard.cross_shard.steps import WithCopies
from respkv.shard.handle import ShardHandle
from respkv.shard.migration import handover
from respkv.shard.migration.copy import SlotCopy
from respkv.shard.migration.rows import RowReader
from respkv.shard.pipeline.batching.epochs import Screened, SlotEpochs
from respkv.shard.pipeline.forwarding.forward_server import ForwardServer
from respkv.shard.pipeline.leader_hint import LeaderHint
from respkv.shard.pipeline.leading.leader import LeaderRole
from respkv.shard.pipeline.reading import reads
from respkv.shard.pipeline.reading.reads import Reads
from respkv.shard.protocol.migration import PURGED
from respkv.shard.protocol.operations import system_op
from respkv.shard.state import migration as ops
from respkv.shard.state import watches
from respkv.shard.state.clock import ShardTime
from respkv.shard.state.locks import Locks
from respkv.shard.state.machine import Machine
from tests.sim.mutations.planting import Replace, mutation, wrap

# --- copying ---


@mutation("rule 6: a key that is written during the copy is not copied again")
def writes_not_copied_again(replace: Replace) -> None:
    replace(SlotCopy, "_mark_dirty", lambda *_: None)


@mutation("rule 9: the handover omits the last changes")
def handover_without_last_changes(replace: Replace) -> None:
    replace(SlotCopy, "final_rows", lambda _self: [])


@mutation("rule 19: staged keys are listed")
def hidden_keys_listed(replace: Replace) -> None:
    replace(ReadView, "use_slot_record", lambda self, record: setattr(self, "slot_record", record))


@mutation("rule 2: an attempt begins before the keys of the previous one are dropped")
def attempt_begins_before_drop(replace: Replace) -> None:
    replace(ops, "_may_open", lambda _record: True)


@mutation("rule 7: a flush of the source is not noticed")
def source_flush_ignored(replace: Replace) -> None:
    replace(SlotCopy, "_on_flush", lambda _self, _databases: None)


@mutation("rule 7: the target keeps the staged keys of a flushed database")
def flushed_database_not_purged(replace: Replace) -> None:
    replace(ops.MigrationOps, "_purge", lambda *_: PURGED)


@mutation("rule 8: a flush of the target is not recorded")
def target_flush_ignored(replace: Replace) -> None:
    replace(WriteTxn, "_record_flush", lambda _self, _numbers: None)


@mutation("rule 8: the handover does not wait for the copy of a flushed database")
def handover_lacks_flushed_database(replace: Replace) -> None:
    replace(ops, "_lacks_databases", lambda _record: False)


@mutation("rule 14: staged pages without a root are swept")
def staged_pages_swept(replace: Replace) -> None:
    replace(Orphans, "_is_staged", lambda _self, _key: False)


@mutation("rule 5: the target continues an attempt with parts missing")
def missing_parts_ignored(replace: Replace) -> None:
    replace(ops, "_lacks_parts", lambda _record, _count: False)


# --- cross-shard commands on hidden keys ---


@mutation("a cross-shard command finds the hidden keys that it names")
def hidden_keys_not_masked(replace: Replace) -> None:
    replace(sources, "WithCopies", lambda copies, _absent: WithCopies(copies, []))


@mutation("a cross-shard command reads the hidden copy of an absent source key")
def absent_sources_not_masked(replace: Replace) -> None:
    @wrap(replace, sources, "execute_on")
    def execute_on(
        original: Any, shards: Any, home: int, args: list[bytes], keys: Sequence[bytes], copies: list[Any]
    ) -> Any:
        return original(shards, home, args, [] if args[0].endswith(b"STORE") else keys, copies)


@mutation("masking a key discards what the same entry has staged for it")
def masking_discards_staged_writes(replace: Replace) -> None:
    @contextmanager
    def masking(self: WriteTxn, keys: Sequence[bytes]) -> Iterator[None]:
        with original(self, keys):
            yield
        for key in keys:
            self.written.changes.pop(key, None)

    original = WriteTxn.masking
    replace(WriteTxn, "masking", masking)


# --- delayed requests ---


@mutation("rule 4: a part is written twice")
def part_written_twice(replace: Replace) -> None:
    replace(ops, "_is_duplicate", lambda _record, _number: False)


@mutation("rule 1: an attempt that has ended is opened again")
def ended_attempt_reopened(replace: Replace) -> None:
    replace(ops, "_is_superseded", lambda _record, _attempt: False)


@mutation("rule 3: parts of any attempt are written")
def parts_of_any_attempt(replace: Replace) -> None:
    replace(ops, "_is_open", lambda _record, _attempt: True)


@mutation("rule 15: a staged collection keeps its id")
def collection_keeps_its_id(replace: Replace) -> None:
    replace(RowReader, "_staged_id", lambda _self, family: family)


@mutation("rule 16: a cancellation affects later migrations")
def cancellation_of_any_migration(replace: Replace) -> None:
    replace(ops, "_cancels", lambda _record, _migration: True)


@mutation("rule 17: a request deletes keys whose slot is not being dropped")
def drop_of_any_slot(replace: Replace) -> None:
    replace(ops, "_is_dropping", lambda _record, _key: True)


@mutation("rule 18: the end of an earlier drop ends the current one")
def end_of_any_drop(replace: Replace) -> None:
    replace(ops, "_is_same_drop", lambda _record, _drop_id: True)


# --- the handover ---


@mutation("rule 11: the handover commits although the map has changed")
def handover_ignores_map(replace: Replace) -> None:
    def update_map(local: Any, planned: handover.Handover) -> None:
        local.run(system_op(CLUSTER_MAP, planned.known_revision, planned.cluster_map))

    replace(handover, "_update_map", update_map)


@mutation("rule 12: a prepared handover locks only the keys that it writes")
def reads_during_handover(replace: Replace) -> None:
    replace(Locks, "_is_handover", lambda _self, _written: False)


@mutation("rule 13: the target's clock stays behind the source's")
def target_clock_not_advanced(replace: Replace) -> None:
    replace(Machine, "_advance_clock", lambda _self: None)


@mutation("rule 21: the expiries are copied unchanged to a shard whose clock differs")
def expiries_not_converted(replace: Replace) -> None:
    replace(SlotCopy, "_shifted", lambda _self, rows: rows)


@mutation("rule 21: the difference between the clocks changes during a copy that converts expiries")
def slew_during_conversion(replace: Replace) -> None:
    replace(ShardTime, "pause_slew", lambda _self: None)


@mutation("rule 10: shard 0 proposes writes while its handover is in flight")
def writes_behind_handover(replace: Replace) -> None:
    advance = ExclusiveRound.advance
    replace(ExclusiveRound, "advance", lambda self: advance(self) and not (self._job and self._job.is_proposed))


@mutation("rule 20: a watch outlasts the handover of its key")
def watches_outlast_handover(replace: Replace) -> None:
    replace(Machine, "_forget_moved_keys", lambda _self, _moved: None)


@mutation("rule 20: the target takes the source's log index in a watched key's version for its own")
def versions_without_slot_epoch(replace: Replace) -> None:
    replace(watches, "_version", lambda _db, index: index)


@mutation("a migration obeys `appendfsync no`")
def migration_not_synced(replace: Replace) -> None:
    replace(JournalSync, "follow", lambda _self, _cluster_map: None)


# --- routing ---


@mutation("rule 21: the leader executes batches of any slot epoch")
def batches_of_any_epoch(replace: Replace) -> None:
    replace(SlotEpochs, "screen", lambda _self, queue: Screened(list(queue), [], []))


@mutation("rule 21: the leader answers queued reads of any slot epoch")
def reads_of_any_epoch(replace: Replace) -> None:
    replace(Reads, "_mismatched_epochs", lambda _self: set())


@mutation("rule 21: forwarded reads of any slot epoch take the fast path")
def forwarded_reads_of_any_epoch(replace: Replace) -> None:
    replace(ForwardServer, "_is_routed_like_local_reads", lambda _self, _message: True)


@mutation("rule 22: the leader executes scripts with an outdated slot table")
def leader_map_not_awaited(replace: Replace) -> None:
    replace(SlotEpochs, "is_current", lambda self, slot_epoch: slot_epoch == self._state.slot_epoch)


@mutation("rule 25: lease reads continue with an outdated slot table")
def lease_reads_with_old_map(replace: Replace) -> None:
    bind_lease = LeaderHint.bind_lease
    replace(LeaderHint, "bind_lease", lambda self, *, is_usable: bind_lease(self, is_usable=True))


@mutation("rule 23: the open batch takes the epoch of a new map")
def open_batch_takes_new_epoch(replace: Replace) -> None:
    def route(self: ShardHandle, slot_epoch: int) -> None:
        if slot_epoch != self.batcher.slot_epoch:
            self.batcher.slot_epoch = slot_epoch
            self._on_slot_epoch()

    replace(ShardHandle, "route", route)


@mutation("rule 23: reads of two epochs share a request")
def reads_of_two_epochs_batched(replace: Replace) -> None:
    replace(reads, "by_epoch", lambda queued: [queued] if queued else [])


@mutation("rule 23: a read joins a batch of a later epoch")
def read_joins_later_epoch(replace: Replace) -> None:
    replace(reads, "_may_join", lambda read, _batch, clients: read.sender in clients)


@mutation("rule 24: a new leader proposes plain SETs at once")
def sets_before_slot_epoch_is_known(replace: Replace) -> None:
    replace(LeaderRole, "_knows_slot_epoch", property(lambda _self: True))


@mutation("rule 26: a participant executes rounds of any epoch")
def rounds_of_any_epoch(replace: Replace) -> None:
    replace(Participant, "_matches_slot_epoch", lambda _self, _part: True)
