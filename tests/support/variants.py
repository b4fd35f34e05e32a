"""The markers that select some of a test's cases.

- `ci_cases(count)`: CI runs `count` of the slow cases, and the rest are campaigns.
- `release_cases(count)`: `make release-check` runs `count` of the campaigns, and `make test-all` runs them all.
"""

from __future__ import annotations

import random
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


def left_out_of_sample(items: list[pytest.Item], seed: str) -> set[pytest.Item]:
    """Returns the campaigns that `release_cases` leaves out. Each seed and each test keeps other cases."""
    tests = defaultdict(list)
    for item in items:
        has = item.get_closest_marker
        if has("release_cases") and has("campaign") and not has("mutation"):
            tests[item.parent, item.originalname].append(item)
    left_out = set()
    for cases in tests.values():
        (count,) = cases[0].get_closest_marker("release_cases").args
        random.Random(f"{seed} {cases[0].nodeid}").shuffle(cases)
        kept = most_diverse([case.callspec.id for case in cases], count)
        left_out.update(case for case in cases if case.callspec.id not in kept)
    return left_out


def most_diverse(ids: list[str], count: int) -> list[str]:
    """Returns the first of the case ids, and then each time the one that repeats the fewest parameter values."""
    kept, used = [], Counter()
    for _ in range(min(count, len(ids))):
        rest = (each for each in ids if each not in kept)
        kept.append(min(rest, key=lambda each: sum(used[value] for value in enumerate(each.split("-")))))
        used.update(enumerate(kept[-1].split("-")))
    return kept
