"""Parses durations and points in time as people type them, and formats them. A point is in Unix microseconds."""

from __future__ import annotations

import re
from datetime import UTC, datetime, time, timedelta
from decimal import Decimal
from typing import Final

_UNITS: Final = (
    (1000, "ms msec millisecond milliseconds"),
    (10**6, "s sec secs second seconds"),
    (60 * 10**6, "m min mins minute minutes"),
    (3600 * 10**6, "h hr hrs hour hours"),
    (86400 * 10**6, "d day days"),
    (7 * 86400 * 10**6, "w week weeks"),
)
_UNIT_US: Final = {word: unit_us for unit_us, words in _UNITS for word in words.split()}
_TERM: Final = re.compile(r"([0-9]{1,12}(?:\.[0-9]{1,9})?) *([a-z]+) *")
_UNIX: Final = re.compile(r"([0-9]+)(?:\.[0-9]+)?")
_UNIX_UNIT_US: Final = {10: 10**6, 13: 1000}  # by the number of digits, from 2001 to 2286
_TIME_OF_DAY: Final = re.compile(
    r"[0-9]{1,2}:[0-9]{2}(?::[0-9]{2}(?:\.[0-9]+)?)?(?: ?(?:UTC|GMT|Z)| ?[+-][0-9:]+)?", re.I
)
_ZONE: Final = re.compile(r"(?<=[0-9]) ?(?:UTC|GMT|Z)$| (?=[+-][0-9:]+$)")
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND: Final = timedelta(microseconds=1)
_EXAMPLES: Final = "write '10m ago', 14:05, '2030-01-31 14:05:00', 2030-01-31T14:05:00Z, or a Unix time"


def parse_duration_us(text: str) -> int:
    """Parses `7d`, `1h30m`, `0.5s` or `10 minutes`. Raises ValueError."""
    terms = _TERM.findall(text)
    if not terms or _TERM.sub("", text).strip() or any(unit not in _UNIT_US for _, unit in terms):
        raise ValueError(f"{text!r} is not a duration; write a number and a unit (ms, s, m, h, d or w), as in 1h30m")
    return round(sum(Decimal(number) * _UNIT_US[unit] for number, unit in terms))


def parse_time_us(text: str, now_us: int) -> int:
    """Parses a point in time. Without a zone it is local time. Raises ValueError."""
    text = " ".join(text.split()).removeprefix("@")  # as in `date -d @SECONDS`
    if text.endswith("ago"):
        if (time_us := now_us - parse_duration_us(text.removesuffix("ago").strip())) < 0:
            raise ValueError(f"{text!r} is before 1970")
        return time_us
    if unix := _UNIX.fullmatch(text):
        if len(unix[1]) not in _UNIX_UNIT_US:
            raise ValueError(f"{text!r} is not a Unix time in seconds or milliseconds; {_EXAMPLES}")
        return round(Decimal(text) * _UNIX_UNIT_US[len(unix[1])])
    iso = _ZONE.sub(lambda zone: zone[0].strip() and "Z", text.upper())
    try:
        if _TIME_OF_DAY.fullmatch(text):
            moment = _most_recent(time.fromisoformat(iso if iso[2] == ":" else f"0{iso}"), now_us)
        else:
            moment = datetime.fromisoformat(iso)
        first_us, second_us = _readings_us(moment)
    except (ValueError, OverflowError):
        raise ValueError(f"{text!r} is not a time; {_EXAMPLES}") from None
    if first_us != second_us:
        problem = "occurs twice" if first_us < second_us else "does not exist"
        raise ValueError(f"the local time {moment} {problem}, because the clocks change; add a zone, such as +01:00")
    return first_us


def _most_recent(time_of_day: time, now_us: int) -> datetime:
    today = datetime.combine((_EPOCH + now_us * _MICROSECOND).astimezone(time_of_day.tzinfo).date(), time_of_day)
    return today if min(_readings_us(today)) <= now_us else today - timedelta(days=1)


def _readings_us(moment: datetime) -> tuple[int, int]:
    """Returns `moment` under the UTC offsets before and after a change of the clocks, which are normally equal."""
    first, second = (moment.replace(microsecond=0, fold=fold).timestamp() for fold in (0, 1))
    found = int(first) * 10**6 + moment.microsecond, int(second) * 10**6 + moment.microsecond
    format_time(found[0])  # raises OverflowError beyond the year 9999
    return found


def format_time(time_us: int) -> str:
    """Formats a point in UTC, so that `parse_time_us` returns exactly that point."""
    return f"{_EPOCH + time_us * _MICROSECOND:%Y-%m-%d %H:%M:%S.%f} UTC"


def format_duration(duration_us: int) -> str:
    """Formats a duration with its two largest units: `3d 4h`, `10m 5s`, `0.4s`."""
    minutes, seconds = divmod(duration_us // 10**6, 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    if days:
        return f"{days}d {hours}h"
    if hours:
        return f"{hours}h {minutes}m"
    return f"{minutes}m {seconds}s" if minutes else f"{duration_us // 10**5 / 10}s"


def format_with_age(time_us: int, now_us: int) -> str:
    age = format_duration(abs(now_us - time_us))
    return f"{format_time(time_us)} ({age} {'ago' if time_us <= now_us else 'ahead of this clock'})"
