"""Short doubles. `tests/compat/test_redis_version.py` compares many more with Redis."""

from __future__ import annotations

import math
import random

import pytest

from respkv.doubles import _digits, _notation, short_double

TEXTS = """0 -0 inf -inf nan 3.14 -2.5 0.1 0.00001 1e-7 1.234e-6 0.0012345678 1700000000.123 1.23451234567e+4
1700000000123456768 -4611686018427387904 4611686018427389000 9e+18 5e-324 1.7976931348623157e+308
99999999999999990000000"""


@pytest.mark.parametrize("text", TEXTS.split())
def test_the_text_is_that_of_redis_8(text: str) -> None:
    assert short_double(float(text)) == text.encode()


def test_the_doubles_around_each_power_of_two_parse_back() -> None:
    for power in (2.0**exponent for exponent in range(-1074, 1024)):
        for value in (math.nextafter(power, 0), power, math.nextafter(power, math.inf)):
            assert float(short_double(value)) == value


def test_the_shortcut_for_three_decimals_agrees_with_grisu2() -> None:
    rng = random.Random(0)
    for _ in range(20_000):
        value = (rng.randrange(10 ** rng.randint(0, 12)) * 1000 + rng.randrange(1, 1000)) / 1000
        assert short_double(value) == _notation(*_digits(value))
