"""When `CachedSample` takes a new sample."""

from __future__ import annotations

import pytest

from respkv.keyspace.sampling import AGE_MS_MAX, CachedSample

NOW_MS = 1_700_000_000_000


@pytest.mark.parametrize(
    ("counts", "elapsed_ms", "is_reused"),
    [
        ((1000, 1005), AGE_MS_MAX - 1, True),
        ((1000, 1000), AGE_MS_MAX, False),
        ((1000, 1000), -1, False),
        ((1000, 1100), 0, False),
        ((1000, 900), 0, False),
        ((100, 100), 0, False),
    ],
)
def test_a_sample_is_reused_briefly_unless_it_is_exact(
    counts: tuple[int, int], elapsed_ms: int, is_reused: bool
) -> None:
    sample = CachedSample(100)
    first = sample.get(counts[0], NOW_MS, lambda size: [1] * size)
    second = sample.get(counts[1], NOW_MS + elapsed_ms, lambda size: [2] * size)
    assert (first, second) == ([1] * 100, [1 if is_reused else 2] * 100)
