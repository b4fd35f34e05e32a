"""Executes the internal operations of slot migration (`respkv.shard.protocol.migration`) on a shard's leader.

They write directly to the entry's batch, so they raise no keyspace events, invalidate no client caches and wake no
blocked clients. Raising `Ended` aborts the handover on all shards.

A cold read suspends the execution. No entry is applied meanwhile, but the execution may be abandoned and repeated, and
the copy attempt may send further parts.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Final, Protocol

import structlog
from msgspec.structs import replace

from respkv.commands.core.table import Growth
from respkv.keyspace.db import Db
from respkv.keyspace.prefetch import Prefetch, prefetch_keys
from respkv.keyspace.slots import CopyAttempt, SlotRecord, slot_of_stored, slot_set
from respkv.keyspace.system import DATABASES_MAX, TYPE, client_key, library_key, script_key
from respkv.replies import errors
from respkv.replies.reply import Reply, RespError
from respkv.scripting import Ended
from respkv.search import catalog
from respkv.shard.protocol.migration import (
    ACCEPTED,
    NOT_YET,
    PURGED,
    REFUSED,
    Acquire,
    AdoptEpoch,
    Cancel,
    Chunk,
    DropKeys,
    FinishDrop,
    Import,
    Purge,
    Release,
    Stage,
    decode_request,
    decode_stage,
    encode_request,
    not_caught_up,
)
from respkv.shard.state.clock import ShardTime
from respkv.shard.state.scripts import Scripts
from respkv.shard.state.settings import MachineSettings
from respkv.storage.engine import Row
from respkv.storage.record import TOMBSTONE, Columns, make_record

log = structlog.get_logger()

CLOCK_SKEW_MS_MAX: Final = 1000
"""A migration makes no key expire earlier by more than this."""


class OutgoingCopy(Protocol):
    """The attempt that this node runs as the source's leader. `parts` counts the parts that were acknowledged."""

    attempt: CopyAttempt
    slots: frozenset[int]
    parts: int
    shift_ms: int

    def note(self, columns: Columns) -> None:
        """Takes the records of an entry that was just applied."""

    def final_rows(self) -> list[Row] | None:
        """Returns all records that the acknowledged parts lack, or None if they are too many or not cached."""


def _is_superseded(record: SlotRecord, attempt: CopyAttempt) -> bool:
    """An attempt that was superseded, cancelled or handed over is never opened again."""
    return attempt < record.attempt


def _may_open(record: SlotRecord) -> bool:
    """An attempt begins with empty slots."""
    return not record.dropping


def _is_open(record: SlotRecord, attempt: CopyAttempt) -> bool:
    """Only the open attempt stages keys and is handed over."""
    return bool(record.importing) and record.attempt == attempt


def _is_duplicate(record: SlotRecord, number: int) -> bool:
    """A part is written only once."""
    return number < record.part_count


def _lacks_parts(record: SlotRecord, count: int) -> bool:
    """A part, or the handover, needs all `count` earlier parts."""
    return record.part_count < count


def _lacks_databases(record: SlotRecord) -> bool:
    """The handover waits until the databases that were flushed on the target have been copied again."""
    return bool(record.flushed)


def _without_flushed(record: SlotRecord, rows: list[Row]) -> list[Row]:
    """Leaves out the rows of flushed databases, because a delta among them may have lost its base record."""
    return [row for row in rows if client_key(row[0])[0] not in record.flushed] if record.flushed else rows


def _stage_reply(record: SlotRecord, part: Stage, bucket: int) -> Reply:
    return ACCEPTED if part.purge is None and not record.flushed else [bucket, *sorted(record.flushed)]


def _cancels(record: SlotRecord, migration: int) -> bool:
    """A cancellation does not affect later migrations."""
    return record.attempt.migration <= migration


def _is_dropping(record: SlotRecord, key: bytes) -> bool:
    """A key is deleted only if its slot is being dropped when the request executes."""
    return slot_of_stored(key) in record.dropping


def _is_same_drop(record: SlotRecord, drop_id: int) -> bool:
    """A drop is finished only by a scan that began after its last slots were added."""
    return record.drop_id == drop_id


def is_recreated(record: SlotRecord, db: Db) -> bool:
    """Whether a shard that has taken part in a handover has lost its data: it has neither a slot record nor keys."""
    return record == SlotRecord() and not len(db.wait_for_engine())


def _abort(reason: str) -> Ended:
    return Ended(errors.generic(reason))


