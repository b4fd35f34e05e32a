"""Parses durations and points in time as people type them, and formats them. A point is in Unix microseconds."""

from __future__ import annotations

import re
from datetime import UTC, date, datetime, time, timedelta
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
# `fromisoformat` alone would read 14.05 as a fraction of a second, and 14-05 as a zone.
_DATE_AND_TIME: Final = re.compile(
    r"""
    (?: (?P<date> \d{4}-\d\d-\d\d | \d{8}(?=[T_ ]\d) ) (?: [T_ ](?=\d) | (?=\ ?[A-Z]|$) ) )?
    (?P<time> \d\d?:\d\d (?: :\d\d (?:[.,]\d+)? )? | (?<=[T_ ]) (?: \d{6} (?:[.,]\d+)? | \d{4} | \d\d(?!-) ) )?
    \ ? (?: (?P<utc> Z|UTC|GMT ) | (?P<offset> [+-](?:0\d|1[0-4]) (?: :?[0-5]\d )? ) )?
    """,
    re.ASCII | re.VERBOSE,
)
_DASH_BEFORE_SECONDS: Final = re.compile(r"(?:^|[T_ ])[0-9]{1,2}:?[0-9]{2}-[0-9]{2}$")  # 14:05-10 need not mean a zone
_AGE: Final = re.compile(r"(?<= UTC) \([0-9a-z. ]+ (?:ago|ahead of this clock)\)$")
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND: Final = timedelta(microseconds=1)
_EXAMPLES: Final = "write '10m ago', 14:05, '2030-01-31 14:05:00', 2030-01-31T14:05:00Z, or a Unix time"


def parse_duration_us(text: str) -> int:
    """Parses `7d`, `1h30m`, `0.5s` or `10 minutes`. Raises ValueError."""
    terms = _TERM.findall(text)
    if not terms or _TERM.sub("", text).strip() or any(unit not in _UNIT_US for _, unit in terms):
        raise ValueError(
            f"{text!r} is not a duration; write a number and a unit (ms, s, m for minutes, h, d or w), as in 90d"
        )
    units_us = [_UNIT_US[unit] for _, unit in terms]
    if units_us != sorted(set(units_us), reverse=True):  # whoever writes 1m15d means a month
        raise ValueError(f"{text!r} is not a duration; write each unit once, the largest first (m is minutes)")
    return round(sum(Decimal(number) * _UNIT_US[unit] for number, unit in terms))


def parse_time_us(text: str, now_us: int) -> int:
    """Parses a point in time. Without a zone it is local time. Raises ValueError."""
    text = _AGE.sub("", " ".join(text.split())).removeprefix("@")  # as in `date -d @SECONDS`
    if text.endswith("ago"):
        if (time_us := now_us - parse_duration_us(text.removesuffix("ago").strip())) < 0:
            raise ValueError(f"{text!r} is before 1970")
        return time_us
    if unix := _UNIX.fullmatch(text):
        if len(unix[1]) not in _UNIX_UNIT_US:
            raise ValueError(f"{text!r} is not a Unix time in seconds or milliseconds; {_EXAMPLES}")
        return round(Decimal(text) * _UNIX_UNIT_US[len(unix[1])])
    try:
        moment = _parse_moment(text.upper(), now_us)
        first_us, second_us = _readings_us(moment)
    except (ValueError, OverflowError):
        raise ValueError(f"{text!r} is not a time; {_EXAMPLES}") from None
    if first_us != second_us:
        problem = "occurs twice" if first_us < second_us else "does not exist"
        raise ValueError(f"the local time {moment} {problem}, because the clocks change; add a zone, such as +01:00")
    return first_us


def _parse_moment(text: str, now_us: int) -> datetime:
    """Parses a date, a time of day or both, with an optional zone. Raises ValueError."""
    parts = _DATE_AND_TIME.fullmatch(text)
    if not parts or not (parts["date"] or parts["time"]) or _DASH_BEFORE_SECONDS.search(text):
        raise ValueError(text)
    clock = re.sub(r"^(?=[0-9]:)", "0", parts["time"] or "00:00")
    time_of_day = time.fromisoformat(clock + ("Z" if parts["utc"] else parts["offset"] or ""))
    if parts["date"]:
        return datetime.combine(date.fromisoformat(parts["date"]), time_of_day)
    return _most_recent(time_of_day, now_us)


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
