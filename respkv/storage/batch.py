"""A batch: a set of changes that is written as one frame, atomically, and can be read before it is committed.

Where a method takes a key and an optional `bucket`, that is the key's own bucket, which saves computing it.

The batch holds one state per changed key:

- `bytes` for a string without expiry;
- a `Record` (type, expiry and value) for any other value, `GONE` or `EXPIRED` for a deletion, or a delta `Record` that
  changes only the expiry;
- a `Patch` for a partial update of a large string;
- a `LargeRecord` for a large string that is written in chunks.

When the batch is complete, the states are encoded as `Columns`: the concatenated records, with parallel lists of their
buckets, keys and sizes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final, Protocol

from respkv.storage import delta, record
from respkv.storage.engine import KeyReader, Reader
from respkv.storage.patch import Patch, delta_for
from respkv.storage.record import (
    CLEAR_FIELD,
    HEADER_BYTES,
    KEY_BYTES_MAX,
    STRING,
    TOMBSTONE_FIELD,
    TRAILER_BYTES,
    VALUE_BYTES_MAX,
    Columns,
    LargeRecord,
    Record,
    encode_puts,
    make_record,
)

__all__ = ["CLEAR_FIELD", "EXPIRED", "GONE", "Batch", "Columns", "Patch", "State", "is_expiry"]

GONE: Final = Record(record.TOMBSTONE, 0, b"")
EXPIRED: Final = Record(record.TOMBSTONE, 0, b"")  # equal to GONE, but distinguished by identity
"""The state of a deleted key that had already expired, so that no reader can observe the deletion."""

_CLEAR: Final = Record(record.CLEAR, 0, b"")

_ENCODED_TOGETHER: Final = 2000


class Suspends(Protocol):
    """Lets the caller yield to its event loop while a batch is encoded."""

    def check(self) -> None:
        """Called after each chunk of records."""

    def before_slow_step(self) -> None:
        """Called before a large string is rewritten."""


Written = bytes | Record | LargeRecord
State = Written | Patch
_EXPIRING: Final = (Record, Patch)  # the states that have an expiry


class Batch:
    """Changes to a storage engine that are applied atomically, by `Writer.append` or `Bitcask.commit`.

    Reads see the batch's own changes first, then the engine's data. Only the last change to each key is kept and
    written. The engine is unchanged until the commit, so a dropped batch has no effect. If `stored` is given,
    it answers the lookups of single keys in place of the engine.

    Attributes:
        changes: the `State` of each key that was written and not removed by a later `clear`.
        cleared: the ranges of buckets whose previous keys are all deleted.
        forgot: whether a `clear` has removed earlier changes from `changes`.
        put_bytes: the total size of the values that were put or that `whole` has built, even if overwritten since.
    """

    __slots__ = ("_clears", "_engine", "_stored", "_suspender", "changes", "cleared", "forgot", "put_bytes")

    def __init__(self, cask: Reader, suspender: Suspends | None = None, stored: KeyReader | None = None) -> None:
        self._suspender = suspender
        self._engine = cask
        self._stored = cask if stored is None else stored
        self.changes: dict[bytes, State] = {}
        self.cleared: list[range] = []
        self.forgot = False
        self._clears: list[bytes] = []  # the key of each clear
        self.put_bytes = 0

    def put(
        self, key: bytes, value: bytes, type: int = record.STRING, expire_ms: int = 0, bucket: int | None = None
    ) -> None:
        """Sets `key`. `type` is 1 for strings or a caller-defined type (2..254), and `expire_ms` is 0 for no expiry.

        `bucket` is not used. Raises `ValueError` if the key or value is too long for the format, the expiry is before
        the Unix epoch, or the type is reserved.
        """
        if len(key) > KEY_BYTES_MAX or len(value) > VALUE_BYTES_MAX:
            raise ValueError("key or value too long")
        self.put_bytes += len(value)
        if type == STRING and not expire_ms:
            self.changes[key] = value
            return
        if not record.TOMBSTONE < type < record.CLEAR:
            raise ValueError(f"records of type {type} do not hold values")
        if expire_ms < 0:
            raise ValueError("expire_ms must not be before the epoch")
        self.changes[key] = make_record((type, expire_ms, value))

    def put_record(self, key: bytes, written: Record) -> None:
        """Sets `key` to an existing `Record`, which may be a delta."""
        self.put_bytes += len(written.value)
        self.changes[key] = written

    def put_strings(self, keys: Sequence[bytes], values: Sequence[bytes]) -> None:
        """Sets each of `keys` to the corresponding string in `values`, without expiry."""
        if max(map(len, keys)) > KEY_BYTES_MAX or max(map(len, values)) > VALUE_BYTES_MAX:
            raise ValueError("key or value too long")
        self.put_bytes += sum(map(len, values))
        self.changes.update(zip(keys, values, strict=True))

    def put_encoded(self, slots: list[int], keys: list[bytes], sizes: list[int], records: bytes) -> None:
        """Sets `keys` to strings without expiry. `records` is their concatenated records and `sizes` the length of
        each, from `record.encode_puts`. `slots` is not used."""
        start = 0
        for key, size in zip(keys, sizes, strict=True):
            self.changes[key] = records[start + HEADER_BYTES + len(key) : start + size - TRAILER_BYTES]
            start += size

    def put_long(self, bucket: int, key: bytes, value: list[memoryview]) -> None:
        """Sets `key` to a large string without expiry. `value` is the list of its chunks.

        `Bitcask.append_in_slices` writes it without joining the chunks. `bucket` is not used.
        """
        self.changes[key] = LargeRecord(key, value, self._engine.tunables.value_chunk_bytes)

    def delete(self, key: bytes, bucket: int | None = None, *, expired: bool = False) -> bool:
        """Removes `key` and returns whether it existed. `expired` says that it had already expired."""
        existed = self.has(key, bucket)
        if existed:
            self.remove(key, expired=expired)
        return existed

    def remove(self, key: bytes, *, expired: bool = False) -> None:
        """Removes a key that is known to exist. `expired` says that it had already expired."""
        self.changes[key] = EXPIRED if expired else GONE

    def clear(self, key: bytes = b"") -> None:
        """Removes every key or, if `key` is not empty, every key in the group that contains its bucket. This includes
        keys that this batch has put."""
        if key:
            bucket_of, group = self._engine.bucket_of, self._engine.group_of(key)
            kept = {each: state for each, state in self.changes.items() if bucket_of(each) not in group}
        else:
            kept, group, self._clears, self.cleared = {}, range(self._engine.bucket_count), [], []
        self.forgot = self.forgot or len(kept) < len(self.changes)
        self.changes = kept
        if group not in self.cleared:
            self._clears.append(key)
            self.cleared.append(group)

    def is_cleared(self, bucket: int) -> bool:
        return any(bucket in buckets for buckets in self.cleared)

    def expire(self, key: bytes, expire_ms: int) -> None:
        """Changes only the expiry of an existing key that this batch has not written. 0 removes the expiry."""
        self.changes[key] = make_record((STRING, delta.flagged(expire_ms, empty=True), b""))

    def patch(self, key: bytes, length: int | None = None) -> Patch:
        """Starts a partial update of a stored large string (see `Reader.measure`), whose value this batch has not
        written yet. Passing its `length` saves a lookup."""
        if length is None:
            found = self._engine.measure(key, self._engine.bucket_of(key))
            assert found is not None
            length = found.value_bytes
        self.changes[key] = patch = Patch(self.expire_of(key), length)
        return patch

    def whole(self, key: bytes, patch: Patch) -> bytearray:
        """Returns the complete value of a large string with `patch` applied.

        Raises `Damaged` if a record is corrupt.
        """
        if patch.value is None:
            found = self._engine.get(key)
            assert found is not None
            patch.value = bytearray(found.value)
            delta.write_into(patch.value, patch.length, patch.pieces)
            self.put_bytes += patch.length
        return patch.value

    def get(self, key: bytes, bucket: int | None = None) -> Record | None:
        """Returns the record of `key` as of this batch, or None if it is absent.

        Raises `Damaged` if a record is corrupt.
        """
        state = self.changes.get(key)
        if state is None:
            return self._stored.get(key, bucket) if self._reads_through(key) else None
        if isinstance(state, Patch):
            return Record(record.STRING, state.expire_ms, bytes(self.whole(key, state)))
        if isinstance(state, LargeRecord):
            return Record(record.STRING, 0, state.value)
        if isinstance(state, Record):
            if state.expire_ms < 0:
                found = self._stored.get(key, bucket)
                return found and found._replace(expire_ms=self.expire_of(key))
            return state if state.type else None
        return Record(record.STRING, 0, state)

    def fingerprint(self, key: bytes) -> bytes:
        """Returns a checksum of the key's contents as of this batch, or a fixed marker for a pending `LargeRecord`."""
        if key not in self.changes:
            return self._stored.fingerprint(key) if self._reads_through(key) else b""
        if isinstance(self.changes[key], LargeRecord):
            return b"long"
        return record.fingerprint_of(key, self.get(key))

    def has(self, key: bytes, bucket: int | None = None) -> bool:
        state = self.changes.get(key)
        if state is not None:
            return not _is_gone(state)
        bucket = self._engine.bucket_of(key) if bucket is None else bucket
        return self._stored.has(key, bucket) and not (self.cleared and self.is_cleared(bucket))

    def is_live(self, key: bytes, now_ms: int) -> bool:
        """Whether `key` exists as of this batch and has not expired at `now_ms`."""
        state = self.changes.get(key)
        if state is None:
            return self._reads_through(key) and self._stored.is_live(key, now_ms)
        if not isinstance(state, _EXPIRING):
            return True
        if state is GONE or state is EXPIRED:
            return False
        return not state.expire_ms or not 0 < delta.expiry_of(state.expire_ms) <= now_ms

    def _reads_through(self, key: bytes) -> bool:
        """Whether an unchanged key is read from the engine, which holds unless this batch has cleared its bucket."""
        return not self.cleared or not self.is_cleared(self._engine.bucket_of(key))

    def expire_of(self, key: bytes) -> int:
        """Returns the expiry of `key` in Unix milliseconds; 0 if it has none or is absent."""
        state = self.changes.get(key)
        if state is None:
            expire_ms = self._stored.expiry(key)
            return expire_ms if expire_ms and self._reads_through(key) else 0
        return delta.expiry_of(state.expire_ms) if isinstance(state, _EXPIRING) else 0

    def stored_expiry(self, key: bytes) -> int | None:
        """Like `expire_of`, but returns None if `key` is absent. A key that has expired is not absent."""
        state = self.changes.get(key)
        if state is None:
            return None if self.cleared and not self._reads_through(key) else self._stored.stored_expiry(key)
        return None if _is_gone(state) else self.expire_of(key)

    def keys_in(self, bucket: int) -> Iterable[bytes]:
        """Returns the keys of one bucket as of this batch."""
        keys = self.changed_in(range(bucket, bucket + 1)).get(bucket)
        return keys if keys is not None else () if self.is_cleared(bucket) else self._engine.keys_in(bucket)

    def changed_in(self, buckets: range) -> dict[int, list[bytes]]:
        """For each of `buckets` in which this batch changes a key, returns all the keys that it has as of this
        batch."""
        found: dict[int, dict[bytes, None]] = {}
        for key, state in self.changes.items():
            bucket = self._engine.bucket_of(key)
            if bucket not in buckets:
                continue
            if bucket not in found:
                found[bucket] = {} if self.is_cleared(bucket) else dict.fromkeys(self._engine.keys_in(bucket))
            if _is_gone(state):
                found[bucket].pop(key, None)
            else:
                found[bucket][key] = None
        return {bucket: list(keys) for bucket, keys in found.items()}

    def __iter__(self) -> Iterator[bytes]:
        """Yields every key as of this batch, in no particular order."""
        for key in self._engine:
            if key not in self.changes and self._reads_through(key):
                yield key
        for key, state in self.changes.items():
            if not _is_gone(state) and self._engine.bucket_of(key) not in self._engine.hidden:
                yield key

    def key_count(self, buckets: range | None = None) -> int:
        """Returns the number of keys as of this batch, in total or in `buckets`, which must be a group."""
        if buckets is not None:
            count = 0 if self.is_cleared(buckets.start) else self._engine.key_count(buckets)
        elif self._clears[:1] == [b""]:
            count = 0
        else:
            count = self._engine.key_count() - sum(map(self._engine.key_count, self.cleared))
        for key, state in self.changes.items():
            bucket = self._engine.bucket_of(key)
            if bucket not in self._engine.hidden if buckets is None else bucket in buckets:
                existed = self._engine.has(key, bucket) and not self.is_cleared(bucket)
                count += (not _is_gone(state)) - existed
        return count

    def __len__(self) -> int:
        """The number of changes; 0 means that a commit would write no records, only its Raft log index."""
        return len(self.changes) + len(self._clears)

    # --- encoding ---

    def columns(self) -> Columns:
        """Encodes the batch as `Columns`, the form in which a storage engine appends it."""
        keys, states = self._resolved_states()
        if len(keys) <= _ENCODED_TOGETHER:
            return self._columns(keys, states)
        return _joined([self._columns(*chunk) for chunk in self._chunks(keys, states)])

    def _chunks(self, keys: list[bytes], states: list[Written]) -> Iterator[tuple[list[bytes], list[Written]]]:
        for start in range(0, len(keys), _ENCODED_TOGETHER):
            if start and self._suspender is not None:
                self._suspender.check()
            yield keys[start : start + _ENCODED_TOGETHER], states[start : start + _ENCODED_TOGETHER]

    def _columns(self, keys: list[bytes], states: list[Written]) -> Columns:
        buckets = list(map(self._engine.bucket_of, keys))
        kinds = set(map(type, states))
        if kinds <= {bytes}:
            return Columns(buckets, keys, *encode_puts(keys, states))  # type: ignore[arg-type]  # all are bytes
        rows: Sequence[Any] = states
        if kinds != {Record}:
            rows = [state if type(state) is Record else (STRING, 0, _value(state)) for state in states]
        types, expiries, values = zip(*rows, strict=True)
        return Columns(buckets, keys, *record.encode_all(keys, types, expiries, values), _fields(types, expiries))

    def in_parts(self) -> tuple[Columns, list[bytes | LargeRecord]]:
        """Encodes the batch like `columns`, but returns the records as a separate list, with large ones not joined."""
        chunks = [self._parts(*chunk) for chunk in self._chunks(*self._resolved_states())]
        return _joined([columns for columns, _ in chunks]), [part for _, parts in chunks for part in parts]

    def _parts(self, keys: list[bytes], states: list[Written]) -> tuple[Columns, list[bytes | LargeRecord]]:
        buckets = list(map(self._engine.bucket_of, keys))
        heads = [state[:2] if isinstance(state, Record) else (record.STRING, 0) for state in states]
        parts = [
            state if isinstance(state, LargeRecord) else record.encode(*head, key, _value(state))
            for key, head, state in zip(keys, heads, states, strict=True)
        ]
        return Columns(buckets, keys, list(map(len, parts)), b"", _fields(*zip(*heads, strict=True))), parts

    def encode(self) -> tuple[bytes, list[tuple[bytes, int, int, int]]]:
        """Returns the frame body, and (key, bucket, expire_ms, size) for each changed key; size is 0 for a deletion."""
        parts, rows = self.encode_parts()
        return b"".join(map(bytes, parts)), rows

    def encode_parts(self) -> tuple[list[bytes | LargeRecord], list[tuple[bytes, int, int, int]]]:
        """Like `encode`, but returns the body as a list of records."""
        (buckets, keys, sizes, _, fields), parts = self.in_parts()
        rows = [
            (key, bucket, 0, 0) if field == TOMBSTONE_FIELD else (key, bucket, delta.expiry_of(field), size)
            for key, bucket, size, field in zip(keys, buckets, sizes, fields or [0] * len(keys), strict=True)
            if field != CLEAR_FIELD
        ]
        return parts, rows

    def _resolved_states(self) -> tuple[list[bytes], list[Written]]:
        """Returns the keys to write, clears first, and their states with each patch converted to a record.

        Every encoding must call it, because `respkv.keyspace.chains.ChainBatch` adds records in it.
        """
        changes = self.changes
        states: list[Written] = [_CLEAR] * len(self._clears)
        if Patch not in set(map(type, changes.values())):
            states += changes.values()  # type: ignore[arg-type]  # none of them is a patch
        else:
            budget_bytes = self._engine.tunables.batch_rewritten_bytes_max
            for key, state in changes.items():
                if isinstance(state, Patch):
                    state = self._record_for_patch(key, state, budget_bytes)
                    budget_bytes -= len(state.value)
                states.append(state)
        return [*self._clears, *changes], states

    def _record_for_patch(self, key: bytes, patch: Patch, budget_bytes: int) -> Record:
        """Returns a delta for a patch or, unless that would exceed `budget_bytes`, perhaps the whole string."""
        check = (lambda: None) if self._suspender is None else self._suspender.check
        if found := delta_for(self._engine, key, patch, check, may_rewrite=patch.length <= budget_bytes):
            return found
        if patch.length >= self._engine.tunables.slow_request_bytes and self._suspender is not None:
            self._suspender.before_slow_step()
        return Record(record.STRING, patch.expire_ms, bytes(self.whole(key, patch)))