class MigrationOps:
    """The handlers of the migration operations for the shard that `db` belongs to.

    Attributes:
        copy: the attempt that this node runs as the source's leader, if any.
    """

    def __init__(self, db: Db, scripts: Scripts, settings: MachineSettings, time: ShardTime) -> None:
        self.copy: OutgoingCopy | None = None
        self._db = db
        self._scripts = scripts
        self._settings = settings
        self._time = time
        self._chunks: list[bytes] = []
        self._chunks_of: tuple[CopyAttempt, int] | None = None  # the attempt, and the part with the first chunk

    def discard_chunks(self) -> None:
        """Frees the chunks of a large string that was being received."""
        self._chunks, self._chunks_of = [], None

    def run(self, encoded: bytes) -> Reply:
        """Executes `SLOTS_OP`."""
        record, shard = self._db.read_slot_record(), self._settings.shard
        reply: Reply = ACCEPTED
        match request := decode_request(encoded):
            case Import():
                reply = self._import(record, request)
                log.debug("import_proposed", shard=shard)
            case Release():
                reply = self._release(record, request)
                log.debug("release_proposed", shard=shard)
            case Acquire():
                self._acquire(record, request)
                log.debug("acquire_proposed", shard=shard)
            case Cancel() if _cancels(record, request.migration):
                self._db.set_slot_record(record.with_import_aborted(CopyAttempt(request.migration + 1)))
                log.debug("cancel_proposed", shard=shard)
            case DropKeys():
                self._drop(record, request.keys)
                log.debug("drop_proposed", shard=shard)
            case FinishDrop() if _is_same_drop(record, request.drop_id):
                self._db.set_slot_record(replace(record, dropping=frozenset()))
                log.debug("drop_end_proposed", shard=shard)
            case AdoptEpoch() if is_recreated(record, self._db):
                self._db.set_slot_record(SlotRecord(epoch=request.epoch))
        return reply

    def _prefetch_deletions(self, keys: Iterable[bytes]) -> None:
        """Overlaps the cold reads that deleting `keys` would make one after the other."""
        engine = self._db.wait_for_engine()
        if engine.fetcher.is_cold and engine.reads_when_writing:
            lookups = (partial(engine.fetch_for_write, key) for key in keys)
            self._db.suspender.wait_for(Prefetch(engine.fetcher, lookups))

    def _drop(self, record: SlotRecord, keys: list[bytes]) -> None:
        self._prefetch_deletions(keys)
        batch, pages = self._db.written, self._db.pages
        for key in keys:
            if _is_dropping(record, key) and batch.delete(key):
                pages.drop(key)

    # -- the target

    def _import(self, record: SlotRecord, request: Import) -> Reply:
        if _is_superseded(record, request.attempt):
            return REFUSED
        if record.attempt != request.attempt:
            record = record.with_import_aborted(request.attempt)
        if _may_open(record):
            record = replace(record, importing=request.slots)
        self._db.set_slot_record(record)
        return ACCEPTED if record.importing else NOT_YET

    def stage(self, encoded: bytes) -> Reply:
        """Executes `STAGE_OP`. Replies with the admission error if the shard is out of memory or disk space."""
        if len(encoded) >= self._db.tunables.migration_slow_part_bytes:
            self._db.suspender.before_slow_step()
        record, part = self._db.read_slot_record(), decode_stage(encoded)
        if not _is_open(record, part.attempt) or _lacks_parts(record, part.number):
            return REFUSED
        if _is_duplicate(record, part.number):  # how far its purge got is unknown, so the next part repeats it
            return _stage_reply(record, part, PURGED if part.purge is None else part.purge.bucket)
        if abs(self._time.exact_ahead_ms() - part.ahead_ms) > CLOCK_SKEW_MS_MAX:
            return b"%d" % self._time.exact_ahead_ms()
        if part.shift_ms:
            self._time.pause_slew()
        restriction = self._settings.restriction()
        if restriction is not None and restriction.least <= Growth.ADDS and (part.rows or part.chunk):
            return RespError(restriction.error.text)
        if part.chunk is not None and not self._add_chunk(part.chunk, (part.attempt, part.number - part.chunk.index)):
            return REFUSED
        if part.definitions is not None:
            self._install_code(part.definitions)
        self._write_rows(_without_flushed(record, part.rows))
        bucket, flushed = PURGED, record.flushed
        if part.purge is not None:
            bucket, flushed = self._purge(record.importing, part.purge), flushed - part.purge.databases
        record = record.with_progress(record.part_count + 1, flushed)
        self._db.set_slot_record(record)
        log.debug("part_proposed", shard=self._settings.shard)
        return _stage_reply(record, part, bucket)

    def _purge(self, importing: frozenset[int], purge: Purge) -> int:
        """Deletes the next staged keys of flushed databases. Returns the bucket at which to continue, or `PURGED`."""
        db, staged = self._db, slot_set(importing)
        deleted, examined, keys_max = 0, 0, db.tunables.migration_delete_keys
        for buckets in staged.ranges_in(purge.databases):
            if buckets.stop <= purge.bucket:
                continue
            for bucket, keys in db.wait_for_engine().scan(range(max(buckets.start, purge.bucket), buckets.stop)):
                if deleted >= keys_max or (examined >= keys_max and bucket > purge.bucket):
                    return bucket
                deleted += sum(map(db.written.delete, filter(staged.covers, keys)))
                examined += len(keys)
                db.suspender.check()
        return PURGED

    def _write_rows(self, rows: list[Row]) -> None:
        self._prefetch_deletions(row[0] for row in rows if row[1] == TOMBSTONE)
        batch = self._db.written
        for key, record_type, field, value in rows:
            if record_type == TOMBSTONE:
                batch.delete(key)
            elif field < 0:
                batch.put_delta(key, make_record((record_type, field, value)))
            else:
                batch.put_record(key, make_record((record_type, field, value)))

    def _add_chunk(self, chunk: Chunk, string: tuple[CopyAttempt, int]) -> bool:
        """Collects a chunk, and writes the string after its last one. False if another leader got earlier chunks."""
        if string != self._chunks_of:
            self._chunks, self._chunks_of = [], string
        if len(self._chunks) < chunk.index:
            return False
        self._chunks[chunk.index :] = [chunk.data]  # the operation may be executed again
        if chunk.is_last:
            self._db.stage_large_string(chunk.key, [memoryview(data) for data in self._chunks])
            self._db.when_applied(self.discard_chunks)
        return True

    def _acquire(self, record: SlotRecord, request: Acquire) -> None:
        if not _is_open(record, request.attempt) or _lacks_parts(record, request.parts):
            raise _abort("the target shard does not hold the keys that the source has copied")
        if _lacks_databases(record):
            raise Ended(not_caught_up())
        _check_epoch(record, request.epoch)
        self._check_clocks(request)
        self._write_rows(request.rows)
        self._install_code(request.code)
        migration = request.attempt.migration
        record = replace(record, attempt=CopyAttempt(migration + 1), importing=frozenset(), parts=0)
        clock_ms = max(record.clock_ms, request.clock_ms)
        self._db.set_slot_record(replace(record, epoch=request.epoch, handed_over=migration, clock_ms=clock_ms))

    def _check_clocks(self, request: Acquire) -> None:
        """Raises `Ended` if the moved keys, or the target's own, would expire early on the later of the two clocks."""
        db = self._db
        skew_ms = self._time.exact_ahead_ms() - request.ahead_ms
        if request.shift_ms:  # the shift is wrong if only one of the leaders has accepted a jump
            skew_ms = max(skew_ms, db.ttl_base_ms - request.clock_ms)
        if skew_ms > CLOCK_SKEW_MS_MAX:
            raise _abort(f"the target shard's clock is {skew_ms} ms ahead of the source's; wait until they agree")
        if (skew_ms := request.clock_ms - db.now_ms) > CLOCK_SKEW_MS_MAX and any(
            db.database(number).keys.estimate_count() for number in range(DATABASES_MAX)
        ):
            raise _abort(f"the source shard's clock is {skew_ms} ms ahead of the target's; wait until they agree")

    def _install_code(self, code: dict[bytes, bytes]) -> None:
        """Adds the source's scripts and function libraries that this shard lacks.

        Its own libraries stay, because they may be newer: a cluster client loads a library on one node at a time.
        Its index definitions are replaced by the source's, because a shard without slots misses their changes.
        """
        db = self._db
        for key in catalog.stored_keys(db):
            if db.system_value(key) != code.get(key):
                db.written.delete(key)
        for key, source in code.items():
            db.suspender.check()
            if not db.has_record(key):
                db.written.put(key, source, TYPE)
        self._scripts.invalidate()

    # -- the source

    def _release(self, record: SlotRecord, request: Release) -> Reply:
        db, copy = self._db, self.copy
        if copy is None or (copy.attempt.migration, copy.slots) != (request.migration, request.slots):
            raise _abort("the source shard's leader is not copying these slots")
        if not request.slots.isdisjoint(record.hidden):
            raise _abort("the source shard does not own these slots")
        _check_epoch(record, request.epoch)
        code = self._read_code()  # first, because it may suspend the execution
        parts, rows = copy.parts, copy.final_rows()
        if rows is None:
            raise Ended(not_caught_up())
        clock_ms, ahead_ms = db.now_ms + copy.shift_ms, self._time.exact_ahead_ms() + copy.shift_ms
        acquire = Acquire(copy.attempt, request.epoch, parts, rows, code, clock_ms, ahead_ms, copy.shift_ms)
        record = record.with_dropping(request.slots)
        db.set_slot_record(replace(record, epoch=request.epoch, handed_over=request.migration))
        return encode_request(acquire)

    def _read_code(self) -> dict[bytes, bytes]:
        db, code = self._db, {}
        keys = db.system_keys(script_key(b"")) + db.system_keys(library_key(b"")) + catalog.stored_keys(db)
        db.suspender.wait_for(prefetch_keys(db.wait_for_engine(), keys))
        for key in keys:
            db.suspender.check()
            code[key] = db.system_value(key) or b""
        return code


def _check_epoch(record: SlotRecord, epoch: int) -> None:
    if epoch <= record.epoch:
        raise _abort(f"the new slot epoch {epoch} is not above the shard's, which is {record.epoch}")
