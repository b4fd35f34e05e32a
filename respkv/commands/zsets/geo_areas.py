"""Finds the members of a sorted set that are in an area.

A search reads only the members of up to nine geohash cells around its centre, regardless of the size of the set.
With COUNT, it reads only the parts of those cells that may hold the nearest members, or the farthest for DESC.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from heapq import heappop, heappush
from itertools import chain, pairwise, starmap
from operator import itemgetter
from typing import Any, Final, NamedTuple

from respkv.keyspace import geohash
from respkv.keyspace.collections.sorted_sets import SortedSetValue
from respkv.keyspace.geohash import Circle, Degrees, Point, Shape, Window

_BATCH_MEMBERS: Final = 1000
_DENSE_MEMBERS: Final = 32  # in the centre cell; fewer take less time to read than to exclude
_FEW_MEMBERS: Final = 128  # reading this many takes about as long as a best-first search
_STEP_MEMBERS_MIN: Final = 16  # reading this many members takes about as long as dividing their cell

Match = tuple[float, bytes, float, Degrees]
"""A member in the area: its distance from the centre in metres, its name, its score and its position."""


class _Cell(NamedTuple):
    """The half-open score range of a geohash cell, and the ranks of its unread members."""

    first: int
    end: int
    span: range


class Area:
    """The members of `value` that are in `shape` around `center`."""

    def __init__(self, value: SortedSetValue, center: Point, shape: Shape) -> None:
        self._value, self._center, self._shape = value, center, shape
        self._ranges = geohash.ranges(center, shape)
        self._window = geohash.window_of(center, shape)

    def in_redis_order(self) -> Iterator[Match]:
        """Yields the matches cell by cell, starting with the centre cell, and by rank within each."""
        central = self._value.ranks_between(*self._ranges[0])
        if len(central) >= _DENSE_MEMBERS:
            return self._matches(self._spans(self._window))
        return self._matches(chain([central], starmap(self._value.ranks_between, self._ranges[1:])))

    def by_distance(self, count: int, *, descends: bool) -> Iterator[Match]:
        """Yields at least the first `count` matches of `in_redis_order`, after a stable sort by distance."""
        if not descends and (spans := self._few_nearest(count)):
            return iter(sorted(self._matches(spans), key=itemgetter(0)))
        return self._best_first(min(max(_STEP_MEMBERS_MIN, count // 4), _BATCH_MEMBERS), -1 if descends else 1)

    def _spans(self, window: Window) -> Iterator[range]:
        return starmap(self._value.ranks_between, geohash.narrowed(self._ranges, window))

    def _matches(self, spans: Iterable[range]) -> Iterator[Match]:
        """Yields the matches among the members with the ranks `spans`, loading them in batches."""
        west, south, east, north = self._window
        center, distance_of, point_at = (self._center[0], self._center[1]), self._shape.distance, geohash.point_at
        for members, scores in self._batches(spans):
            for member, score, column, row in zip(members, scores, *geohash.cells_of(scores), strict=True):
                if west <= column <= east and south <= row <= north:
                    point = point_at(column, row)
                    if (distance := distance_of(center, point)) is not None:
                        yield distance, member, score, point

    def _batches(self, spans: Iterable[range]) -> Iterator[tuple[list[bytes], list[float]]]:
        """Yields the members and scores with the ranks `spans`. Short spans share a batch, which is decoded at once."""
        members, scores = list[bytes](), list[float]()
        for span in spans:
            for at in span[::_BATCH_MEMBERS]:
                more_members, more_scores = self._value.columns(at, min(at + _BATCH_MEMBERS, span.stop))
                members += more_members
                scores += more_scores
                if len(members) >= _FEW_MEMBERS:
                    yield members, scores
                    members, scores = [], []
        yield members, scores

    def _few_nearest(self, count: int) -> list[range] | None:
        """Returns a few ranks that include the `count` nearest members, if those are as near as in a populated area.

        Any `count` matches limit the distance of the nearest, and those with close scores tend to be near.
        """
        central = self._value.ranks_between(*self._ranges[0])
        if len(central) < max(_DENSE_MEMBERS, 4 * count):
            return None
        at = self._value.position((geohash.score_of(self._center), b""))
        around = range(max(central.start, at - count), min(central.stop, at + count))
        distances = sorted(map(itemgetter(0), self._matches([around])))
        if len(distances) < count:
            return None
        spans = list(self._spans(geohash.window_of(self._center, Circle(distances[count - 1]))))
        return spans if sum(map(len, spans)) <= _FEW_MEMBERS + 16 * count else None

    def _best_first(self, step: int, sign: int) -> Iterator[Match]:
        """Yields the matches by their distance times `sign`, and reads members only as they are needed.

        The queue holds matches by their distance, and unread cells by the best distance that a member of theirs could
        have. A cell with over `step` members is divided into quarters; any other is read.
        """
        outline = self._shape.widened(0)  # for a polygon, a circle, whose cost does not depend on the corners
        queue: list[tuple[float, int, int, Any]] = []  # signed distance, index in `_ranges`, rank, match or cell

        def add_cell(index: int, first: int, end: int, span: range) -> None:
            if span:
                middle, radius = geohash.enclosing_circle(first, end)
                if (distance := outline.widened(radius).distance(self._center, middle)) is not None:
                    heappush(queue, (sign * distance - radius, index, span.start, _Cell(first, end, span)))

        for index, (first, end) in enumerate(self._ranges):
            add_cell(index, first, end, self._value.ranks_between(first, end))
        while queue:
            _, index, _, item = heappop(queue)
            if not isinstance(item, _Cell):
                yield item
                continue
            first, end, span = item
            if len(span) > step and (quarter := (end - first) // 4):
                scores = range(first, end, quarter)
                ranks = [span.start, *[self._value.position((score, b"")) for score in scores[1:]], span.stop]
                for score, (start, stop) in zip(scores, pairwise(ranks), strict=True):
                    add_cell(index, score, score + quarter, range(start, stop))
                continue
            matches = list(self._matches([span[:step]]))
            for at, match in enumerate(matches, span.start):
                heappush(queue, (sign * match[0], index, at, match))
            if matches and (rest := span[step:]):  # the cell is of the finest grid, so all its members are at one point
                heappush(queue, (sign * matches[0][0], index, rest.start, _Cell(first, end, rest)))
