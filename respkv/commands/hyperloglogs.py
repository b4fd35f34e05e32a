"""The HyperLogLog commands. `respkv.keyspace.hyperloglog` implements the format and the estimator."""

from __future__ import annotations

import random
from functools import partial
from typing import Final

from respkv.commands.core.context import Context
from respkv.commands.core.table import KeySpec, command
from respkv.keyspace import hyperloglog
from respkv.keyspace.db import Db
from respkv.keyspace.events import STRING
from respkv.keyspace.hyperloglog import BYTES_MAX, DENSE_BYTES, EMPTY, HEADER_BYTES, Corrupted, Dense, Sparse
from respkv.keyspace.suspension import checked
from respkv.keyspace.values import ReadNeedsLog
from respkv.replies import errors
from respkv.replies.reply import OK, Reply, Simple

_PARTS_MAX: Final = 256  # updating more registers than this in place is slower than rewriting the value

_hyperloglog = partial(command, group="hyperloglog", since="2.8.9")


def _value(db: Db, key: bytes) -> bytes | None:
    """Returns the validated HyperLogLog at `key`, or None if the key does not exist. Raises RespError."""
    value = db.string_part(key, 0, BYTES_MAX + 1)
    if not (length := len(value)) and not db.exists(key):
        return None
    if length < HEADER_BYTES or value[:4] != b"HYLL" or value[4] > 1 or (value[4] == 0 and length != DENSE_BYTES):
        raise errors.not_hyperloglog()
    if length > BYTES_MAX:
        raise errors.corrupted_hyperloglog()
    return value


def _write(db: Db, key: bytes, value: bytes | None, found: Dense | Sparse) -> None:
    """Stores the updated HyperLogLog `found` at `key`. `value` is the old string, or None to force a full rewrite.

    If `value` has the dense encoding and few registers have changed, only their bytes are written.
    """
    was_dense = value is not None and hyperloglog.is_dense(value)
    if was_dense and len(found.changed) < _PARTS_MAX:
        for at in found.changed:
            db.write_part(key, at, bytes(found.data[at : at + 2]))
    else:
        db.set_string(key, bytes(found.data), db.expire_at_ms(key), raw=True)


@_hyperloglog(
    "PFADD",
    arity=-2,
    flags="write denyoom fast",
    keys=(1, 1, 1),
    access="RW insert",
    summary="Add elements to a HyperLogLog",
    complexity="O(1) per element",
    syntax="key [element...]",
)
def pfadd(db: Db, args: list[bytes], ctx: Context) -> Reply:
    key = args[1]
    value = _value(db, key)
    try:
        updates = hyperloglog.hash_elements(args[2:], db.suspender.check)
        found = hyperloglog.updated(value or EMPTY, updates, db.encodings.hyperloglog_bytes)
    except Corrupted:
        raise errors.corrupted_hyperloglog() from None
    if value is not None and not found.changed:
        return 0
    _write(db, key, value, found)
    db.notify(STRING, b"pfadd", key)
    return 1


@_hyperloglog(
    "PFCOUNT",
    arity=-2,
    flags="readonly",
    keys=(1, -1, 1),
    access="RW access",
    summary="Estimate the number of distinct elements in the union of HyperLogLogs",
    complexity="O(1) for one key, O(N) for N keys",
    syntax="key...",
    key_notes="RW because the computed estimate is cached in the value",
)
def pfcount(db: Db, args: list[bytes], ctx: Context) -> Reply:
    try:
        if len(args) == 2:
            return _count(db, args[1], value) if (value := _value(db, args[1])) else 0
        keys = checked(list(dict.fromkeys(args[1:])), db.suspender.check)
        values = [value for key in keys if (value := _value(db, key)) is not None]
        return hyperloglog.estimate(values) if values else 0
    except Corrupted:
        raise errors.corrupted_hyperloglog() from None