def _joined(chunks: list[Columns]) -> Columns:
    buckets, keys, sizes, fields = list[int](), list[bytes](), list[int](), list[int]()
    for chunk in chunks:
        buckets += chunk.buckets
        keys += chunk.keys
        sizes += chunk.sizes
        fields += chunk.fields or [0] * len(chunk.keys)
    records = b"".join([chunk.records for chunk in chunks])
    return Columns(buckets, keys, sizes, records, fields if any(chunk.fields for chunk in chunks) else ())


def is_expiry(state: State) -> bool:
    """Whether `state` changes only the expiry, as set by `Batch.expire`."""
    return isinstance(state, Record) and state.expire_ms < 0


def _is_gone(state: State) -> bool:
    return state is GONE or state is EXPIRED


def _value(state: Written) -> bytes:
    return state if isinstance(state, bytes) else state.value


def _fields(types: Sequence[int] = (), expiries: Sequence[int] = ()) -> Sequence[int]:
    """Returns `Columns.fields`: each record's `expire_ms`, or a marker for a tombstone or a clear. The result is empty
    if all records are strings without expiry."""
    distinct = set(types)
    if not distinct.isdisjoint(record.DELETING_FIELDS):
        return list(map(record.DELETING_FIELDS.get, types, expiries))
    return expiries if any(expiries) or distinct != {record.STRING} else ()
