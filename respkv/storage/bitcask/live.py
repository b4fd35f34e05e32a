"""What is in use, as the keydir knows it: found without reading the files.

The keydir is gone over in slices, between which the caller may do other things and commits may come. So what is found
may have been overwritten since; but nothing is missed: a record in a finished file never comes into use again.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Generator, Iterable, Iterator

from respkv.storage.bitcask.chain import CHAIN_MIN, links
from respkv.storage.bitcask.datafile import DataFile
from respkv.storage.bitcask.keydir import NUMBER_SHIFT
from respkv.storage.columns import OFFSET_SHIFT

SLICE_KEYS = 4000
_BUCKET_COST = 4  # an empty bucket takes a while, too; in keys
_PIECE_SHIFT = OFFSET_SHIFT + 18  # a piece of a file: few enough records to be sorted in one go


class Pieces:
    """Locations in one file, to be had in the order of their offsets."""

    def __init__(self) -> None:
        self._pieces: defaultdict[int, list[int]] = defaultdict(list)

    def add(self, location: int) -> None:
        self._pieces[location >> _PIECE_SHIFT].append(location)

    def in_order(self) -> Iterator[int]:
        """Each once; they are gone then."""
        for piece in sorted(self._pieces):
            yield from sorted(self._pieces.pop(piece))


def locations(buckets: list[dict[bytes, int]]) -> Iterator[list[int]]:
    """The locations of all records in use, a slice at a time."""
    places: list[int] = []
    cost = 0
    for number in range(len(buckets)):
        places += buckets[number].values()
        cost += _BUCKET_COST
        if len(places) + cost >= SLICE_KEYS:
            yield from _slices(places)
            places, cost = [], 0
    yield from _slices(places)


def _slices(places: list[int]) -> Iterator[list[int]]:
    """The locations that `places`, locations and chains, name."""
    if places and max(places) >= CHAIN_MIN:
        found: list[int] = []
        for place in places:
            found += links(place)
            if len(found) >= SLICE_KEYS:
                yield found
                found = []
        yield found
        return
    for start in range(0, max(1, len(places)), SLICE_KEYS):
        yield places[start : start + SLICE_KEYS]


def find(buckets: list[dict[bytes, int]], files: Iterable[DataFile]) -> Generator[None, None, dict[int, Pieces]]:
    """The locations that lie in `files`, by the number of the file. Yields after each slice."""
    pieces = {file.number: Pieces() for file in files}
    for part in locations(buckets):
        for location in part:
            wanted = pieces.get(location >> NUMBER_SHIFT)
            if wanted is not None:
                wanted.add(location)
        yield None
    return pieces
