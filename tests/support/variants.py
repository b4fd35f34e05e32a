"""The marker `ci_cases(count)`: CI runs `count` of a test's slow cases, and `make test-all` runs the rest."""

from __future__ import annotations

from collections import Counter, defaultdict

import pytest


def mark_variants(items: list[pytest.Item]) -> None:
    """Marks the cases that CI leaves out as campaigns, including those with a planted bug."""
    tests = defaultdict(list)
    for item in items:
        has = item.get_closest_marker
        if has("mutation"):
            item.add_marker(pytest.mark.campaign)
        if has("ci_cases") and has("slow") and not has("campaign"):
            tests[item.parent, item.originalname].append(item)
    for cases in tests.values():
        (count,) = cases[0].get_closest_marker("ci_cases").args
        kept = most_diverse([case.callspec.id for case in cases], count)
        for case in cases:
            if case.callspec.id not in kept:
                case.add_marker(pytest.mark.campaign)


def most_diverse(ids: list[str], count: int) -> list[str]:
    """Returns the first of the case ids, and then each time the one that repeats the fewest parameter values."""
    kept, used = [], Counter()
    for _ in range(min(count, len(ids))):
        rest = (each for each in ids if each not in kept)
        kept.append(min(rest, key=lambda each: sum(used[value] for value in enumerate(each.split("-")))))
        used.update(enumerate(kept[-1].split("-")))
    return kept
