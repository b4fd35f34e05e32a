"""Assigns small numbers to strings: document numbers to keys, and codes to terms."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from pyroaring import BitMap

from respkv.keyspace.suspension import Check
from respkv.search.arrays import np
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

    def add(self, string: bytes) -> int:
        if self._free:
            number = self._free.min()
            self._free.remove(number)
        else:
            number, self.end = self.end, self.end + 1
        self.numbers.add(number)
        self.strings.replace(number, string)
        self.postings.add((string,), number)
        return number

    def extend(self, strings: list[bytes], numbers: list[int]) -> None:
        """Adds new strings with ascending `numbers`, which begin at `end` or later."""
        added = BitMap(numbers)
        self._free |= BitMap(range(self.end, numbers[-1])) - added
        self.end = numbers[-1] + 1
        self.numbers |= added
        self.strings.set_each(np.array(numbers), strings)
        self.postings.add_each(strings, numbers)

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
