"""Assigns small numbers to strings: document numbers to keys, and codes to terms."""

from __future__ import annotations

from collections.abc import Iterator
from operator import itemgetter
from typing import Final

from pyroaring import BitMap

from respkv.keyspace.suspension import Check
from respkv.search.arrays import chunks, np, to_array, to_bitmap
from respkv.search.index.column import Column
from respkv.search.index.patterns import may_be_within, signatures_of, within_distance
from respkv.search.index.postings import Postings

_NUMBER_BYTES: Final = 32 + 9  # the int object, and the slot in the column
_SIGNATURE_BYTES: Final = 5
_SORTED_DIRECTLY_MAX: Final = 2000
_COMPARED_TOGETHER: Final = 4096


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
        self._signatures = Column(np.uint32, 0)  # only fuzzy words need them, so the first one computes them
        self._signed = BitMap()

    @property
    def memory_bytes(self) -> int:
        own_bytes = self.postings.values * _NUMBER_BYTES + len(self._signed) * _SIGNATURE_BYTES
        return self.postings.memory_bytes + own_bytes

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
        self._signed.discard(number)
        self._free.add(number)
        return string

    def expand(self, text: bytes, kind: str, check: Check, distance: int) -> Iterator[bytes]:
        """The strings that an `Affix` with these attributes matches, in no particular order."""
        if kind == "fuzzy":
            return self._similar(text, distance, check)
        return map(itemgetter(0), self.postings.expand(text, kind, check))

    def _similar(self, text: bytes, distance: int, check: Check) -> Iterator[bytes]:
        strings, signatures = self.strings.items, self._signatures.reserve(self.end)
        for numbers in chunks(to_array(self.numbers - self._signed), check, _COMPARED_TOGETHER):
            signatures[numbers] = signatures_of(strings[numbers].tolist())
            self._signed |= to_bitmap(numbers)
        for numbers in chunks(to_array(self.numbers), check):
            for close in chunks(numbers[may_be_within(signatures[numbers], text, distance)], check, _COMPARED_TOGETHER):
                yield from within_distance(strings[close].tolist(), text, distance)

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
