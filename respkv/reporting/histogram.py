"""Histograms of durations: with fixed buckets for Prometheus, and as counts by microseconds for INFO."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Mapping
from itertools import accumulate
from typing import Final

# Bucket bounds double from 50 us to 13 s, which covers a fast fdatasync as well as a failing disk.
BOUNDS_SECONDS: Final[tuple[float, ...]] = tuple(0.00005 * 2**i for i in range(19))
REQUEST_KINDS: Final = ("read", "write")


class Histogram:
    """Counts durations by bucket, cheaply enough for every fsync. Not thread-safe: use a single writer."""

    __slots__ = ("counts", "sum_seconds")

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self.counts = [0] * (len(BOUNDS_SECONDS) + 1)
        self.sum_seconds = 0.0

    def observe(self, seconds: float, times: int = 1) -> None:
        self.counts[bisect_left(BOUNDS_SECONDS, seconds)] += times
        self.sum_seconds += seconds * times

    @property
    def count(self) -> int:
        return sum(self.counts)

    def quantile(self, fraction: float) -> float:
        """Estimates a quantile by interpolating within its bucket, as Prometheus does. Returns 0 if it is empty."""
        rank, lower = fraction * self.count, 0.0
        for upper, count in zip(BOUNDS_SECONDS, self.counts, strict=False):
            if rank <= count:
                return lower + (upper - lower) * rank / max(count, 1)
            rank, lower = rank - count, upper
        return lower

    def buckets(self) -> list[tuple[str, float]]:
        """Returns the cumulative count for each upper bound, in Prometheus's format."""
        bounds = (*map(repr, BOUNDS_SECONDS), "+Inf")
        return list(zip(bounds, map(float, accumulate(self.counts)), strict=True))


def rounded_us(seconds: float) -> int:
    """Returns a duration in microseconds, rounded by at most 9 % so that there are few distinct values."""
    return round(math.exp2(round(math.log2(max(seconds * 1e6, 1)) * 4) / 4))


def percentiles(counts: Mapping[int, int], *percents: int) -> list[int]:
    """Returns the value at each of `percents`, given how often each value occurs. They are 0 if there is none."""
    values = sorted(counts) or [0]
    totals = list(accumulate(counts.get(value, 0) for value in values))
    return [values[bisect_left(totals, totals[-1] * percent / 100)] for percent in percents]
