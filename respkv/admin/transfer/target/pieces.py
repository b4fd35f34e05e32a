"""Restores a key with one RESTORE or, for a large value, with a small RESTORE and further commands that add the rest.

One command for a whole large collection would block writes to its shard, and fails if it takes too long.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from typing import Any, Final

from respkv.admin.transfer.files import FileError
from respkv.commands.streams.stream_ids import format_id
from respkv.keyspace import rdb
from respkv.keyspace.values import HASH, JSON, LIST, SET, SORTED_SET, STREAM, STRING
from respkv.system.clock import SYSTEM_CLOCK

STRING_CODE: Final = 0  # the first byte of a string's DUMP payload
_LARGE_BYTES: Final = 256 << 10
_COPY_MS_MAX: Final = 3_600_000
_ARGUMENTS_MAX: Final = 1000
_VALUE_BYTES_MAX: Final = 1 << 62
ADDING: Final = {LIST: "RPUSH", SET: "SADD", HASH: "HSET", SORTED_SET: "ZADD"}

Command = Sequence[Any]


def is_large(payload: bytes) -> bool:
    """Whether `restoring` yields several commands for a DUMP payload."""
    return len(payload) >= _LARGE_BYTES and rdb.type_of(payload) != JSON  # a document is a single record


def string_in(name: bytes, payload: bytes) -> bytes | None:
    """Returns the value in the DUMP payload of the key `name`, or None if it is not a string."""
    return _load(name, payload).content if payload[0] == STRING_CODE else None


def _load(name: bytes, payload: bytes) -> rdb.Value:
    try:
        return rdb.load(payload, _VALUE_BYTES_MAX)
    except rdb.BadModuleValue as error:
        raise FileError(f"cannot import key {name!r}: {error}") from None
    except (rdb.BadFormat, rdb.BadChecksum):
        raise FileError(f"cannot read the value of key {name!r}: it is corrupt or of an unsupported type") from None


def restoring(name: bytes, expire_ms: int, payload: bytes, *, replaces: bool) -> Iterator[Command]:
    """Yields the commands that restore a DUMP `payload` as the key `name`.

    `expire_ms` is a Unix time, or 0 for no expiry. With `replaces`, an existing key is overwritten.
    """
    options = ("REPLACE",) if replaces else ()
    if not is_large(payload):
        if len(payload) >= _LARGE_BYTES:  # the target would decode a binary document much more slowly than text
            payload = rdb.dump(JSON, _load(name, payload).content)
        yield "RESTORE", name, expire_ms, payload, "ABSTTL", *options
        return
    first, rest = _split_value(name, _load(name, payload))
    # A collection must not expire while it is incomplete, nor stay for ever if the copy is interrupted.
    # A string is written by one SET, and has no expiry between that and PEXPIREAT.
    provisional_ms = expire_ms and max(expire_ms, SYSTEM_CLOCK.unix_ms() + _COPY_MS_MAX)
    yield "RESTORE", name, provisional_ms, first, "ABSTTL", *options
    yield from rest
    if expire_ms:
        yield "PEXPIREAT", name, expire_ms


def _split_value(name: bytes, value: rdb.Value) -> tuple[bytes, Iterator[Command]]:
    """Returns a DUMP payload with the start of the value, and the commands that add the rest."""
    kind, content = value.type, value.content
    if kind == STRING:
        return rdb.dump(STRING, b""), iter([("SET", name, content)])  # a plain SET is replicated in chunks
    if kind == STREAM:
        (last_id, *numbers), entries, rows = content
        head = [entries[0][0] if entries else last_id, *numbers]
        return rdb.dump(STREAM, [head, entries[:1], rows]), _rest_of_stream(name, content)
    items = list(content.items()) if isinstance(content, dict) else content
    rows = [(score, member) for member, score in items] if kind == SORTED_SET else items
    if kind in (LIST, SET):
        rows = [(item,) for item in items]
    rest = chain(in_batches((ADDING[kind], name), rows[1:]), expiring_fields(name, value.expiries))
    return rdb.dump(kind, items[:1]), rest


def in_batches(head: Command, rows: Iterable[Sequence[Any]]) -> Iterator[Command]:
    """Yields commands of a bounded size that consist of `head` and some of the `rows`. A row ends with bytes."""
    words: list[Any] = []
    size = 0
    for row in rows:
        words += row
        size += len(row[-1])
        if len(words) >= _ARGUMENTS_MAX or size >= _LARGE_BYTES:
            yield *head, *words
            words, size = [], 0
    if words:
        yield *head, *words


def expiring_fields(name: bytes, expiries: dict[bytes, int]) -> Iterator[Command]:
    return (("HPEXPIREAT", name, at_ms, "FIELDS", 1, field) for field, at_ms in expiries.items())


def _rest_of_stream(name: bytes, content: Any) -> Iterator[Command]:
    (last_id, _, added, _), entries, _ = content
    for entry_id, fields in entries[1:]:
        yield "XADD", name, format_id(entry_id), *fields
    yield "XSETID", name, format_id(last_id), "ENTRIESADDED", added
