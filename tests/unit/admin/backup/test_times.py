"""Durations and points in time, as `respkv backup run` and `respkv restore` take and print them."""

from __future__ import annotations

import time
from datetime import datetime

import pytest

from respkv.admin.backup.times import format_duration, format_time, format_with_age, parse_duration_us, parse_time_us

SECOND = 1_000_000


def utc(text: str) -> int:
    return round(datetime.fromisoformat(f"{text}Z").timestamp() * SECOND)


NOW = utc("2030-01-31 13:10:00")


@pytest.fixture(autouse=True)
def _central_european_time(monkeypatch):
    """The clocks go forward on 2030-03-31 at 02:00, and back on 2030-10-27 at 03:00."""
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("text", "seconds"), [("7d", 604800), ("1h30m", 5400), ("1 hour 1 min", 3660), ("0.5s", 0.5), ("20ms", 0.02)]
)
def test_durations(text, seconds):
    assert parse_duration_us(text) == seconds * SECOND


@pytest.mark.parametrize(
    "text",
    [
        *("", "7", "d", "-1s", "1h30", "1e3s", "infs", "9" * 20 + "s", "1,5h", "1.2.3s", "1 2h"),
        *("3M", "3mo", "1 month", "1y", "P3M", "1m15d", "1m 2w", "1h1h"),
    ],
)
def test_a_malformed_duration_is_refused(text):
    with pytest.raises(ValueError, match="is not a duration"):
        parse_duration_us(text)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("10m ago", "2030-01-31 13:00:00"),
        (" 10  minutes ago ", "2030-01-31 13:00:00"),
        ("1h30m ago", "2030-01-31 11:40:00"),
        ("2030-01-31T14:05:00Z", "2030-01-31 14:05:00"),
        ("2030-01-31t14:05:00z", "2030-01-31 14:05:00"),
        ("2030-01-31T14:05:00.25-05:00", "2030-01-31 19:05:00.25"),
        ("2030-01-31 14:05:00 +0200", "2030-01-31 12:05:00"),
        ("2030-01-31 14:05:00.000001 UTC", "2030-01-31 14:05:00.000001"),
        ("2030-01-31T14:05", "2030-01-31 13:05:00"),
        ("2030-07-31 14:05:09", "2030-07-31 12:05:09"),
        ("2030-01-31", "2030-01-30 23:00:00"),
        ("2030-10-27T02:30+01:00", "2030-10-27 01:30:00"),
        ("2030-01-31 UTC", "2030-01-31 00:00:00"),
        ("2030-01-31 9:05", "2030-01-31 08:05:00"),
        ("2030-01-31T14", "2030-01-31 13:00:00"),
        ("2030-01-31_14:05:09,5", "2030-01-31 13:05:09.5"),
        ("2030-01-31 14:05:00-05", "2030-01-31 19:05:00"),
        ("2030-01-31T14:05:00.123456789Z", "2030-01-31 14:05:00.123456"),
        ("20300131T140509Z", "2030-01-31 14:05:09"),
        ("14:05", "2030-01-31 13:05:00"),
        ("14:10:01", "2030-01-30 13:10:01"),
        ("13:05 UTC", "2030-01-31 13:05:00"),
        ("9:05-05:00", "2030-01-30 14:05:00"),
        ("9:05", "2030-01-31 08:05:00"),
        ("@1896095100", "2030-01-31 13:05:00"),
        ("1896095100", "2030-01-31 13:05:00"),
        ("1896095100.000001", "2030-01-31 13:05:00.000001"),
        ("1896095100250", "2030-01-31 13:05:00.25"),
    ],
)
def test_times(text, expected):
    assert parse_time_us(text, NOW) == utc(expected)


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        *((text, "is not a time") for text in ("", "10m", "yesterday", "25:00", "2030-02-30", "2030-01-31 14:05 CET")),
        *((f"2030-01-31 {text}", "is not a time") for text in ("14.05", "14,5", "14:05.30", "14.05.30", "14h05")),
        *((f"2030-01-31_{text}", "is not a time") for text in ("14-05", "14-05-30", "14-0530", "14:05-10", "1405-10")),
        *((f"2030-01-31{text}", "is not a time") for text in ("+01:00", "-05:00", " +01:00", "-14", "114:05", "T")),
        *((f"14:05:00{text}", "is not a time") for text in (":30", "+01:75", "+20", "+01:00:30", " UTC+2", " PM")),
        *((text, "is not a time") for text in ("2030-W05", "UTC", "+01:00", "14:05-10", "31.01.2030", "01/02/2030")),
        ("9999-12-31T23:59-12:00", "is not a time"),
        ("0001-01-01", "is not a time"),
        ("1405", "is not a Unix time"),
        ("20300131", "is not a Unix time"),
        ("10 ago", "is not a duration"),
        ("99999w ago", "before 1970"),
        ("2030-10-27 02:30", "occurs twice"),
        ("2030-03-31 02:30", "does not exist"),
    ],
)
def test_a_malformed_or_ambiguous_time_is_refused(text, problem):
    with pytest.raises(ValueError, match=problem):
        parse_time_us(text, NOW)


@pytest.mark.parametrize(
    ("now", "problem"),
    [
        ("2030-10-27 00:45", "occurs twice"),
        ("2030-10-28 00:00", "occurs twice"),
        ("2030-03-31 09:00", "does not exist"),
    ],
)
def test_a_time_of_day_is_refused_when_the_clocks_have_just_changed(now, problem):
    with pytest.raises(ValueError, match=problem):
        parse_time_us("2:30", utc(now))


def test_printed_times_and_json_numbers_are_exact():
    for time_us in range(NOW - 500, NOW + 500):
        assert parse_time_us(format_time(time_us), 0) == parse_time_us(repr(time_us / 1e6), 0) == time_us


@pytest.mark.parametrize("age_s", [-2, 0, 605, 90000])
def test_a_time_is_accepted_with_its_printed_age(age_s):
    assert parse_time_us(format_with_age(NOW, NOW + age_s * SECOND), 0) == NOW
    assert parse_duration_us(format_duration(abs(age_s) * SECOND)) == abs(age_s) * SECOND


def test_formats():
    durations = [format_duration(int(seconds * SECOND)) for seconds in (0.45, 605, 5400, 90000)]
    assert durations == ["0.4s", "10m 5s", "1h 30m", "1d 1h"]
    assert format_with_age(NOW, NOW + 2 * SECOND) == "2030-01-31 13:10:00.000000 UTC (2.0s ago)"
    assert format_with_age(NOW, NOW - 2 * SECOND).endswith("(2.0s ahead of this clock)")
