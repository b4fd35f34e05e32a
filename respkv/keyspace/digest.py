"""Digests of a shard and of single values, computed in time slices.

A shard's digest is the XOR, over all unexpired keys, of the SHA-1 of `key length, key, type, expiry, value`. A
collection's value is represented by a digest of its items: in order for lists and streams, and the XOR over all
field-value pairs for the other types. Replicas that have applied the same index therefore have the same digest,
whatever the layout of their files.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Generator
from functools import partial
from hashlib import sha1
from itertools import islice
from typing import Any, Final, NamedTuple, TypeVar

from respkv.keyspace.collections.applied import Applied
from respkv.keyspace.db import Db
from respkv.keyspace.prefetch import FETCHES_MAX, prefetch_keys, without_waiting
from respkv.keyspace.values import STRING, TREE_FLAG, ColdRead
from respkv.storage.engine import Reader
from respkv.storage.fetching import Fetch

_HEAD: Final = struct.Struct("<IBq")  # key length, type, expiry in ms
_LENGTH: Final = struct.Struct("<I")
_SLICE_COST: Final = 200  # small keys per slice; about 1.5 ms
_COST_BYTES: Final = 4096  # bytes of a string that cost about as much as one key
_ITEM_BYTES: Final = 64  # bytes of a collection that cost about as much as one key
_DIGEST_BYTES: Final = 20
_ITEMS: Final = 500  # items of a collection per slice
_PREFETCHED_KEYS: Final = 256

T = TypeVar("T")
Steps = Generator[Fetch | None, None, T]
"""Yields None after each time slice, or a fetch. If it is resumed before that is done, its read blocks."""


class Digest(NamedTuple):
    """A shard's 20-byte digest, `value`, and the number of `keys` that it covers. `first_applied` and `last_applied`
    are the applied Raft index at the start and the end; if they differ, entries were applied during the computation."""

    value: bytes
    keys: int
    first_applied: int
    last_applied: int


def digest(db: Db) -> Steps[Digest]:
    """Computes the digest of all unexpired keys of a shard, except those of hidden slots.

    This generator yields about every 1.5 ms, so that the event loop can run, and then returns the digest. It must not
    be called while the commands of a log entry are being executed. Raises `Damaged` if a record is corrupt.
    """
    engine, now_ms = db.wait_for_engine(), db.now_ms
    applied, first_applied, keys = Applied(engine), engine.applied, iter(engine)
    total, count, cost = 0, 0, 0
    while window := list(islice(keys, _PREFETCHED_KEYS)):
        if engine.fetcher.is_cold:
            yield prefetch_keys(engine, window)
        for key in window:
            if db.hidden and db.hidden.covers(key):
                continue
            record = yield from _read(engine, partial(engine.get, key))
            if record is None or 0 < record.expire_ms <= now_ms:
                continue
            record_type, value, cost_bytes = record.type & ~TREE_FLAG, record.value, _COST_BYTES
            if record_type != STRING:
                value, cost_bytes = (yield from _digest_of_items(engine, applied, key)), _ITEM_BYTES
            hashed = sha1(_HEAD.pack(len(key), record_type, record.expire_ms) + key, usedforsecurity=False)
            hashed.update(value)
            total ^= int.from_bytes(hashed.digest(), "big")
            count += 1
            cost += 1 + len(record.value) // cost_bytes
            if cost >= _SLICE_COST:
                cost = 0
                yield None
    return Digest(total.to_bytes(_DIGEST_BYTES, "big"), count, first_applied, engine.applied)


def digest_of_value(db: Db, key: bytes) -> Steps[bytes]:
    """Computes the digest of one value and of whether it has an expiry; all zeros if the key is absent. Yields between
    slices, and must not be called in a write transaction."""
    engine = db.wait_for_engine()
    record = yield from _read(engine, lambda: engine.get(key) if db.exists(key) else None)
    if record is None:
        return bytes(_DIGEST_BYTES)
    record_type, value = record.type & ~TREE_FLAG, record.value
    if record_type != STRING:
        value = yield from _digest_of_items(engine, Applied(engine), key)
    return sha1(bytes((record_type, record.expire_ms > 0)) + value, usedforsecurity=False).digest()


def _read(engine: Reader, lookup: Callable[[], T]) -> Steps[T]:
    """Returns `lookup()`. It starts again after each cold read, because entries may have been applied meanwhile."""
    for _ in range(FETCHES_MAX):
        try:
            return without_waiting(engine.fetcher, lookup)
        except ColdRead as cold:
            fetch = cold.fetch
        yield fetch
        if not fetch.is_done:
            break
    return lookup()


def _digest_of_items(engine: Reader, applied: Applied, key: bytes) -> Steps[bytes]:
    """Computes the digest of the items of the collection under `key`, including the expiries of hash fields."""
    in_order, total, position = sha1(usedforsecurity=False), 0, 0
    while True:
        position, items = yield from _read(engine, partial(_items_at, applied, key, position))
        for item in items:
            if type(item) is tuple:
                total ^= int.from_bytes(sha1(_packed(*item), usedforsecurity=False).digest(), "big")
            else:
                in_order.update(_LENGTH.pack(len(item)) + item)
        if not position:
            return total.to_bytes(_DIGEST_BYTES, "big") if total else in_order.digest()
        yield None


def _items_at(applied: Applied, key: bytes, position: Any) -> tuple[Any, list[Any]]:
    """Works like `Collection.digest_items`. The collection may have been deleted since the last time slice."""
    value = applied.find(key)
    return (0, []) if value is None else value.digest_items(position, _ITEMS)


def _packed(field: bytes, value: Any) -> bytes:
    """Encodes a hash field and its value, a sorted set member and its score, or a set member and `True`."""
    encoded = value if type(value) is bytes else struct.pack("<d", value)
    return _LENGTH.pack(len(field)) + field + encoded
