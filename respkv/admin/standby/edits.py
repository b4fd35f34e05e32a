"""Finds the edits of large values. A result of None means that the value must be written whole instead.

Every page on the path to a changed item is written, so comparing the written pages finds all changes of a collection.
Scattered writes would make that slow for hashes, sets and sorted sets, so the mirror reads theirs from the deltas.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Container, Iterable, Iterator
from itertools import takewhile
from operator import eq
from typing import Any, Final, NamedTuple, cast

import msgspec

from respkv.admin.transfer.splitting import ADDING, Command, expiring_fields, in_batches
from respkv.keyspace.collections.applied import Applied
from respkv.keyspace.collections.document_pages import APPEND, PUT, REMOVE
from respkv.keyspace.collections.lists import ListValue
from respkv.keyspace.collections.shifting import shifted_ms
from respkv.keyspace.collections.tree import Root, TreeNode
from respkv.keyspace.collections.values import Collection, Mapping
from respkv.keyspace.hyperloglog import DENSE_BYTES, HEADER_BYTES
from respkv.keyspace.system import page_key
from respkv.keyspace.values import HASH, SET, SORTED_SET
from respkv.storage import delta

STRING_BYTES_MAX: Final = 8 << 20
"""A longer string is appended in parts, because a transaction has a size limit."""

_REMOVING: Final = {HASH: "HDEL", SET: "SREM", SORTED_SET: "ZREM"}
_SIMPLE_PATH: Final = re.compile(rb"[^\\]{1,1024}")  # servers differ in the escapes that a path may have
_INSERTED_MAX: Final = 1000  # items of one JSON.ARRINSERT
_decode_raw: Final = msgspec.json.Decoder(list[msgspec.Raw]).decode


class Side(NamedTuple):
    """A collection before or after an update.

    Attributes:
        compared: the keys of the pages to compare; None stands for all.
        ahead_ms: how far its expiries are ahead of Unix time.
    """

    reader: Applied
    value: Collection
    compared: Container[bytes] | None
    ahead_ms: int = 0

    def parts(self, order: int = 0) -> Iterator[Any]:
        """Yields the compared leaf pages of a tree in order, and the item count in place of each other subtree."""
        root = self.value.root
        return self._parts_of(root, order, root.tops[order]) if isinstance(root, Root) else iter([root])

    def _parts_of(self, root: Root, order: int, node: TreeNode) -> Iterator[Any]:
        for at, number in enumerate(node.numbers):
            if self.compared is not None and page_key(root.collection_id, number) not in self.compared:
                yield node.counts[at]
            elif isinstance(child := self.reader.pages.child(root, order, node, at), TreeNode):
                yield from self._parts_of(root, order, child)
            else:
                yield child

    def pages(self, order: int = 0) -> Iterator[Any]:
        return (part for part in self.parts(order) if not isinstance(part, int))


def mapping_edit(name: bytes, before: Side | None, after: Side, logged: dict[bytes, Any]) -> Iterator[Command]:
    """Edits a hash, set or sorted set, or creates it if there is no `before`. `logged` is from `ShardUpdate.fields`."""
    (old, old_expiries), (new, expiries), kind = _fields(before), _fields(after), after.value.type
    changed = {field: value for field, value in new.items() if old.get(field) != value}
    # HSET removes an expiry, and restores a field that has expired at the standby before its renewal arrived.
    changed |= {field: new[field] for field, _ in expiries.items() ^ old_expiries.items() if field in new}
    removed = old.keys() - new.keys()
    for field, value in logged.items():
        if field in new:
            changed[field] = new[field]
        elif value is None:
            removed.add(field)
        elif field not in removed or Mapping.get(cast("Mapping", after.value), field) is not None:
            changed[field] = value  # it may have left a compared page, and come back on another
            removed.discard(field)
    rows: Iterable[Any] = changed.items()
    if kind != HASH:
        rows = zip(changed) if kind == SET else zip(changed.values(), changed, strict=True)
    yield from in_batches((ADDING[kind], name), rows)
    yield from in_batches((_REMOVING[kind], name), zip(removed))
    sent = {field: shifted_ms(at_ms, -after.ahead_ms) for field, at_ms in expiries.items() if field in changed}
    yield from expiring_fields(name, sent)


def _fields(side: Side | None) -> tuple[dict[bytes, Any], dict[bytes, int]]:
    values: dict[bytes, Any] = {}
    expiries: dict[bytes, int] = {}
    for page in side.pages() if side else ():
        values |= page.data
        expiries |= page.expiries or {}
    return values, expiries


def list_edit(name: bytes, before: Side, after: Side, _logged: dict[bytes, Any]) -> Iterator[Command]:
    """Edits the runs of written pages from the last to the first, so that the earlier positions stay valid."""
    assert isinstance(before.value, ListValue)
    for (start, old), (_, new) in reversed(list(zip(_runs(before), _runs(after), strict=True))):
        same = _count_same(old, new)
        at, old, new = start + same, old[same:], new[same:]
        same = _count_same(old[::-1], new[::-1])
        old, new = old[: len(old) - same], new[: len(new) - same]
        if not at:
            yield from [("LTRIM", name, len(old), -1)] if old else []
            yield from in_batches(("LPUSH", name), zip(reversed(new)))
        elif at + len(old) == len(before.value):
            yield from [("LTRIM", name, 0, at - 1)] if old else []
            yield from in_batches(("RPUSH", name), zip(new))
        elif old:
            yield from _splice(name, at, old, new)
        elif new:  # an insertion needs an item to replace
            previous = before.value.slice(at - 1, at)
            yield from _splice(name, at - 1, previous, previous + new)


def _runs(side: Side) -> list[tuple[int, list[bytes]]]:
    """Returns the position and the items of the written pages before, between and after the other subtrees."""
    runs: list[tuple[int, list[bytes]]] = [(0, [])]
    for part in side.parts():
        start, items = runs[-1]
        if isinstance(part, int):
            runs.append((start + len(items) + part, []))
        else:
            items.extend(part.data)
    return runs


def _count_same(one: list[bytes], other: list[bytes]) -> int:
    return sum(takewhile(bool, map(eq, one, other)))


def _splice(name: bytes, at: int, old: list[bytes], new: list[bytes]) -> Iterator[Command]:
    """Replaces items inside a list. LREM and LINSERT find an item by value, so a unique placeholder marks the place."""
    placeholder = os.urandom(16)
    if len(old) > len(new):
        yield from (("LSET", name, at + offset, placeholder) for offset in range(len(new), len(old)))
        yield "LREM", name, len(old) - len(new), placeholder
    elif len(old) < len(new):
        yield "LSET", name, at + len(old) - 1, placeholder
        yield from (("LINSERT", name, "BEFORE", placeholder, item) for item in new[len(old) - 1 : -1])
        yield "LSET", name, at + len(new) - 1, new[-1]
    for offset, (was, item) in enumerate(zip(old, new, strict=False)):
        if was != item:
            yield "LSET", name, at + offset, item


def string_edit(
    name: bytes, before: list[bytes], after: list[bytes], read: Callable[[], bytes]
) -> list[Command] | None:
    """`before` and `after` are deltas of the same base. A joined delta repeats earlier changes, which is harmless."""
    length, pieces = delta.combine(0, after[len(before) :] if after[: len(before)] == before else after)
    if sum(len(data) for _, data in pieces) > STRING_BYTES_MAX:
        return None
    if length == DENSE_BYTES:  # PFCOUNT at the standby caches its result in the header of a HyperLogLog
        pieces.append((0, read()[:HEADER_BYTES]))
    return [("SETRANGE", name, offset, data) for offset, data in pieces]  # growth always writes the last byte


def document_edit(
    name: bytes, before: list[bytes], after: list[bytes], _read: Callable[[], bytes]
) -> list[Command] | None:
    """`before` and `after` are deltas of the same image. Joined or not, they list all operations since that image."""
    commands: list[Command] = []
    for line in b"".join(after)[sum(map(len, before)) :].splitlines():
        _, code, location, *arguments = map(bytes, _decode_raw(line))
        path = b"$" + b"".join(b"[%b]" % bytes(step) for step in _decode_raw(location))
        if not _SIMPLE_PATH.fullmatch(path):
            return None
        if int(code) in (PUT, APPEND):
            commands.append(("JSON.SET" if int(code) == PUT else "JSON.STRAPPEND", name, path, *arguments))
        elif int(code) == REMOVE:
            commands.append(("JSON.DEL", name, path))
        else:
            start, removed, items = int(arguments[0]), int(arguments[1]), _decode_raw(arguments[2])
            if len(items) > _INSERTED_MAX:
                return None
            if items:
                commands.append(("JSON.ARRINSERT", name, path, start + removed, *map(bytes, items)))
            if removed:
                commands.append(("JSON.DEL", name, b"%b[%d:%d]" % (path, start, start + removed)))
    return commands
