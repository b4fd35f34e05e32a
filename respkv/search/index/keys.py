"""Assigns document numbers to keys, and orders documents by key."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from pyroaring import BitMap

from respkv.keyspace.suspension import Check, in_chunks, sorted_in_chunks
from respkv.search.index.postings import Column, Postings

_NUMBER_BYTES: Final = 32  # the int object that all postings of one document share
_SORTED_DIRECTLY_MAX: Final = 2000


class Keys:
    """The keys of an index. The lowest free number is assigned first, which keeps bitmaps and columns dense."""

    def __init__(self) -> None:
        self.numbers = BitMap()
        self._free = BitMap()
        self._postings: Postings[bytes] = Postings(summarized=True)
        self._column: Column[bytes] = Column()
        self.by_number: list[bytes] = self._column.items

    @property
    def memory_bytes(self) -> int:
        return self._postings.memory_bytes + self._column.memory_bytes + self._postings.values * _NUMBER_BYTES

    def number_of(self, key: bytes) -> int | None:
        return self._postings.any_with(key)

    def add(self, key: bytes) -> int:
        if self._free:
            number = self._free.min()
            self._free.remove(number)
        else:
            number = len(self.by_number)
        self.numbers.add(number)
        self._column.replace(number, key)
        self._postings.add((key,), number)
        return number

    def remove(self, number: int) -> None:
        self._postings.remove((self.by_number[number],), number)
        self._column.replace(number, None)
        self.numbers.remove(number)
        self._free.add(number)

    def first(self, numbers: BitMap, count: int, check: Check) -> list[int]:
        """The `count` documents of `numbers` with the lowest keys, in order."""
        key_of = self.by_number.__getitem__
        if len(numbers) <= _SORTED_DIRECTLY_MAX:
            return sorted(numbers, key=key_of)[:count]
        found: list[int] = []
        for _, present in self._postings.leaves_with(numbers, check):
            found += sorted(present, key=key_of)
            if len(found) >= count:
                break
        return found[:count]

    def first_by(
        self, numbers: Iterable[int], value_of: Callable[[int], Any], count: int, check: Check, *, descending: bool
    ) -> list[int]:
        """The first `count` documents in the order of their values, ties by key, and then those whose value is None."""
        values: dict[int, Any] = {}
        missing = BitMap()
        last = None  # the value that a document must reach to be among the first
        for chunk in in_chunks(numbers, check):
            for number in chunk:
                value = value_of(number)
                if value is None:
                    missing.add(number)
                elif last is None or (value >= last if descending else value <= last):
                    values[number] = value
            if len(values) > 2 * count + _SORTED_DIRECTLY_MAX:
                kept = self._ordered(values, check, descending)[:count]
                values = {number: values[number] for number in kept}
                last = values[kept[-1]]
        found = self._ordered(values, check, descending)[:count]
        return found + self.first(missing, count - len(found), check) if len(found) < count else found

    def _ordered(self, values: dict[int, Any], check: Check, descending: bool) -> list[int]:
        by_key = sorted_in_chunks(list(values), check, self.by_number.__getitem__)
        return sorted_in_chunks(by_key, check, values.__getitem__, descends=descending)

    def release(self) -> Iterator[None]:
        yield from self._column.release()
        yield from self._postings.release()
