"""Histograms of command latency, for the percentiles in INFO and for LATENCY HISTOGRAM.

A duration in nanoseconds is bucketed by its four most significant bits, so a percentile is at most an eighth too high.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

_STEPS_BITS: Final = 3
_STEPS: Final = 1 << _STEPS_BITS
_LINEAR_NS: Final = _STEPS  # below this, buckets are one nanosecond wide
_FIRST_NS: Final = 1024  # the first bucket that LATENCY HISTOGRAM shows


def _bucket(time_ns: int) -> int:
    shift = time_ns.bit_length() - 1 - _STEPS_BITS
    return time_ns if shift < 0 else (shift << _STEPS_BITS) + (time_ns >> shift)


def _bound_ns(bucket: int) -> int:
    """Returns the longest duration that falls into `bucket`."""
    if bucket < 2 * _LINEAR_NS:
        return bucket
    shift = (bucket >> _STEPS_BITS) - 1
    return (((bucket & (_STEPS - 1)) + _STEPS + 1) << shift) - 1


class LatencyHistogram:
    """A histogram of durations with logarithmic buckets."""

    def __init__(self) -> None:
        self._counts: dict[int, int] = {}
        self._added = self._corrected = 0

    @property
    def count(self) -> int:
        return max(self._added, self._corrected)

    def add(self, seconds: float, times: int = 1) -> None:
        bucket = _bucket(int(seconds * 1e9))
        self._counts[bucket] = self._counts.get(bucket, 0) + times
        self._added += times

    def correct(self, seconds: float) -> None:
        """Records `seconds` in place of the shortest duration, which may be added before or after this call."""
        bucket = _bucket(int(seconds * 1e9))
        self._counts[bucket] = self._counts.get(bucket, 0) + 1
        self._corrected += 1

    def _ordered(self) -> Iterator[tuple[int, int]]:
        """Yields the buckets and their counts, without the durations that were replaced."""
        replaced = min(self._added, self._corrected)
        for bucket, count in sorted(self._counts.items()):
            if count > replaced:
                yield bucket, count - replaced
            replaced = max(0, replaced - count)

    def percentiles(self, requested: Sequence[float]) -> list[float]:
        """Returns the duration, in microseconds, at each of the `requested` percentiles."""
        found = []
        ordered = list(self._ordered())
        for percent in requested:
            left, bound = max(1, round(self.count * percent / 100)), 0
            for bucket, count in ordered:
                bound = _bound_ns(bucket)
                left -= count
                if left <= 0:
                    break
            found.append(bound / 1000)
        return found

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