def _count(db: Db, key: bytes, value: bytes) -> int:
    """Returns the cardinality cached in `value`, the HyperLogLog at `key`, or computes and caches it.

    Raises Corrupted if the registers are invalid.

    Caching the cardinality is a write. If the command is being served as a read, outside the Raft log, this raises
    ReadNeedsLog instead, which makes the server execute the command again through the log.
    """
    count = hyperloglog.cached_estimate(value)
    if count is None:
        if db.batch is None:
            raise ReadNeedsLog
        count = hyperloglog.estimate([value])
        db.write_part(key, 8, count.to_bytes(8, "little"))
    return count


@_hyperloglog(
    "PFMERGE",
    arity=-2,
    flags="write denyoom",
    keys=(1, -1, 1),
    key_specs=(KeySpec(1, 0, 1, ("RW", "access", "insert")), KeySpec(2, -1, 1, ("RO", "access"))),
    summary="Merge HyperLogLogs into a destination key",
    complexity="O(N) for N keys",
    syntax="destkey:key sourcekey:key#1...",
)
def pfmerge(db: Db, args: list[bytes], ctx: Context) -> Reply:
    value, *others = [_value(db, key) for key in checked([args[1], *dict.fromkeys(args[2:])], db.suspender.check)]
    sources = [other for other in others if other is not None]
    try:
        found = hyperloglog.merged(value or EMPTY, sources, db.encodings.hyperloglog_bytes)
    except Corrupted:
        raise errors.corrupted_hyperloglog() from None
    _write(db, args[1], None, found)
    db.notify(STRING, b"pfadd", args[1])
    return OK


# --- debugging ---


@_hyperloglog(
    "PFDEBUG",
    arity=3,
    flags="write denyoom admin",
    keys=(2, 2, 1),
    access="RW access",
    summary="Inspect the representation of a HyperLogLog",
    complexity="N/A",
    doc_flags="syscmd",
    syntax="subcommand key",
)
def pfdebug(db: Db, args: list[bytes], ctx: Context) -> Reply:
    name, key = args[1].lower(), args[2]
    value = _value(db, key)
    if value is None:
        raise errors.generic("The specified key does not exist")
    is_dense = hyperloglog.is_dense(value)
    if name == b"encoding":
        return Simple(b"dense" if is_dense else b"sparse")
    if name == b"decode":
        if is_dense:
            raise errors.generic("HLL encoding is not sparse")
        return hyperloglog.text(value).encode()
    if name not in (b"getreg", b"todense"):
        raise errors.generic(f"Unknown PFDEBUG subcommand '{errors.quoted(args[1])}'")
    try:
        dense = hyperloglog.dense(value)
    except Corrupted:
        raise errors.corrupted_hyperloglog() from None
    if not is_dense:
        db.set_string(key, dense, db.expire_at_ms(key), raw=True)
    return list(hyperloglog.registers_of(dense)) if name == b"getreg" else int(not is_dense)


@_hyperloglog(
    "PFSELFTEST",
    kind="server",
    arity=1,
    flags="admin",
    summary="Test the HyperLogLog encodings and estimator",
    complexity="N/A",
    doc_flags="syscmd",
)
def pfselftest(call: object) -> Reply:
    """Tests the HyperLogLog encodings and estimator.

    It uses fewer elements than Redis's PFSELFTEST, because it blocks the event loop while it runs.
    """
    registers = bytes(random.choices(range(64), k=hyperloglog.REGISTERS))
    if hyperloglog.registers_of(hyperloglog.pack(EMPTY[:HEADER_BYTES], registers)) != registers:
        raise errors.generic("TESTFAILED registers changed when packed and unpacked")
    elements = [random.randbytes(8) for _ in range(1000)]
    for count in (1, 10, 100, 1000):
        updates = list(hyperloglog.hash_elements(elements[:count]))
        sparse, dense = (
            hyperloglog.estimate([bytes(hyperloglog.updated(value, updates, 3000).data)])
            for value in (EMPTY, hyperloglog.dense(EMPTY))
        )
        if sparse != dense:
            raise errors.generic("TESTFAILED dense/sparse disagree")
        if abs(dense - count) > 1 + count // 20:
            raise errors.generic(f"TESTFAILED Too big error. card:{count} abserr:{abs(dense - count)}")
    return OK
