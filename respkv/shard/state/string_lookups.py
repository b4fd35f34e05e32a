"""Looks up the parts of a large string that a command reads, so that a prefetch need not fetch all of it."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

from respkv.commands.core.reads import StringParts
from respkv.keyspace.prefetch import Lookup
from respkv.keyspace.values import STRING
from respkv.storage.engine import BASE, Measure, Reader
from respkv.storage.overlay import WHOLE_BYTES_MAX


class _NeedsWholeValue(Exception):
    """The engine has yet to verify the value, which is too slow for a lookup."""


def _refuse(_key: bytes) -> None:
    raise _NeedsWholeValue


def part_lookups(engine: Reader, key: bytes, reads: StringParts, args: list[bytes]) -> list[Lookup]:
    """The lookups for the command `args`, which declares `reads`."""
    try:
        found = engine.find(key, _refuse)
    except _NeedsWholeValue:
        found = None
    if not isinstance(found, Measure) or found.value_bytes <= WHOLE_BYTES_MAX:
        engine.fetch(key)
        return []
    return [partial(_byte, engine, key, at) for at in reads.offsets(args)] if found.type == STRING else []


def _byte(engine: Reader, key: bytes, offset: int) -> None:
    with suppress(_NeedsWholeValue):  # the key has changed since `part_lookups`
        if isinstance(engine.find(key, _refuse), Measure) and 0 <= offset < engine.string_layout(key).base_bytes:
            engine.read_parts(key, {BASE: (offset, offset + 1)})
