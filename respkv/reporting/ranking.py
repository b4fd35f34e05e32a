"""The order of the busiest clients, users and keys, on a node and in the tools."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import chain
from typing import TypeVar

T = TypeVar("T")


def ranked(rows: Iterable[T], cost: Callable[[T], float], commands: Callable[[T], float]) -> list[T]:
    """Orders `rows` by taking turns between the highest cost and the most commands.

    However the result is cut, it shows both. By cost alone, a few slow commands would hide a hot key.
    """
    by_cost = sorted(rows, key=cost, reverse=True)
    by_commands = sorted(range(len(by_cost)), key=lambda rank: commands(by_cost[rank]), reverse=True)
    return [by_cost[rank] for rank in dict.fromkeys(chain.from_iterable(enumerate(by_commands)))]
