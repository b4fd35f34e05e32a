"""The postings of a large document change in steps, which any later caller may continue."""

from __future__ import annotations

from contextlib import suppress
from itertools import count, pairwise
from unittest.mock import Mock

import pytest

from respkv.search.index.fields import STEP_VALUES
from respkv.search.index.postings import no_check
from tests.support.indexes import new_index

VALUES = 5 * STEP_VALUES


def content(prefix: bytes) -> dict[bytes, bytes]:
    return {b"f": b",".join(b"%b%d" % (prefix, number) for number in range(VALUES))}


@pytest.mark.parametrize("kind", ["TEXT", "TAG"])
def test_no_step_changes_many_postings(kind: str) -> None:
    index, sizes = new_index(f"SCHEMA f {kind}"), [0]

    def check() -> None:
        counts = index.counts()
        sizes.append(counts.terms if kind == "TEXT" else counts.records)

    index.put(b"a", index.analyze(content(b"old"), no_check))
    index.after_change(check)
    index.remove(b"a")
    index.after_change(check)
    assert (max(sizes), sizes[-1]) == (VALUES, 0)
    assert max(abs(after - before) for before, after in pairwise(sizes)) <= STEP_VALUES


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["TEXT", "TAG"])
def test_a_change_may_be_abandoned_after_any_step(kind: str) -> None:
    index = new_index(f"SCHEMA f {kind}")
    for steps in count():
        index.put(b"a", index.analyze(content(b"w%d_" % steps), no_check))
        with suppress(TimeoutError):
            index.after_change(Mock(side_effect=[*[None] * steps, TimeoutError]))
        is_done = not index.is_changing
        if steps % 2:
            index.finish_changes(no_check)
            assert index.counts().records == VALUES
        if is_done:
            break
    index.remove(b"a")
    index.after_change(no_check)
    assert steps >= 3
    assert (index.counts().terms, index.counts().records) == (0, 0)
