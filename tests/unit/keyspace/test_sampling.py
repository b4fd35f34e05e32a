"""When `CachedSample` takes a new sample."""

from __future__ import annotations

import pytest

from respkv.keyspace.sampling import AGE_MS_MAX, QUIET_AGE_MS_MAX, CachedSample

NOW_MS = 1_700_000_000_000


@pytest.mark.parametrize(
    ("counts", "elapsed_ms", "written_bytes", "is_reused"),
    [
        ((1000, 1005), AGE_MS_MAX - 1, 10_000, True),
        ((1000, 1000), AGE_MS_MAX, 10_000, False),
        ((1000, 1000), AGE_MS_MAX, 100, True),
        ((1000, 1000), QUIET_AGE_MS_MAX, 100, False),
        ((1000, 1000), QUIET_AGE_MS_MAX, 0, True),
        ((1000, 1000), -1, 100, False),
        ((1000, 1100), 0, 100, False),
        ((1000, 900), 0, 100, False),
        ((100, 100), 0, 100, False),
        ((100, 100), QUIET_AGE_MS_MAX, 0, True),
    ],
)
def test_a_sample_is_reused_until_writes_have_outdated_it(
    counts: tuple[int, int], elapsed_ms: int, written_bytes: int, is_reused: bool
) -> None:
    sample = CachedSample(100)
    first = sample.get(counts[0], NOW_MS, 0, lambda size: [1] * size)
    second = sample.get(counts[1], NOW_MS + elapsed_ms, written_bytes, lambda size: [2] * size)
    assert (first, second) == ([1] * 100, [1 if is_reused else 2] * 100)
