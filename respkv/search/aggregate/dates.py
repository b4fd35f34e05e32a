"""The date functions of expressions. A *timestamp* is a Unix time in seconds, and all dates are in UTC.

Formats go to the C library, as in Redis. Python's own functions accept other directives and have other defaults.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from respkv.search.arrays import Array, np
from respkv.system import platform

TIMESTAMP_MAX: Final = 2.0**53
_TEXT_BYTES_MAX: Final = 1024


def format_time(timestamp: float, template: bytes) -> bytes | None:
    """Returns None if the timestamp is out of range, or the text would be empty or too long."""
    return platform.strftime(int(timestamp), template, _TEXT_BYTES_MAX) if abs(timestamp) < TIMESTAMP_MAX else None


def parse_time(text: bytes, template: bytes) -> float | None:
    """Returns None unless `text` starts with a time in this format."""
    return platform.strptime(text, template) if len(template) <= _TEXT_BYTES_MAX else None


def _count(unit: str, seconds: Array) -> Any:
    """The number of whole units, such as `D` for days, since the epoch."""
    return seconds.astype("M8[s]").astype(f"M8[{unit}]").astype(np.int64)


def _start(unit: str, seconds: Array) -> Any:
    return _count(unit, seconds).astype(f"M8[{unit}]").astype("M8[s]").astype(np.int64)


def _days_into(unit: str, seconds: Array) -> Any:
    return _count("D", seconds - _start(unit, seconds))


CALENDAR: Final[dict[str, Callable[[Array], Any]]] = {
    "minute": partial(_start, "m"),
    "hour": partial(_start, "h"),
    "day": partial(_start, "D"),
    "month": partial(_start, "M"),
    "dayofweek": lambda seconds: (_count("D", seconds) + 4) % 7,  # the epoch was a Thursday, and Sunday is 0
    "dayofmonth": lambda seconds: _days_into("M", seconds) + 1,
    "dayofyear": partial(_days_into, "Y"),
    "monthofyear": lambda seconds: _count("M", seconds) % 12,
    "year": lambda seconds: _count("Y", seconds) + 1970,
}
"""The functions of an array of integer timestamps from 0 to `TIMESTAMP_MAX`."""
