"""Short doubles. `tests/compat/test_redis_version.py` compares many more with Redis."""

from __future__ import annotations

import math
import random

import pytest

from respkv.replies import doubles
from respkv.replies.doubles import _digits, _notation, short_double, short_doubles

TEXTS = """0 -0 inf -inf nan 3.14 -2.5 0.1 0.00001 1e-7 1.234e-6 0.0012345678 1700000000.123 1.23451234567e+4
1700000000123456768 -4611686018427387904 4611686018427389000 9e+18 5e-324 1.7976931348623157e+308
99999999999999990000000"""


@pytest.mark.parametrize("text", TEXTS.split())
def test_the_text_is_that_of_redis_8(text: str) -> None:
    assert short_double(float(text)) == text.encode()
    assert short_doubles([10.0, float(text)]) == [b"10", text.encode()]


def test_the_doubles_around_each_power_of_two_parse_back() -> None:
    for power in (2.0**exponent for exponent in range(-1074, 1024)):
        for value in (math.nextafter(power, 0), power, math.nextafter(power, math.inf)):
            assert float(short_double(value)) == value


def grisu2(value: float) -> bytes:
    return b"%d" % value if value.is_integer() else _notation(value, *_digits(abs(value)))


def test_the_shortest_digits_are_used_only_where_grisu2_finds_them() -> None:
    rng = random.Random(0)
    for exponent in range(-20, 53):
        values = [math.ldexp(rng.uniform(-1, 1), exponent) for _ in range(200)]
        values += [2.0**exponent, *(round(value, rng.randrange(17)) or 1.0 for value in values)]
        assert list(map(short_double, values)) == list(map(grisu2, values))


def test_many_doubles_with_few_decimals_agree_with_grisu2() -> None:
    rng = random.Random(0)
    for digits in range(1, 18):
        for decimals in range(5):
            values = [rng.randrange(1, 10**digits) / 10**decimals for _ in range(150)]
            assert short_doubles(values) == list(map(grisu2, values))
    assert short_doubles([]) == []


def test_ordinary_scores_rarely_need_grisu2(monkeypatch: pytest.MonkeyPatch) -> None:
    rng, emulated = random.Random(0), []
    monkeypatch.setattr(doubles, "_digits", lambda value: emulated.append(value) or _digits(value))
    short_doubles([rng.random() * 10 ** rng.randrange(10) for _ in range(2000)])
    assert len(emulated) < 100
