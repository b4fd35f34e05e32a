"""The key layout of a shard: how client keys and internal records map to stored keys and to the engine's buckets.

The keys of database 0 are stored unchanged, with one bucket per slot. Every other stored key either starts with
`RESERVED` or is longer than `KEY_BYTES_MAX`. Clients may not use such keys.

| buckets                 | stored key                                  | contents                         |
| ----------------------- | ------------------------------------------- | -------------------------------- |
| 0 to 16383              | the client's key                            | database 0, one slot per bucket  |
| 16384                   | a name, padded beyond `KEY_BYTES_MAX`       | system records                   |
| 16385                   | `RESERVED`, 16, collection id, page number  | pages of large collections       |
| 16384                   | `RESERVED`, 17, SHA-1                       | script sources                   |
| 16384                   | `RESERVED`, 17, "LOADED", SHA-1             | marks of SCRIPT LOAD             |
| 16386                   | `RESERVED`, 18, the stored key of a hash    | field-expiry timers              |
| 16384                   | `RESERVED`, 19, library name                | function libraries               |
| 16384                   | `RESERVED`, 20                              | a prepared cross-shard write     |
| 16384                   | `RESERVED`, 20, a shard's number            | cross-shard commit decisions     |
| 16384                   | `RESERVED`, 21                              | the slot record (migrations)     |
| 16384                   | `RESERVED`, 22, index name                  | search index definitions         |
| 16384                   | `RESERVED`, 23, alias                       | search index aliases             |
| 1024 per other database | `RESERVED`, database number, client's key   | 16 slots per bucket              |

Buckets 16384 to 16386 are hidden buckets. A timer has no value, only an expiry at or before the earliest field expiry
of its hash.

A system record survives FLUSHALL and is updated by compare-and-set on its version:

| bytes | field   | encoding                   |
| ----- | ------- | -------------------------- |
| 8     | version | u64, little endian, from 1 |
| rest  | content |                            |
"""

from __future__ import annotations

from binascii import crc_hqx
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple, TypedDict

from respkv.keyspace.hash_slot import OPEN, SLOTS, slot_of
from respkv.keyspace.values import KEY_BYTES_MAX
from respkv.replies import errors

TYPE: Final = 254
RECORDS_BUCKET: Final = SLOTS
PAGES_BUCKET: Final = SLOTS + 1
TIMERS_BUCKET: Final = SLOTS + 2
HIDDEN: Final = range(RECORDS_BUCKET, TIMERS_BUCKET + 1)
DATABASES_MAX: Final = 16
_SLOTS_SHIFT: Final = 4
_OTHER_BUCKETS: Final = SLOTS >> _SLOTS_SHIFT  # per database other than 0
BUCKETS: Final = HIDDEN.stop + (DATABASES_MAX - 1) * _OTHER_BUCKETS
RESERVED: Final = b"\0{\xf1respkv"
"""The prefix of internal keys. It contains `{`, so only keys that may have a hash tag need to be checked for it."""
UNRESERVED: Final = b"\1"
"""A key that sorts at or above this value cannot start with `RESERVED`. Most keys pass this cheap test."""
_NAME_AT: Final = len(RESERVED) + 1
_PAGES: Final = RESERVED + b"\x10"
_SCRIPTS: Final = RESERVED + b"\x11"
_TIMERS: Final = RESERVED + b"\x12"
_LIBRARIES: Final = RESERVED + b"\x13"
INTENT_KEY: Final = RESERVED + b"\x14"
SLOT_RECORD_KEY: Final = RESERVED + b"\x15"
_INDEXES: Final = RESERVED + b"\x16"
_ALIASES: Final = RESERVED + b"\x17"
FLUSHDB_MARK: Final = b"flushdb"
"""A FLUSHDB of a shard's last keys clears the whole shard. A second clear with this client key then names the database,
so that a backup can tell it from a FLUSHALL."""
COLLECTION_ID_BYTES: Final = 8
_FIRST: Final = bytes(4)
_VERSION_BYTES: Final = 8

USERS: Final = b"users"
CLUSTER_MAP: Final = b"cluster-map"


class SystemRecord(NamedTuple):
    version: int
    content: bytes


NONE: Final = SystemRecord(0, b"")
"""Stands for a system record that was never written."""


def system_key(name: bytes) -> bytes:
    return name.ljust(KEY_BYTES_MAX + 1, b"\0")


def name_of(key: bytes) -> bytes:
    """The name of the system record stored under `key`; the inverse of `system_key`."""
    return key.rstrip(b"\0")


def check_keys(keys: Iterable[bytes]) -> None:
    """Raises RespError if one of `keys` is too long or reserved. This applies to every user."""
    for key in keys:
        if len(key) > KEY_BYTES_MAX:
            raise errors.key_too_long(KEY_BYTES_MAX)
        if key < UNRESERVED and key.startswith(RESERVED):
            raise errors.reserved_key(RESERVED)


