"""Predicts which bytes of a large string a command reads, so that a prefetch need not fetch all of it."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Final

from respkv.keyspace.prefetch import Lookup
from respkv.keyspace.values import STRING
from respkv.storage.engine import BASE, Measure, Reader
from respkv.storage.overlay import WHOLE_BYTES_MAX

PARTIAL_COMMANDS: Final = frozenset(
    ("append", "bitcount", "bitfield", "bitfield_ro", "bitpos", "getbit", "getrange", "setbit", "setrange", "strlen",
     "substr", "type")
)  # fmt: skip


class _NeedsWholeValue(Exception):
    """The engine has yet to verify the value, which is too slow for a lookup."""


def _refuse(_key: bytes) -> None:
    raise _NeedsWholeValue


def part_lookups(engine: Reader, key: bytes, name: str, args: list[bytes]) -> list[Lookup]:
    """The lookups for the command `name`, which is one of `PARTIAL_COMMANDS`."""
    try:
        found = engine.find(key, _refuse)
    except _NeedsWholeValue:
        found = None
    if not isinstance(found, Measure) or found.value_bytes <= WHOLE_BYTES_MAX:
        engine.fetch(key)
        return []
    return [partial(_byte, engine, key, at) for at in _offsets(name, args)] if found.type == STRING else []


def _byte(engine: Reader, key: bytes, offset: int) -> None:
    if isinstance(engine.find(key, _refuse), Measure) and 0 <= offset < engine.string_layout(key).base_bytes:
        engine.read_parts(key, {BASE: (offset, offset + 1)})


def _offsets(name: str, args: list[bytes]) -> Iterator[int]:
    """Yields the first byte of each range that a command reads."""
    if name in ("getbit", "setbit"):
        yield int(args[2]) >> 3
    elif name in ("getrange", "substr"):
        yield int(args[2])
    elif name in ("bitfield", "bitfield_ro"):
        for word, encoding, offset in zip(args[2:], args[3:], args[4:], strict=False):
            if word.upper() in (b"GET", b"SET", b"INCRBY"):
                yield (int(offset[1:]) * int(encoding[1:]) if offset.startswith(b"#") else int(offset)) >> 3
