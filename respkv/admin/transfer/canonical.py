"""The *canonical form* of a decoded value omits what may differ between two servers that hold the same data."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import msgspec

from respkv.keyspace import hyperloglog
from respkv.keyspace.collections.streams import GROUP, PENDING, Pending


def canonical_document(text: bytes) -> bytes:
    return msgspec.json.encode(msgspec.json.Decoder(float_hook=_number).decode(text), order="sorted")


def _number(text: str) -> float:
    number = float(text)
    return int(number) if number.is_integer() else number


def canonical_string(value: bytes) -> Any:
    """Returns a string's canonical form: itself, or the registers of a HyperLogLog.

    The encoding and the cached count of a HyperLogLog depend on the server.
    """
    is_sparse = value.startswith(b"HYLL\1") and len(value) > hyperloglog.HEADER_BYTES
    if is_sparse or (value.startswith(b"HYLL\0") and len(value) == hyperloglog.DENSE_BYTES):
        with suppress(hyperloglog.Corrupted):
            return [hyperloglog.registers_of(value)]
    return value


def canonical_stream(content: Any) -> Any:
    """Returns a stream's canonical form: last ID, entries, groups' last delivered IDs, owners of pending entries."""
    (last_id, *_), entries, rows = content
    groups = {row[0]: (key[1:], row[1]) for key, row in rows if key[:1] == GROUP}  # numbered in any order
    pending = {
        (groups[int.from_bytes(key[1:5], "big")], key[5:]): Pending(key[5:], *row).owner
        for key, row in rows
        if key[:1] == PENDING
    }
    return last_id, entries, set(groups.values()), pending