def are_valid(keys: Sequence[bytes]) -> bool:
    """Whether there are `keys`, and all certainly pass `check_keys`. It takes no Python step per key."""
    return bool(keys) and min(keys) >= UNRESERVED and max(map(len, keys)) <= KEY_BYTES_MAX


def page_key(collection_id: bytes, number: int) -> bytes:
    """The stored key of page `number` of a large collection."""
    return b"%b%b%b" % (_PAGES, collection_id, number.to_bytes(4, "big"))


def parse_page_key(key: bytes) -> tuple[bytes, int]:
    """The collection id and page number in a stored key; the inverse of `page_key`."""
    end = len(_PAGES) + COLLECTION_ID_BYTES
    return key[len(_PAGES) : end], int.from_bytes(key[end:], "big")


def is_name(key: bytes) -> bool:
    """Whether `key`, the stored key of a page, is that of page 0, whose value is the key of its collection."""
    return key.endswith(_FIRST)


def script_key(sha: bytes) -> bytes:
    return _SCRIPTS + sha


def load_mark_key(sha: bytes) -> bytes:
    """The key of an empty record which says that a client has sent the script with SCRIPT LOAD.

    It has the prefix of scripts, so it is flushed and migrated with them. No SHA-1 names it, as those are lower case.
    """
    return _SCRIPTS + b"LOADED" + sha


def library_key(name: bytes) -> bytes:
    return _LIBRARIES + name


def index_key(name: bytes) -> bytes:
    return _INDEXES + name


def alias_key(alias: bytes) -> bytes:
    return _ALIASES + alias


def decision_key(shard: int) -> bytes:
    """The stored key under which shard 0 records the last cross-shard commit in which `shard` took part."""
    return INTENT_KEY + b"%d" % shard


def timer_key(key: bytes) -> bytes:
    """The stored key of the timer of the hash whose stored key is `key`."""
    return _TIMERS + key


def timed_key(key: bytes) -> bytes | None:
    """The stored key of the hash to which the timer `key` belongs; None if `key` is not a timer."""
    return key[len(_TIMERS) :] if key.startswith(_TIMERS) else None


def prefix_of(database: int) -> bytes:
    """The prefix of the stored keys of a database."""
    return RESERVED + bytes((database,)) if database else b""


def client_key(key: bytes) -> tuple[int, bytes]:
    """Splits a stored key into its database number and the client's key. The number is -1 for an internal key."""
    if not key.startswith(RESERVED):
        return (0, key) if len(key) <= KEY_BYTES_MAX else (-1, key)
    database = int.from_bytes(key[len(RESERVED) : _NAME_AT])
    return (database, key[_NAME_AT:]) if 0 < database < DATABASES_MAX else (-1, key)


def buckets_of(database: int) -> range:
    """The buckets of a database, in the order of their slots."""
    if not database:
        return range(SLOTS)
    first = HIDDEN.stop + (database - 1) * _OTHER_BUCKETS
    return range(first, first + _OTHER_BUCKETS)


_FIRST_BUCKETS: Final = {prefix_of(database): buckets_of(database).start for database in range(1, DATABASES_MAX)}
_HIDDEN_BUCKETS: Final = {_PAGES: PAGES_BUCKET, _SCRIPTS: RECORDS_BUCKET, _TIMERS: TIMERS_BUCKET,
                         _LIBRARIES: RECORDS_BUCKET, INTENT_KEY: RECORDS_BUCKET, SLOT_RECORD_KEY: RECORDS_BUCKET,
                         _INDEXES: RECORDS_BUCKET, _ALIASES: RECORDS_BUCKET}  # fmt: skip


def bucket_of(key: bytes) -> int:
    """The bucket of a stored key. The hash slot computation is inlined, because this is called for every key when a
    shard is opened."""
    if OPEN in key:
        if not key.startswith(RESERVED):
            return slot_of(key)
        prefix = key[:_NAME_AT]
        first = _FIRST_BUCKETS.get(prefix)
        if first is None:
            return _HIDDEN_BUCKETS.get(prefix, PAGES_BUCKET)
        return first + (slot_of(key[_NAME_AT:]) >> _SLOTS_SHIFT)
    if len(key) > KEY_BYTES_MAX:
        return RECORDS_BUCKET
    return crc_hqx(key, 0) & 16383


class Layout(TypedDict):
    buckets: int
    bucket_of: Callable[[bytes], int]
    hidden: range
    groups: Sequence[range]


LAYOUT: Final[Layout] = {
    "buckets": BUCKETS,
    "bucket_of": bucket_of,
    "hidden": HIDDEN,
    "groups": [buckets_of(database) for database in range(DATABASES_MAX)],
}
"""The arguments with which a shard's storage engine is opened."""


def pack(record: SystemRecord) -> bytes:
    return record.version.to_bytes(_VERSION_BYTES, "little") + record.content


def unpack(value: bytes) -> SystemRecord:
    return SystemRecord(int.from_bytes(value[:_VERSION_BYTES], "little"), value[_VERSION_BYTES:])
