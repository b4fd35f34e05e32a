"""Reads and rewrites the slot migration state of a stopped replica, as of the end of its Raft log.

A recovered replica commits its whole log, so the entries that it has not applied count too. It is rewritten by
appending entries, which its followers receive like any others. `respkv.node.recovery.slot_owners` decides what to keep.

A *complete slot* is one that the shard owned at the end of its log, as opposed to a hidden one, whose keys are partly
copied or partly dropped.
"""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Iterable, Iterator
from itertools import chain
from pathlib import Path
from typing import Final

import msgspec

from respkv.keyspace.hash_slot import as_ranges
from respkv.keyspace.slots import SlotRecord, decode_slot_record, encode_slot_record, slot_of_stored
from respkv.keyspace.system import INTENT_KEY, LAYOUT, RECORDS_BUCKET, SLOT_RECORD_KEY, TIMERS_BUCKET, TYPE
from respkv.raft.chunking import Body, ChunkedAppend
from respkv.raft.log import ShardLog
from respkv.shard.protocol.cross_shard import Intent, decode_intent, encode_intent
from respkv.shard.protocol.entry import Row, Written, columns_of, encode_entry, entry_at, rows_of, written
from respkv.storage import record
from respkv.storage.batch import CLEAR_FIELD, Batch
from respkv.storage.engine import Engine, Reader
from respkv.storage.opening import open_engine

_DATA_FILE_BYTES: Final = 64 << 10  # opening extends the active data file to this size; no configured size is smaller
_DELETIONS_PER_ENTRY: Final = 4096

Ranges = tuple[tuple[int, int], ...]
"""Slots as ascending inclusive ranges."""


def slots_in(ranges: Ranges) -> set[int]:
    return {slot for first, last in ranges for slot in range(first, last + 1)}


class SlotSummary(msgspec.Struct, frozen=True, kw_only=True):
    """What a replica knows about its slots.

    Attributes:
        has_record: the shard has taken part in a migration.
        epoch, handed_over: its slot epoch, and the id of the migration that led to it.
        populated: the complete slots in which it has keys. Empty if its node's cluster map has the same slot epoch,
            because that map lists its slots exactly.
        prepared_epoch: the slot epoch after the handover that it has prepared, if any.
        acquiring, releasing: the slots that it gains or loses in that handover. With the intent, both are complete.
    """

    has_record: bool = False
    epoch: int = 0
    handed_over: int = 0
    populated: Ranges = ()
    prepared_epoch: int | None = None
    acquiring: Ranges = ()
    releasing: Ranges = ()


class SlotRewrite(msgspec.Struct, frozen=True, kw_only=True):
    """How a replica is rewritten: it gets the slot epoch `epoch`, and loses all keys outside the slots `kept`."""

    epoch: int
    kept: Ranges


def _written(rows: list[Row]) -> Written:
    buckets, keys, fields, encoded = zip(*rows, strict=True) if rows else ((), (), (), ())
    return Written(list(buckets), list(keys), list(map(len, encoded)), b"".join(encoded), list(fields))


def _entry_rows(shard_log: ShardLog, index: int) -> Iterable[Row]:
    """Returns the records that the entry at `index` writes."""
    entry = entry_at(shard_log, index)
    return () if entry is None else rows_of(entry[1])


@contextlib.contextmanager
def open_data(path: Path) -> Iterator[Engine]:
    """Opens a replica's data directory, or an empty substitute if it has none. Raises Damaged and OSError."""
    with contextlib.ExitStack() as stack:
        if not path.exists():
            path = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        yield stack.enter_context(contextlib.closing(open_engine(path, **LAYOUT, segment_bytes=_DATA_FILE_BYTES)))


