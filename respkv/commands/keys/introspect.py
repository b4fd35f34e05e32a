"""OBJECT and MEMORY USAGE.

OBJECT ENCODING reports the encoding that Redis would choose, not how respkv stores the value. respkv shares no values
between keys, but OBJECT REFCOUNT reports Redis's reference count for small integers because clients expect it. An
idle time may be too short, but never too long.
"""

from __future__ import annotations

from functools import partial

from respkv.commands.core.args import integer
from respkv.commands.core.context import Context
from respkv.commands.core.table import command, run_subcommand
from respkv.keyspace.db import Db
from respkv.keyspace.usage import Frequency
from respkv.replies import errors
from respkv.replies.reply import Reply, RespError

_EMBEDDED_BYTES_MAX = 44
_SHARED_INTEGERS = 10_000  # Redis shares the integers 0 to 9999, with the reference count below
_SHARED_COUNT = 2_147_483_647
_SAMPLES = 5
_NOT_LFU = (
    "An LFU maxmemory policy is not selected, access frequency not tracked. Please note that when switching between "
    "policies at runtime LRU and LFU data will take some time to adjust."
)

_LFU = (
    "An LFU maxmemory policy is selected, idle time not tracked. Please note that when switching between policies at "
    "runtime LRU and LFU data will take some time to adjust."
)


def encoding(db: Db, key: bytes) -> str | None:
    """Returns the encoding that Redis would use for the value at `key`, or None if the key does not exist."""
    collection = db.any_collection(key)
    if collection is not None:
        return db.encodings.of(collection)
    if (db.string_length(key) or 0) > _EMBEDDED_BYTES_MAX:  # so a large value is not loaded
        return "raw"
    value = db.string(key)
    return None if value is None else string_encoding(db, key, value)


def string_encoding(db: Db, key: bytes, value: bytes) -> str:
    """Returns the encoding that Redis would use for `value`, the string at `key`."""
    if db.is_raw(key):
        return "raw"
    try:
        integer(value)
    except RespError:
        return "embstr" if len(value) <= _EMBEDDED_BYTES_MAX else "raw"
    return "int"


command(
    "OBJECT",
    arity=-2,
    group="generic",
    group_category=False,
    since="2.2.3",
    complexity="Varies by subcommand",
    summary="Inspect how a value is stored",
)(run_subcommand)


_object_read = partial(
    command,
    flags="readonly",
    keys=(2, 2, 1),
    access="RO",
    group="generic",
    since="2.2.3",
    tips="nondeterministic_output",
    syntax="key",
)


@_object_read("OBJECT|ENCODING", arity=3, summary="Return the encoding that Redis would use for a value")
def object_encoding(db: Db, args: list[bytes], ctx: Context) -> Reply:
    found = encoding(db, args[2])
    return None if found is None else found.encode()


@_object_read(
    "OBJECT|FREQ", arity=3, since="4.0.0", summary="Return how often a key is accessed, on a logarithmic scale"
)
def object_freq(db: Db, args: list[bytes], ctx: Context) -> Reply:
    if not db.exists(args[2]):
        return None
    if (count := db.frequency(args[2])) is not None:
        return count
    raise errors.generic(_NOT_LFU)


@_object_read("OBJECT|IDLETIME", arity=3, summary="Return the number of seconds since a key was last used")
def object_idletime(db: Db, args: list[bytes], ctx: Context) -> Reply:
    if not db.exists(args[2]):
        return None
    if isinstance(db.usage, Frequency):
        raise errors.generic(_LFU)
    db.record_all_uses(ctx.track_usage)
    return db.idle_ms(args[2]) // 1000


@_object_read("OBJECT|REFCOUNT", arity=3, summary="Return the reference count that Redis would report for a value")
def object_refcount(db: Db, args: list[bytes], ctx: Context) -> Reply:
    if not db.exists(args[2]):
        return None
    if encoding(db, args[2]) != "int":
        return 1
    return _SHARED_COUNT if 0 <= int(db.string(args[2]) or 0) < _SHARED_INTEGERS else 1


command(
    "MEMORY",
    arity=-2,
    group="server",
    since="4.0.0",
    complexity="Varies by subcommand",
    summary="Inspect memory usage",
)(run_subcommand)


@command(
    "MEMORY|USAGE",
    arity=-3,
    flags="readonly",
    keys=(2, 2, 1),
    access="RO",
    group="server",
    since="4.0.0",
    summary="Estimate the size of a key and its value in bytes",
    complexity="O(N) for N samples",
    syntax="key [SAMPLES count:integer]",
)
def memory_usage(db: Db, args: list[bytes], ctx: Context) -> Reply:
    words, samples = iter(args[3:]), _SAMPLES
    for word in words:
        count = next(words, None)
        if word.upper() != b"SAMPLES" or count is None:
            raise errors.syntax()
        samples = integer(count)
        if samples < 0:
            raise errors.syntax()
    return db.memory_usage(args[2], samples) or None
