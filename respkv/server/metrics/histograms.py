"""Histograms of command latency, for the percentiles in INFO and for LATENCY HISTOGRAM.

A duration in nanoseconds is bucketed by its four most significant bits, so a percentile is at most an eighth too high.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Sequence
from itertools import accumulate
from typing import Final

_STEPS_BITS: Final = 3
_STEPS: Final = 1 << _STEPS_BITS
_LINEAR_NS: Final = _STEPS  # below this, buckets are one nanosecond wide
_FIRST_NS: Final = 1024  # the first bucket that LATENCY HISTOGRAM shows


def _bound_ns(bucket: int) -> int:
    """Returns the longest duration that falls into `bucket`."""
    if bucket < 2 * _LINEAR_NS:
        return bucket
    shift = (bucket >> _STEPS_BITS) - 1
    return (((bucket & (_STEPS - 1)) + _STEPS + 1) << shift) - 1


class LatencyHistogram:
    """A histogram of durations with logarithmic buckets."""

    def __init__(self) -> None:
        self._counts: defaultdict[int, int] = defaultdict(int)
        self._added = self._corrected = 0

    @property
    def count(self) -> int:
        return max(self._added, self._corrected)

    def add(self, seconds: float, times: int = 1) -> None:
        time_ns = int(seconds * 1e9)
        shift = time_ns.bit_length() - 1 - _STEPS_BITS
        self._counts[time_ns if shift < 0 else (shift << _STEPS_BITS) + (time_ns >> shift)] += times
        self._added += times

    def correct(self, seconds: float) -> None:
        """Records `seconds` in place of the shortest duration, which may be added before or after this call."""
        self.add(seconds)
        self._added -= 1
        self._corrected += 1

    def _ordered(self) -> list[tuple[int, int]]:
        """Returns the buckets and their counts, without the durations that were replaced."""
        replaced, ordered = min(self._added, self._corrected), sorted(self._counts.items())
        for at, (bucket, count) in enumerate(ordered):
            if count > replaced:
                return [(bucket, count - replaced), *ordered[at + 1 :]]
            replaced -= count
        return []

    def percentiles(self, requested: Sequence[float]) -> list[float]:
        """Returns the duration, in microseconds, at each of the `requested` percentiles."""
        buckets, counts = zip(*(self._ordered() or [(0, 0)]), strict=True)
        totals, last = list(accumulate(counts)), len(counts) - 1
        ranks = [max(1, round(self.count * percent / 100)) for percent in requested]
        return [_bound_ns(buckets[bisect_left(totals, rank, hi=last)]) / 1000 for rank in ranks]

    def histogram(self) -> dict[int, int]:
        """Returns the cumulative counts for LATENCY HISTOGRAM, by upper bound in microseconds.

        Each bound is twice the previous one, and empty buckets are omitted.
        """
        found: dict[int, int] = {}
        bound_ns, seen, shown = _FIRST_NS, 0, 0
        for bucket, count in self._ordered():
            while _bound_ns(bucket) >= bound_ns:
                if seen > shown:
                    found[bound_ns // 1000] = shown = seen
                bound_ns *= 2
            seen += count
        if seen > shown:
            found[bound_ns // 1000] = seen
        return found