class SlotState:
    """The keys, slot record and intent of a replica once it has applied `shard_log`, if any, to `engine`.

    The methods raise Damaged if the slot record or the intent is corrupt.
    """

    def __init__(self, engine: Reader, shard_log: ShardLog | None) -> None:
        self._engine = engine
        self._unapplied = Batch(engine)  # never committed; holds the values of internal records only
        if shard_log is not None:
            for index in range(max(1, engine.applied) + 1, shard_log.last_index + 1):
                self._note(_entry_rows(shard_log, index))

    def _note(self, rows: Iterable[Row]) -> None:
        for row in rows:
            if row.field == CLEAR_FIELD:
                self._unapplied.clear(row.key)
            elif row.field == record.TOMBSTONE_FIELD:
                self._unapplied.remove(row.key)
            else:
                self._unapplied.put(row.key, row.value if row.bucket == RECORDS_BUCKET else b"")

    def _value(self, key: bytes) -> bytes | None:
        found = self._unapplied.get(key, RECORDS_BUCKET)
        return None if found is None else found.value

    def _record(self) -> SlotRecord:
        return decode_slot_record(self._value(SLOT_RECORD_KEY))

    def _intent(self) -> Intent | None:
        value = self._value(INTENT_KEY)
        return None if value is None else decode_intent(value)

    def _keys(self) -> Iterator[bytes]:
        return chain(self._unapplied, self._unapplied.keys_in(TIMERS_BUCKET))

    def _prepared_handover(self) -> SlotRecord | None:
        """Returns the slot record that the intent would write, if the intent is a handover."""
        intent = self._intent()
        for row in () if intent is None else rows_of(columns_of([intent.writes])):
            if row.key == SLOT_RECORD_KEY and (after := decode_slot_record(row.value)).epoch != self._record().epoch:
                return after
        return None

    def _acquiring(self) -> frozenset[int]:
        after = self._prepared_handover()
        return frozenset() if after is None else self._record().hidden - after.hidden

    def summary(self, map_epoch: int) -> SlotSummary:
        """Summarizes the state. `map_epoch` is the shard's slot epoch in the cluster map of the replica's node."""
        current, after = self._record(), self._prepared_handover()
        populated = set() if current.epoch == map_epoch else set(map(slot_of_stored, self._unapplied))
        return SlotSummary(
            has_record=self._value(SLOT_RECORD_KEY) is not None or after is not None,
            epoch=current.epoch,
            handed_over=current.handed_over,
            populated=as_ranges(sorted(populated - current.hidden)),
            prepared_epoch=None if after is None else after.epoch,
            acquiring=as_ranges(sorted(self._acquiring())),
            releasing=as_ranges(sorted((after or current).hidden - current.hidden)),
        )

    def entries(self, rewrite: SlotRewrite) -> Iterator[list[Written]]:
        """Yields the writes of the log entries that carry out `rewrite`. It may be repeated after any of them."""
        kept = slots_in(rewrite.kept)
        if self._prepared_handover() is not None:
            yield self._settle_handover(is_committed=not kept.isdisjoint(self._acquiring()))
        kept -= self._record().hidden
        doomed = [key for key in self._keys() if slot_of_stored(key) not in kept]
        for start in range(0, len(doomed), _DELETIONS_PER_ENTRY):
            yield [self._removal(doomed[start : start + _DELETIONS_PER_ENTRY])]
        batch = Batch(self._engine)
        batch.put(
            SLOT_RECORD_KEY, encode_slot_record(SlotRecord(rewrite.epoch, clock_ms=self._record().clock_ms)), TYPE
        )
        if (intent := self._intent()) is not None:
            batch.put(INTENT_KEY, encode_intent(_restricted(intent, kept, next(rows_of(batch.columns())))), TYPE)
        yield [written(batch.columns())]

    def _settle_handover(self, *, is_committed: bool) -> list[Written]:
        intent = self._intent()
        assert intent is not None
        writes = [*([intent.writes] if is_committed else []), self._removal([INTENT_KEY])]
        self._note(rows_of(columns_of(writes)))
        return writes

    def _removal(self, keys: list[bytes]) -> Written:
        batch = Batch(self._engine)
        for key in keys:
            batch.remove(key)
        return written(batch.columns())


def _restricted(intent: Intent, kept: set[int], slot_record: Row) -> Intent:
    """Returns an intent that writes no key outside the slots `kept`, and `slot_record` instead of an older one.

    The intent of a FLUSHALL writes the slot record again. Shard 0 still decides whether the intent is applied.
    """
    rows = [
        slot_record if row.key == SLOT_RECORD_KEY else row
        for row in rows_of(columns_of([intent.writes]))
        if row.field == CLEAR_FIELD or (slot := slot_of_stored(row.key)) < 0 or slot in kept
    ]
    return Intent(intent.round, _written(rows), intent.origins)


def rewrite_slots(path: Path, shard_log: ShardLog, rewrite: SlotRewrite, term: int) -> None:
    """Appends entries of `term` that carry out `rewrite` on the replica whose data is in `path`.

    The caller must flush the journal. Raises Damaged and OSError.
    """
    with open_data(path) as engine:
        for writes in SlotState(engine, shard_log).entries(rewrite):
            command = encode_entry(engine.clock_ms, [], writes)
            if len(command) > (chunk_bytes := engine.tunables.log_chunk_bytes):
                ChunkedAppend(Body([len(command)], [command]), b"", chunk_bytes).finish(shard_log, term)
            else:
                shard_log.add(command, shard_log.last_index + 1, term)
