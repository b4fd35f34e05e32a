"""Finds the edit of a Bloom filter (`respkv.keyspace.bloom`).

The log has the bits that were set, but not the items. BF.LOADCHUNK writes bits, but only an add raises an item count or
appends a layer. So for each new item, the edit adds a *placeholder item*, which the filter lacks, and clears one of its
bits again, so that the next add counts too. Then it writes the bytes that differ.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import zip_longest
from typing import Any, Final, cast

from respkv.admin.standby.edits import Side
from respkv.admin.transfer.bloom_filters import load_chunk
from respkv.admin.transfer.splitting import Command
from respkv.keyspace.bloom import Header, hashes_of
from respkv.keyspace.collections.bloom_filters import BloomValue
from respkv.keyspace.collections.bloom_pages import BITS_PAGE_BYTES, FilterRoot
from respkv.keyspace.system import parse_page_key

_COMMAND_BYTES: Final = 64  # about the size of a command of an edit
_PLACEHOLDERS: Final = [b"%d" % n for n in range(100)]
_DIFFERENT: Final = re.compile(rb"[^\0]+(?:\0{1,%d}[^\0]+)*" % _COMMAND_BYTES)


def filter_edit(name: bytes, before: Side, after: Side, logged: dict[bytes, Any]) -> list[Command] | None:
    """`logged` is from `ShardUpdate.fields`. The result is a list, so that nothing is sent if a page is lost."""
    old, new = cast("BloomValue", before.value), cast("BloomValue", after.value)
    command_count = (new.header.items - old.header.items) * (new.header.layers[-1].hash_count + 2)
    if not isinstance(new.root, FilterRoot) or command_count * _COMMAND_BYTES > new.header.bitmap_bytes:
        return None
    placeholder = next((item for item in _PLACEHOLDERS if item not in old and item not in new), None)
    if placeholder is None:
        return None
    commands = list(_counting(name, old.header, new, placeholder))
    for page_key, bits in logged.items():
        start = (parse_page_key(page_key)[1] - 1) * BITS_PAGE_BYTES
        spans = [(bit // 8, bit // 8 + 1) for bit in bits]
        if after.compared is None or page_key in after.compared:
            difference = (_page_at(old, start) ^ _page_at(new, start)).to_bytes(BITS_PAGE_BYTES, "little")
            spans += (run.span() for run in _DIFFERENT.finditer(difference))
        for first, end in spans:
            commands += _copying(name, new, start + first, start + end)
    return commands


def _page_at(value: BloomValue, start: int) -> int:
    """The page at offset `start` of the bitmap, as a number; 0 beyond its end."""
    return int.from_bytes(value.read(start, min(start + BITS_PAGE_BYTES, value.header.bitmap_bytes)), "little")


def _counting(name: bytes, earlier: Header, new: BloomValue, placeholder: bytes) -> Iterator[Command]:
    """Yields the commands that turn the header `earlier` into that of `new`."""
    for layer, earlier_items in zip_longest(new.header.layers, [each.items for each in earlier.layers]):
        if added := layer.items - (earlier_items or 0):
            positions = list(layer.positions(hashes_of(placeholder)))
            offset = next(position // 8 for position in positions if not new.is_set(position))
            yield from [("BF.ADD", name, placeholder), *_copying(name, new, offset, offset + 1)] * added
            for position in positions:
                yield from _copying(name, new, position // 8, position // 8 + 1)


def _copying(name: bytes, value: BloomValue, start: int, stop: int) -> Iterator[Command]:
    for layer in value.header.layers:
        if (first := max(start, layer.start)) < (end := min(stop, layer.stop)):
            yield load_chunk(name, first, value.read(first, end))
