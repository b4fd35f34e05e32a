"""Totals over the keydir's tables, such as the number of keys, without a visit to each of its many buckets.

The buckets are divided into *spans* of consecutive ones, and each span's sum is kept. A write only notes its buckets.
The next query measures their spans again, so no other thread may query.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import accumulate, pairwise
from typing import Any, Final

_SPAN_BUCKETS: Final = 128
_CHANGED_MAX: Final = 512  # so many changed buckets leave few spans unchanged


class Spans:
    """Divides the buckets into spans, which do not cross `edges`, and tells each `Total` which of them have changed."""

    def __init__(self, edges: Iterable[int]) -> None:
        ordered = sorted(edges)
        self.edges = [at for start, stop in pairwise(ordered) for at in range(start, stop, _SPAN_BUCKETS)]
        """The first bucket of each span, followed by the number of buckets."""
        self.edges.append(ordered[-1])
        self._span_of = partial(bisect_right, self.edges[1:])
        self.changed: set[int] = set()
        """A writer adds the bucket whose table it changes, or calls `touch` for many."""
        self._stale_sets: list[set[int]] = []

    def touch(self, buckets: Iterable[int]) -> None:
        if len(self.changed) < _CHANGED_MAX:
            self.changed.update(buckets)

    def covering(self, buckets: range) -> range:
        """The numbers of the spans that overlap `buckets`."""
        return range(self._span_of(buckets.start), bisect_left(self.edges, buckets.stop) if buckets else 0)

    def watch(self) -> set[int]:
        """Returns a set to which `publish` adds the spans that have changed."""
        self._stale_sets.append(set())
        return self._stale_sets[-1]

    def publish(self) -> None:
        if changed := self.changed:
            spans = set(map(self._span_of, changed)) if len(changed) < _CHANGED_MAX else range(len(self.edges) - 1)
            for stale in self._stale_sets:
                stale.update(spans)
            changed.clear()


class Total:
    """The sum of `measure` over the non-empty `tables`, of which there is one per bucket. All start empty."""

    def __init__(self, spans: Spans, tables: Sequence[Any], measure: Callable[[Any], int]) -> None:
        self._spans = spans
        self._edges = spans.edges
        self._tables = tables
        self._measure = measure
        self._stale = spans.watch()
        self._sums = [0] * (len(spans.edges) - 1)
        self._starts: list[int] | None = None  # the running sum before each span

    def over(self, buckets: range) -> int:
        if len(buckets) < _SPAN_BUCKETS:
            return self._sum(buckets)
        starts = self._updated_starts()
        return self._before(buckets.stop, starts) - self._before(buckets.start, starts)

    def locate(self, first: int, position: int) -> tuple[range, int]:
        """Returns the span in which the running sum from bucket `first` exceeds `position`, and the position in it."""
        starts = self._updated_starts()
        position += self._before(first, starts)
        span = bisect_right(starts, position) - 1
        return range(self._edges[span], self._edges[span + 1]), position - starts[span]

    def occupied(self, buckets: range, sum_min: int = 1) -> Iterator[range]:
        """Yields parts of `buckets` that include all non-empty tables. Writes are allowed between them.

        A part ends with the span that brings its sum to `sum_min`, or with an empty span.
        """
        self._spans.publish()
        start, found = buckets.start, 0
        for span in self._spans.covering(buckets):
            if span in self._stale:
                self._refresh(span)
                self._starts = None
            if size := self._sums[span]:
                found += size
                if found < sum_min:
                    continue
            stop = self._edges[span + 1]
            if found:
                yield range(start, min(stop, buckets.stop))
                self._spans.publish()
            start, found = stop, 0
        if found:
            yield range(start, buckets.stop)

    def _updated_starts(self) -> list[int]:
        self._spans.publish()
        if self._stale or self._starts is None:
            while self._stale:
                self._refresh(self._stale.pop())
            self._starts = list(accumulate(self._sums, initial=0))
        return self._starts

    def _before(self, bucket: int, starts: list[int]) -> int:
        span = bisect_right(self._edges, bucket) - 1
        edge = self._edges[span]
        return starts[span] if bucket == edge else starts[span] + self._sum(range(edge, bucket))

    def _refresh(self, span: int) -> None:
        self._sums[span] = self._sum(range(self._edges[span], self._edges[span + 1]))
        self._stale.discard(span)

    def _sum(self, buckets: range) -> int:
        return sum(map(self._measure, filter(None, self._tables[buckets.start : buckets.stop])))
