"""Compare-and-set and compare-and-delete for strings, by value or by digest.

As in Redis 8.4, the digest is the 64-bit XXH3 in hexadecimal. It is not cryptographic: equal digests imply equal values
only in the absence of deliberate collisions.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from respkv.commands.core.context import Context
from respkv.commands.core.table import command
from respkv.keyspace.db import Db
from respkv.keyspace.events import GENERIC
from respkv.keyspace.values import STRING
from respkv.replies import errors
from respkv.replies.reply import Reply

CONDITIONS: Final = frozenset((b"IFEQ", b"IFNE", b"IFDEQ", b"IFDNE"))
SYNTAX: Final = "IFEQ ifeq-value@8.4.0 | IFNE ifne-value@8.4.0 | IFDEQ ifdeq-digest@8.4.0 | IFDNE ifdne-digest@8.4.0"
_DIGEST_BYTES: Final = 16


def digest_of(value: bytes) -> bytes:
    from xxhash import xxh3_64_hexdigest  # imported lazily to keep startup fast

    return xxh3_64_hexdigest(value).encode()


class Condition(NamedTuple):
    """A comparison of a string with an expected value or digest. `word` is IFEQ, IFNE, IFDEQ or IFDNE."""

    word: bytes
    expected: bytes

    def holds(self, value: bytes | None) -> bool:
        """Whether `value` satisfies the condition. A missing key (None) satisfies only IFNE and IFDNE.

        Raises RespError if the expected digest has the wrong length.
        """
        wants_equal = not self.word.endswith(b"NE")
        if value is None:
            return not wants_equal
        if self.word.startswith(b"IFD"):
            if len(self.expected) != _DIGEST_BYTES:
                raise errors.generic("must be exactly 16 hexadecimal characters")
            return (digest_of(value) == self.expected.lower()) == wants_equal
        return (value == self.expected) == wants_equal


@command(
    "DIGEST",
    arity=2,
    flags="readonly fast",
    keys=(1, 1, 1),
    access="RO access",
    group="string",
    since="8.4.0",
    summary="Return the digest of a string",
    complexity="O(N) for N bytes",
    syntax="key",
)
def digest(db: Db, args: list[bytes], ctx: Context) -> Reply:
    value = db.string(args[1])
    return None if value is None else digest_of(value)


@command(
    "DELEX",
    arity=-2,
    flags="write fast",
    keys=(1, 1, 1),
    access="RW delete variable_flags",
    group="string",
    since="8.4.0",
    summary="Delete a key, optionally only if its value or digest meets a condition",
    complexity="O(1), and O(N) for the digest of N bytes",
    syntax=f"key [condition: {SYNTAX}]",
)
def delex(db: Db, args: list[bytes], ctx: Context) -> Reply:
    key = args[1]
    if len(args) not in (2, 4):
        raise errors.arity("delex")
    if len(args) == 2:
        return _delete(db, key)
    condition = Condition(args[2].upper(), args[3])
    if not db.exists(key):
        return 0
    if db.type_of(key) != STRING:
        raise errors.generic("Key should be of string type if conditions are specified")
    if condition.word not in CONDITIONS:
        raise errors.generic("Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE")
    return _delete(db, key) if condition.holds(db.string(key)) else 0


@command(
    "DELIFEQ",
    arity=3,
    flags="write fast",
    keys=(1, 1, 1),
    access="RW delete",
    group="string",
    since="9.0.0",
    summary="Delete a string if it has this value, as `DELEX` with `IFEQ` does",
    syntax="key value",
)
def delifeq(db: Db, args: list[bytes], ctx: Context) -> Reply:
    """Implements Valkey's equivalent of DELEX with IFEQ."""
    return _delete(db, args[1]) if db.string(args[1]) == args[2] else 0


def _delete(db: Db, key: bytes) -> int:
    deleted = db.delete(key)
    if deleted:
        db.notify(GENERIC, b"del", key)
    return int(deleted)
