"""Assigns small numbers to strings: document numbers to keys, and codes to terms."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from pyroaring import BitMap

from respkv.keyspace.suspension import Check
from respkv.search.index.column import Column
from respkv.search.index.postings import Postings

_NUMBER_BYTES: Final = 32 + 9  # the int object, and the slot in the column
_SORTED_DIRECTLY_MAX: Final = 2000


class Dictionary:
    """A set of strings with their numbers. The lowest free one is assigned first, which keeps columns dense.

    Attributes:
        postings: the number of each string. Do not modify it, or `numbers`.
        end: exceeds every number that has been assigned.
    """

    def __init__(self, *, summarized: bool) -> None:
        self.numbers = BitMap()
        self.postings = Postings(summarized=summarized)
        self.strings = Column()
        self.end = 0
        self._free = BitMap()

    @property
    def memory_bytes(self) -> int:
        return self.postings.memory_bytes + self.postings.values * _NUMBER_BYTES

    def number_of(self, string: bytes) -> int | None:
        return self.postings.any_with(string)

    def string_of(self, number: int) -> bytes:
        string: bytes = self.strings.items[number]
        return string

    def add(self, string: bytes, number: int | None = None) -> int:
        """Adds a new string, with `number` if that is given. It must be free."""
        if number is None:
            number = self._free.min() if self._free else self.end
        if number < self.end:
            self._free.remove(number)
        else:
            if number > self.end:
                self._free.add_range(self.end, number)
            self.end = number + 1
        self.numbers.add(number)
        self.strings.replace(number, string)
        self.postings.add((string,), number)
        return number

    def remove(self, number: int) -> bytes:
        string: bytes = self.strings.replace(number, None)
        self.postings.remove((string,), number)
        self.numbers.remove(number)
        self._free.add(number)
        return string

    def first(self, numbers: BitMap, count: int, check: Check) -> list[int]:
        """The `count` of `numbers` with the lowest strings, in order. Requires summaries."""
        string_of = self.strings.items.item
        if len(numbers) <= _SORTED_DIRECTLY_MAX:
            return sorted(numbers, key=string_of)[:count]
        found: list[int] = []
        for _, present in self.postings.leaves_with(numbers, check):
            found += sorted(present, key=string_of)
            if len(found) >= count:
                break
        return found[:count]

    def release(self) -> Iterator[None]:
        yield from self.strings.release()
        yield from self.postings.release()
