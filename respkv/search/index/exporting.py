"""Writes an index as a series of parts, and reads it back.

A part holds some documents, as they were at one moment, or a piece of one field's vectors. It refers to nothing that a
later change could invalidate, so the index may change between parts. Postings are not exported: sorting the documents'
terms again is almost as fast as reading them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import groupby
from typing import Final

import msgspec
from pyroaring import BitMap

from respkv.keyspace.suspension import Check
from respkv.search.arrays import np, to_array, to_bitmap
from respkv.search.index.column import Column
from respkv.search.index.dictionary import Dictionary
from respkv.search.index.fields import FieldIndex, VectorIndex

PART_DOCUMENTS_MAX: Final = 1024
"""Exporting a part cannot be suspended, and takes a few microseconds per document."""
_PART_BYTES: Final = 1 << 20
_KIND_BYTES: Final = 2  # each part starts with 0 for documents, or the position of a vector field, counted from 1


class _Documents(msgspec.Struct, array_like=True):
    """`present` says which fields each document has. `missing`, `coerced` and `fields` have an item for each field."""

    numbers: list[int]
    keys: list[bytes]
    present: list[bytes]
    missing: list[list[int]]
    coerced: list[list[int]]
    fields: list[msgspec.Raw]


def export(keys: Dictionary, present: Column, fields: list[FieldIndex], check: Check) -> Iterator[bytes]:
    start, end, count = 0, keys.end, PART_DOCUMENTS_MAX
    while start < end:
        for each in fields:
            if each.is_overdue:  # exporting the field would do that work in one step
                each.post_waiting(check)
        numbers = to_array(keys.numbers & BitMap(range(start, start + count)))
        start += count
        if len(numbers):
            names = keys.strings.items[numbers].tolist()
            sizes = sum((field.export_bytes(numbers) for field in fields), np.array(list(map(len, names))))
            if (fitting := int(sizes.cumsum().searchsorted(_PART_BYTES)) + 1) < len(numbers):
                start, numbers = int(numbers[fitting]), numbers[:fitting]
            count = min(PART_DOCUMENTS_MAX, 2 * fitting + 100)
            listed = numbers.tolist()
            missing = [list(field.missing & BitMap(listed)) if field.missing else [] for field in fields]
            coerced = [list(field.coerced & BitMap(listed)) if field.coerced else [] for field in fields]
            exported = [msgspec.Raw(msgspec.msgpack.encode(field.export(numbers))) for field in fields]
            part = _Documents(listed, names[:fitting], present.items[numbers].tolist(), missing, coerced, exported)
            yield bytes(_KIND_BYTES) + msgspec.msgpack.encode(part)
        check()
    for kind, field in enumerate(fields, 1):
        if isinstance(field, VectorIndex):
            yield from (kind.to_bytes(_KIND_BYTES) + part for part in field.vectors.export(check))


def restore(
    parts: Iterable[bytes],
    keys: Dictionary,
    present: Column,
    fields: list[FieldIndex],
    remove: Callable[[bytes], object],
    check: Check,
) -> None:
    """`remove` removes a document from the index. Raises ValueError."""
    for kind, group in groupby(parts, lambda part: int.from_bytes(part[:_KIND_BYTES])):
        bodies = (part[_KIND_BYTES:] for part in group)
        try:
            if not kind:
                for body in bodies:
                    _restore_documents(
                        msgspec.msgpack.decode(body, type=_Documents), keys, present, fields, remove, check
                    )
            elif isinstance(field := fields[kind - 1], VectorIndex):
                # A document may have got its first vector after its part was exported, and would never lose it.
                field.vectors.restore(bodies, keys.numbers & _with_bit(present, kind), check)
            else:
                raise ValueError("a part has vectors for a field of another type")
        except (LookupError, msgspec.DecodeError) as error:
            raise ValueError(f"a part does not fit the index: {error}") from error


def _with_bit(present: Column, bit: int) -> BitMap:
    octets = present.items.view(np.uint8)[bit // 8 :: present.items.itemsize]
    return to_bitmap(np.flatnonzero(octets & 1 << bit % 8))


def _restore_documents(
    part: _Documents,
    keys: Dictionary,
    present: Column,
    fields: list[FieldIndex],
    remove: Callable[[bytes], object],
    check: Check,
) -> None:
    if part.numbers[0] < keys.end:
        raise ValueError("the parts are not in order")
    for number in keys.postings.get_each(part.keys):
        if number is not None:  # the key was deleted and written again during the export
            remove(keys.string_of(number))
            check()
    keys.extend(part.keys, part.numbers)
    present.set_each(np.array(part.numbers), part.present)
    check()
    for field, missing, coerced, data in zip(fields, part.missing, part.coerced, part.fields, strict=True):
        field.missing.update(missing)
        field.coerced.update(coerced)
        field.restore(np.array(part.numbers), data, check)
        check()
