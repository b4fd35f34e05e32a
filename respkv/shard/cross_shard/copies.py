"""*Key copies*: temporary duplicates of another shard's keys.

A copy exists on a shard only while one command runs, so that the command needs no cross-shard implementation of its
own.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import islice
from typing import Final

from respkv.commands.keys.transfer import payload_of, store_value
from respkv.keyspace import rdb
from respkv.keyspace.collections.lists import ListValue
from respkv.keyspace.db import NO_EXPIRY, Db
from respkv.keyspace.suspension import map_in_chunks
from respkv.keyspace.values import STRING, VALUE_BYTES_MAX
from respkv.replies import errors
from respkv.replies.reply import Reply
from respkv.scripting import Ended

_SAMPLED_ITEMS: Final = 16
_ITEM_BYTES: Final = 8  # added to each item's length, because short items also take time to copy

Copy = tuple[bytes, bytes, int]
"""A key, its DUMP payload, and its expiry in Unix milliseconds or `NO_EXPIRY`."""


def check_copied(size: int, bytes_max: int) -> None:
    """Raises `Ended` if the `size` bytes that a command copies from other shards exceed `bytes_max`."""
    if size > bytes_max:
        raise Ended(errors.copy_too_large(bytes_max))


def copy_out(db: Db, keys: list[bytes]) -> list[Reply]:
    """Returns a `Copy`, as a list, of each of `keys` that exists. Raises `Ended` at the limit for copies."""
    copies: list[Reply] = []
    size, bytes_max = 0, db.tunables.cross_shard_copy_bytes_max
    for key in keys:
        db.suspender.check()
        if not db.exists(key):
            continue
        if db.type_of(key) == STRING:
            check_copied(size + (db.string_length(key) or 0), bytes_max)
        elif (value := db.any_collection(key)) is not None and value.is_larger_than(bytes_max - size):
            check_copied(bytes_max + 1, bytes_max)
        payload, at_ms = payload_of(db, key), db.expire_at_ms(key)
        if payload is not None:  # otherwise all fields of the hash have expired
            size += len(payload)
            copies.append([key, payload, NO_EXPIRY if at_ms == NO_EXPIRY else at_ms - db.ahead_ms])
    return copies


def copy_if_small(db: Db, keys: list[bytes], bytes_max: int) -> Reply:
    """Works like `copy_out`, but if the values exceed `bytes_max`, returns their estimated size."""
    size = sum(map_in_chunks(partial(_estimated_bytes, db, bytes_max), keys, db.suspender.check))
    return size if size > bytes_max else copy_out(db, keys)


def _estimated_bytes(db: Db, bytes_max: int, key: bytes) -> int:
    """Extrapolates the size of a value from a few items. It is above `bytes_max` if the true size is."""
    if (value := db.any_collection(key)) is None:
        return (db.string_length(key) or 0) if db.type_of(key) == STRING else 0
    if isinstance(value, ListValue):
        sample = list(map(len, value.slice(0, min(len(value), _SAMPLED_ITEMS))))
    else:
        items = islice(value.items(), _SAMPLED_ITEMS)
        sample = [len(field) + (len(each) if type(each) is bytes else 0) for field, each in items]
    size = len(value) * (_ITEM_BYTES + sum(sample) // len(sample)) if sample else 0
    return bytes_max + 1 if size <= bytes_max and value.is_larger_than(bytes_max) else size


@contextmanager
def existing(db: Db, copies: list[Copy], absent: list[bytes]) -> Iterator[None]:
    """Makes `copies` exist in `db` during the block, and the keys `absent` not. Then undoes all writes to either."""
    root, check = db.database(0), db.suspender.check
    with root.masking(map_in_chunks(db.stored, [*absent, *(copy[0] for copy in copies)], check)):
        with unobserved(db):
            for copy in copies:
                check()
                _store_copy(db, *copy)
        yield


@contextmanager
def unobserved(db: Db) -> Iterator[None]:
    """Suppresses keyspace events and the invalidation of client-side caches during the block."""
    root = db.database(0)
    observer, root.observer = root.observer, None
    try:
        yield
    finally:
        root.observer = observer


def _store_copy(db: Db, key: bytes, payload: bytes, at_ms: int) -> None:
    """Creates the copy `key` from its DUMP payload and its expiry `at_ms`, a Unix time.

    A key or hash field that had not expired on its own shard does not expire here, even if the shards' clocks differ.
    """
    value = rdb.load(payload, VALUE_BYTES_MAX, check=db.suspender.check, before_parsing=db.before_parsing)
    earliest_ms = db.now_ms - db.ahead_ms + 1
    expiries = {field: max(field_ms, earliest_ms) for field, field_ms in value.expiries.items()}
    expire_at_ms = NO_EXPIRY if at_ms == NO_EXPIRY else max(at_ms, earliest_ms) + db.ahead_ms
    store_value(db, key, value._replace(expiries=expiries), expire_at_ms)
