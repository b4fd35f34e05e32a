"""A batch: changes that become one frame, readable before they do.

What a batch does to a key is a *state*: `bytes` for a plain string that does not expire, a `Record` for any other value
(`GONE` or `EXPIRED` for none; one with the `expire_ms` of a delta changes the expiry alone), a `Patch` for a long
string that changes in part, a `LongRecord` for one that is written piece by piece. States become records when the batch
is complete, by column.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Final

from respkv.storage import delta, record
from respkv.storage.engine import Engine
from respkv.storage.record import (
    CLEAR_FIELD,
    HEADER_BYTES,
    KEY_BYTES_MAX,
    STRING,
    TOMBSTONE_FIELD,
    TRAILER_BYTES,
    VALUE_BYTES_MAX,
    Columns,
    LongRecord,
    Record,
    encode_puts,
)

__all__ = ["CLEAR_FIELD", "EXPIRED", "GONE", "Batch", "Columns", "Patch", "State", "is_expiry"]

GONE: Final = Record(record.TOMBSTONE, 0, b"")
EXPIRED: Final = Record(record.TOMBSTONE, 0, b"")  # another object: the two are told apart by identity
"""What was deleted had expired: no reader could tell the difference."""

_CLEAR: Final = Record(record.CLEAR, 0, b"")

DELTAS_MAX: Final = 64
"""A chain with so many deltas gets a joined one in their place."""
DELTA_COST: Final = 512
"""To read a record takes as long as to write so many bytes."""
PIECES_MAX: Final = 4096
"""A string of which so many places have changed is written whole."""
REWRITTEN_BYTES_MAX: Final = 1 << 30
"""So much of what was there already is written again by one batch: it has to fit into a file."""

_FIELDS: Final = {record.TOMBSTONE: TOMBSTONE_FIELD, record.CLEAR: CLEAR_FIELD}


class Patch:
    """What a batch changes of a long string: its expiry, and `pieces` of it, in order, that make it `length` bytes
    long. `value` is the whole, in memory once somebody has asked for it."""

    __slots__ = ("expire_ms", "length", "pieces", "value")
    type: Final = record.STRING

    def __init__(self, expire_ms: int, length: int) -> None:
        self.expire_ms = expire_ms
        self.length = length
        self.pieces: list[delta.Piece] = []
        self.value: bytearray | None = None

    def write(self, offset: int, data: bytes) -> None:
        self.pieces.append((offset, data))
        self.length = max(self.length, offset + len(data))
        if self.value is not None:
            delta.write_into(self.value, self.length, self.pieces[-1:])


Written = bytes | Record | LongRecord
State = Written | Patch


class Batch:
    """Changes to a storage engine that are applied atomically, by `Engine.append` or `Bitcask.commit`.

    Reads see the batch's own changes first and the store behind them. Only the last change to each key is kept and
    written. Nothing of the store changes before the commit; a batch that is dropped has no effect.

    Attributes:
        changes: key to `State`, for those that were written since the last `clear`.
        cleared: buckets of which everything that was there before is gone.
        forgot: changes were made before a `clear` and are not among `changes` any more.
        put_bytes: of the values that were put and that `whole` has made, whatever became of them.
    """

    __slots__ = ("_clears", "_engine", "changes", "cleared", "forgot", "put_bytes")

    def __init__(self, cask: Engine) -> None:
        self._engine = cask
        self.changes: dict[bytes, State] = {}
        self.cleared: list[range] = []
        self.forgot = False
        self._clears: list[bytes] = []  # the key of each clear
        self.put_bytes = 0

    def put(
        self, key: bytes, value: bytes, type: int = record.STRING, expire_ms: int = 0, bucket: int | None = None
    ) -> None:
        """Sets `key`; `type` is 1 for strings or the caller's own (2..254), `expire_ms` 0 for no expiry. `bucket` is
        the key's, if the caller knows it.

        Raises `ValueError` when the key or the value is too long for the format, the expiry lies before the epoch, or
        the type is not one for values.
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
            raise ValueError("an expiry counts from the epoch")
        self.changes[key] = Record(type, expire_ms, value)

    def put_record(self, key: bytes, written: Record) -> None:
        """Sets `key` to what is a record already, or a delta."""
        self.put_bytes += len(written.value)
        self.changes[key] = written

    def put_strings(self, keys: Sequence[bytes], values: Sequence[bytes]) -> None:
        """Sets each of `keys` to the plain string beside it, as `put` does."""
        if max(map(len, keys)) > KEY_BYTES_MAX or max(map(len, values)) > VALUE_BYTES_MAX:
            raise ValueError("key or value too long")
        self.put_bytes += sum(map(len, values))
        self.changes.update(zip(keys, values, strict=True))

    def put_encoded(self, slots: list[int], keys: list[bytes], sizes: list[int], records: bytes) -> None:
        """Sets keys to plain strings: what `record.encode_puts(keys, values)` made of them, and their buckets."""
        start = 0
        for key, size in zip(keys, sizes, strict=True):
            self.changes[key] = records[start + HEADER_BYTES + len(key) : start + size - TRAILER_BYTES]
            start += size

    def put_long(self, bucket: int, key: bytes, value: list[memoryview]) -> None:
        """Sets `key` to the plain string that the parts of `value` make up. They are not joined: `commit_in_slices`."""
        self.changes[key] = LongRecord(key, value)

    def delete(self, key: bytes, bucket: int | None = None, *, expired: bool = False) -> bool:
        """Removes `key`. Returns whether it was there. `expired`: for no reader."""
        there = self.has(key, bucket)
        if there:
            self.remove(key, expired=expired)
        return there

    def remove(self, key: bytes, *, expired: bool = False) -> None:
        """`delete` for a key that is there."""
        self.changes[key] = EXPIRED if expired else GONE

    def clear(self, key: bytes = b"") -> None:
        """Removes every key, or those in the group of `key` (see `Bitcask`), whether the batch has put them or not."""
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
        """Gives `key`, which is there and was not written by the batch, another expiry and nothing else; 0 is none."""
        self.changes[key] = Record(record.STRING, delta.flagged(expire_ms, empty=True), b"")

    def patch(self, key: bytes) -> Patch:
        """For a long string (see `Bitcask.measure`) that the batch has not written yet: what it changes, to be added
        to."""
        found = self._engine.measure(key, self._engine.bucket_of(key))
        assert found is not None
        self.changes[key] = patch = Patch(self.expire_of(key), found.value_bytes)
        return patch

    def whole(self, key: bytes, patch: Patch) -> bytearray:
        """A long string with all that the batch has changed of it. Raises `Damaged`."""
        if patch.value is None:
            found = self._engine.get(key)
            assert found is not None
            patch.value = bytearray(found.value)
            delta.write_into(patch.value, patch.length, patch.pieces)
            self.put_bytes += patch.length
        return patch.value

    def get(self, key: bytes, bucket: int | None = None) -> Record | None:
        """What is stored under `key`. Raises `Damaged`."""
        state = self.changes.get(key)
        if state is None:
            return self._engine.get(key, bucket) if self._reads_through(key) else None
        if isinstance(state, Patch):
            return Record(record.STRING, state.expire_ms, bytes(self.whole(key, state)))
        if isinstance(state, LongRecord):
            return Record(record.STRING, 0, state.value)
        if isinstance(state, Record):
            if state.expire_ms < 0:
                found = self._engine.get(key, bucket)
                return found and found._replace(expire_ms=self.expire_of(key))
            return state if state.type else None
        return Record(record.STRING, 0, state)

    def fingerprint(self, key: bytes) -> bytes:
        """As `Bitcask.fingerprint`; of a value in parts it is no more than that it is one."""
        if key not in self.changes:
            return self._engine.fingerprint(key) if self._reads_through(key) else b""
        if isinstance(self.changes[key], LongRecord):
            return b"long"
        return record.fingerprint_of(key, self.get(key))

    def has(self, key: bytes, bucket: int | None = None) -> bool:
        state = self.changes.get(key)
        if state is not None:
            return not _is_gone(state)
        bucket = self._engine.bucket_of(key) if bucket is None else bucket
        return self._engine.has(key, bucket) and not (self.cleared and self.is_cleared(bucket))

    def _reads_through(self, key: bytes) -> bool:
        """Whether a key that is not among `changes` is as the store has it."""
        return not self.cleared or not self.is_cleared(self._engine.bucket_of(key))

    def expire_of(self, key: bytes) -> int:
        """When `key` expires, in milliseconds since the epoch; 0 when it does not, or is absent."""
        state = self.changes.get(key)
        if state is None:
            return (self._engine.expiry(key) or 0) if self._reads_through(key) else 0
        return delta.expiry_of(state.expire_ms) if isinstance(state, Record | Patch) else 0

    def keys_in(self, bucket: int) -> Iterable[bytes]:
        """The keys of one bucket as this batch leaves it."""
        keys = self.changed_in(range(bucket, bucket + 1)).get(bucket)
        return keys if keys is not None else () if self.is_cleared(bucket) else self._engine.keys_in(bucket)

    def changed_in(self, buckets: range) -> dict[int, list[bytes]]:
        """For each of these buckets of which the batch changes keys, all that it leaves there."""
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
        """Every key as this batch leaves them, in no particular order."""
        for key in self._engine:
            if key not in self.changes and self._reads_through(key):
                yield key
        for key, state in self.changes.items():
            if not _is_gone(state) and self._engine.bucket_of(key) not in self._engine.hidden:
                yield key

    def key_count(self, buckets: range | None = None) -> int:
        """How many keys there are, or in these buckets, which are a group, as this batch leaves them."""
        if buckets is not None:
            count = 0 if self.is_cleared(buckets.start) else self._engine.key_count(buckets)
        elif self._clears[:1] == [b""]:
            count = 0
        else:
            count = self._engine.key_count() - sum(map(self._engine.key_count, self.cleared))
        for key, state in self.changes.items():
            bucket = self._engine.bucket_of(key)
            if bucket not in self._engine.hidden if buckets is None else bucket in buckets:
                was_there = self._engine.has(key, bucket) and not self.is_cleared(bucket)
                count += (not _is_gone(state)) - was_there
        return count

    def __len__(self) -> int:
        """How many changes the batch holds; 0 when committing it changes nothing but the index."""
        return len(self.changes) + len(self._clears)

    # --- as records ---

    def columns(self) -> Columns:
        """The batch as it is written."""
        keys, states = self._written()
        buckets = list(map(self._engine.bucket_of, keys))
        if set(map(type, states)) <= {bytes}:
            return Columns(buckets, keys, *encode_puts(keys, states))  # type: ignore[arg-type]  # all are bytes
        rows = [state if type(state) is Record else (record.STRING, 0, _value(state)) for state in states]
        types, expiries, values = zip(*rows, strict=True)
        return Columns(buckets, keys, *record.encode_all(keys, types, expiries, values), _fields(types, expiries))

    def in_parts(self) -> tuple[Columns, list[bytes | LongRecord]]:
        """The same, with the records beside the columns, one by one: long ones are not put together."""
        keys, states = self._written()
        buckets = list(map(self._engine.bucket_of, keys))
        heads = [state[:2] if isinstance(state, Record) else (record.STRING, 0) for state in states]
        parts = [
            state if isinstance(state, LongRecord) else record.encode(*head, key, _value(state))
            for key, head, state in zip(keys, heads, states, strict=True)
        ]
        return Columns(buckets, keys, list(map(len, parts)), b"", _fields(*zip(*heads, strict=True))), parts

    def encode(self) -> tuple[bytes, list[tuple[bytes, int, int, int]]]:
        """The frame's body, and for each key changed: (key, bucket, expire_ms, size), size 0 for a key that goes."""
        parts, rows = self.encode_parts()
        return b"".join(map(bytes, parts)), rows

    def encode_parts(self) -> tuple[list[bytes | LongRecord], list[tuple[bytes, int, int, int]]]:
        """As `encode`, with the body in parts that are not joined."""
        (buckets, keys, sizes, _, fields), parts = self.in_parts()
        rows = [
            (key, bucket, 0, 0) if field == TOMBSTONE_FIELD else (key, bucket, delta.expiry_of(field), size)
            for key, bucket, size, field in zip(keys, buckets, sizes, fields or [0] * len(keys), strict=True)
            if field != CLEAR_FIELD
        ]
        return parts, rows

    def _written(self) -> tuple[list[bytes], list[Written]]:
        """The keys that get a record, and what it holds."""
        changes = self.changes
        states: list[Written] = [_CLEAR] * len(self._clears)
        if Patch not in set(map(type, changes.values())):
            states += changes.values()  # type: ignore[arg-type]  # none of them is a patch
        else:
            room = REWRITTEN_BYTES_MAX
            for key, state in changes.items():
                if isinstance(state, Patch):
                    state = self._written_of(key, state, room)
                    room -= len(state.value)
                states.append(state)
        return [*self._clears, *changes], states

    def _written_of(self, key: bytes, patch: Patch, room: int) -> Record:
        """What is written for a patch: a delta, one that joins all deltas of the key, or the whole string.

        All deltas of a string are read with it. So they never weigh more than half of it, each `DELTA_COST` more than
        its bytes. Only a delta is written where the whole string would need more than `room`.
        """
        pieces = delta.join(patch.pieces)
        value = delta.encode(patch.length, pieces) if patch.pieces else b""
        if patch.expire_ms <= delta.EXPIRY_MAX:
            before = self._engine.sizes_of_deltas(key)
            weight = sum(before) + len(value) + DELTA_COST * (len(before) + 1)
            is_light = not patch.pieces or (2 * weight <= patch.length and len(pieces) <= PIECES_MAX)
            if patch.length > room or (is_light and len(before) < DELTAS_MAX):
                return Record(record.STRING, delta.flagged(patch.expire_ms, empty=not value), value)
            if is_light:
                with suppress(delta.BadDelta):  # the whole string does without them, if it can be had
                    pieces = delta.combine(0, [*self._engine.deltas_of(key), value])[1]
                    if len(pieces) <= PIECES_MAX:
                        value = delta.encode(patch.length, pieces)
                        return Record(record.STRING, delta.flagged(patch.expire_ms, joined=True), value)
        return Record(record.STRING, patch.expire_ms, bytes(self.whole(key, patch)))


def is_expiry(state: State) -> bool:
    """Whether it changes the expiry alone: `Batch.expire`."""
    return isinstance(state, Record) and state.expire_ms < 0


def _is_gone(state: State) -> bool:
    return state is GONE or state is EXPIRED


def _value(state: Written) -> bytes:
    return state if isinstance(state, bytes) else state.value


def _fields(types: Sequence[int] = (), expiries: Sequence[int] = ()) -> Sequence[int]:
    """`Columns.fields` of records of these types and with these `expire_ms`."""
    if _FIELDS.keys() & set(types):
        return [_FIELDS.get(one, expire_ms) for one, expire_ms in zip(types, expiries, strict=True)]
    return expiries if any(expiries) or set(types) != {record.STRING} else ()
