"""Counts work in executed lines of Python, which a busy machine does not affect."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any


def lines_of(step: Callable[[], object]) -> int:
    """Returns the number of lines that `step` executes."""
    count, previous = 0, sys.gettrace()

    def trace(*_: object) -> Any:
        nonlocal count
        count += 1
        return trace

    sys.settrace(trace)
    try:
        step()
    finally:
        sys.settrace(previous)
    return count
