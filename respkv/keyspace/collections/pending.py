"""In-memory indexes of a consumer group's pending entries, which are stored in id order only.

An index is derived data: it is never stored or replicated. It belongs to the stream's cached root page, is built from
the stored pending entries on first use, and is updated with every later change to them. Whatever drops the root page
from the cache therefore discards its indexes too: a rollback of uncommitted writes, a Raft entry from another leader,
cache eviction, or the installation of a snapshot.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, Final, Protocol

from msgspec import Struct

from respkv.keyspace.suspension import Check, in_chunks, sorted_in_chunks

CHUNK_KEYS_MAX: Final = 1024
"""A chunk of `SortedKeys` with more keys is split in half."""
_KEY_BYTES: Final = 72  # a bytes object of up to 24 bytes, and the pointer to it
_OWNER_BYTES: Final = 350
_ID_BYTES: Final = 16
_TIME_BYTES: Final = 8
_TIME_BIAS: Final = 1 << 63

PendingRows = Iterable[tuple[bytes, Any]]
"""A group's stored pending entries in id order: a key that ends with the id, and the other fields of `Pending`."""


class Pending(Struct, frozen=True, gc=False):
    """A stream entry that was delivered to a consumer and is not yet acknowledged with XACK."""

    id: bytes
    consumer: bytes
    delivered_ms: int
    deliveries: int

    @property
    def is_free(self) -> bool:
        """Whether XNACK has released the entry from its consumer."""
        return not self.consumer and not self.delivered_ms

    @property
    def owner(self) -> bytes | None:
        """The consumer's name, which may be empty, or None for an entry that XNACK has released."""
        return None if self.is_free else self.consumer


class SortedKeys:
    """An ordered set of byte strings (not a Redis sorted set). It is kept in chunks, so that an insert or a removal
    moves only one chunk. No chunk is empty."""

    __slots__ = ("_chunks", "_count")

    def __init__(self, keys: Sequence[bytes] = ()) -> None:
        """`keys` must be sorted."""
        self._chunks = [list(keys[at : at + CHUNK_KEYS_MAX]) for at in range(0, len(keys), CHUNK_KEYS_MAX)]
        self._count = len(keys)

    def __len__(self) -> int:
        return self._count

    def _chunk_of(self, key: bytes) -> int:
        """The index of the first chunk with a key that is not below `key`; that of the last chunk if there is none."""
        return bisect_left(self._chunks, key, hi=max(0, len(self._chunks) - 1), key=_last)

    def add(self, key: bytes) -> None:
        """Inserts `key`, which must be absent."""
        self._count += 1
        if not self._chunks:
            self._chunks.append([key])
            return
        at = self._chunk_of(key)
        chunk = self._chunks[at]
        insort(chunk, key)
        if len(chunk) > CHUNK_KEYS_MAX:
            half = len(chunk) // 2
            self._chunks[at : at + 1] = chunk[:half], chunk[half:]

    def remove(self, key: bytes) -> None:
        """Removes `key`, which must be present."""
        self._count -= 1
        at = self._chunk_of(key)
        chunk = self._chunks[at]
        del chunk[bisect_left(chunk, key)]
        if not chunk:
            del self._chunks[at]

    def starting_at(self, start: bytes) -> Iterator[bytes]:
        """Yields the keys from `start` on. The set must not change meanwhile."""
        for chunk in islice(self._chunks, self._chunk_of(start), None):
            yield from islice(chunk, bisect_left(chunk, start), None)


def _last(chunk: list[bytes]) -> bytes:
    return chunk[-1]


class PendingIndex(Protocol):
    """An index of one group's pending entries. A changed entry is removed in its old form and added in its new one."""

    def __init__(self, rows: PendingRows, check: Check) -> None: ...
    @property
    def memory_bytes(self) -> int: ...
    def add(self, pending: Pending) -> None: ...
    def remove(self, pending: Pending) -> None: ...


class OwnerIndex:
    """The ids of each consumer's pending entries. Entries that XNACK has released are left out."""

    __slots__ = ("_count", "_ids")

    def __init__(self, rows: PendingRows, check: Check) -> None:
        ids: defaultdict[bytes, list[bytes]] = defaultdict(list)
        for chunk in in_chunks(rows, check):
            for key, (consumer, delivered_ms, _) in chunk:
                if consumer or delivered_ms:  # not `Pending.is_free`
                    ids[consumer].append(key[-_ID_BYTES:])
        self._ids = {consumer: SortedKeys(own) for consumer, own in ids.items()}
        self._count = sum(map(len, ids.values()))

    @property
    def memory_bytes(self) -> int:
        return _KEY_BYTES * self._count + _OWNER_BYTES * len(self._ids)

    def add(self, pending: Pending) -> None:
        if pending.is_free:
            return
        ids = self._ids.get(pending.consumer)
        if ids is None:
            ids = self._ids[pending.consumer] = SortedKeys()
        ids.add(pending.id)
        self._count += 1

    def remove(self, pending: Pending) -> None:
        if pending.is_free:
            return
        ids = self._ids[pending.consumer]
        ids.remove(pending.id)
        self._count -= 1
        if not ids:
            del self._ids[pending.consumer]

    def counts(self) -> dict[bytes, int]:
        """The number of pending entries of each consumer that has any."""
        return {name: len(ids) for name, ids in self._ids.items()}

    def ids(self, consumer: bytes, start: bytes) -> Iterator[bytes]:
        """Yields the ids of the pending entries of `consumer`, from `start` on."""
        ids = self._ids.get(consumer)
        return iter(()) if ids is None else ids.starting_at(start)


class DeliveryIndex:
    """The ids of a group's pending entries, ordered by delivery time and then by id."""

    __slots__ = ("_keys",)

    def __init__(self, rows: PendingRows, check: Check) -> None:
        keys = [_delivery_key(row[1], key[-_ID_BYTES:]) for chunk in in_chunks(rows, check) for key, row in chunk]
        self._keys = SortedKeys(sorted_in_chunks(keys, check))

    @property
    def memory_bytes(self) -> int:
        return _KEY_BYTES * len(self._keys)

    def add(self, pending: Pending) -> None:
        self._keys.add(_delivery_key(pending.delivered_ms, pending.id))

    def remove(self, pending: Pending) -> None:
        self._keys.remove(_delivery_key(pending.delivered_ms, pending.id))

    def ids(self) -> Iterator[bytes]:
        """Yields all ids, the earliest delivery first."""
        return (key[_TIME_BYTES:] for key in self._keys.starting_at(b""))


def _delivery_key(delivered_ms: int, entry_id: bytes) -> bytes:
    return (delivered_ms + _TIME_BIAS).to_bytes(_TIME_BYTES, "big") + entry_id
