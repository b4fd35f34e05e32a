"""Formats a short double.

Redis chooses the digits with Grisu2 (Loitsch, "Printing Floating-Point Numbers Quickly and Accurately with Integers",
2010). `repr` cannot replace that: Grisu2 rounds to 64 bits, so it sometimes misses the shortest or the closest digits.
Scripts store this text, for example in the names of keys, so it must match exactly.
"""

from __future__ import annotations

import math
from fractions import Fraction
from functools import cache
from typing import Final

_WHOLE_MAX: Final = 2.0**62
_PADDING_DIGITS: Final = 20  # makes every decimal place of a double a whole number
_PADDING: Final = 10**_PADDING_DIGITS
_HALF: Final = 1 << 63
_EXPONENT_MIN: Final = -1021  # of a normal double, as `math.frexp` returns it


def short_double(value: float) -> bytes:
    """Returns the text of `value`, which parses back to the same double."""
    size = abs(value)
    if value.is_integer() and 0 < size <= _WHOLE_MAX:
        return b"%d" % value
    if not 0 < size < math.inf:
        return b"%g" % value
    # A number with three decimals is too far from the midpoint of two doubles for Grisu2's error to lengthen it.
    if size < 1e12 and round(size * 1000) / 1000 == size:
        return b"%r" % value
    text = _notation(*_digits(size))
    return text if value > 0 else b"-" + text


def _notation(digits: bytes, exponent: int) -> bytes:
    """Formats `digits * 10**exponent`, in scientific notation where Redis uses that."""
    leading = exponent + len(digits) - 1
    if 0 <= exponent < 8:
        return digits + b"0" * exponent
    if exponent < 0 and (exponent > -7 or -4 < leading < 4):
        digits = digits.zfill(1 - exponent)
        return b"%b.%b" % (digits[:exponent], digits[exponent:])
    return b"%b%b%be%+d" % (digits[:1], b"." if len(digits) > 1 else b"", digits[1:], leading)


def _digits(value: float) -> tuple[bytes, int]:
    """Returns the significant digits of a positive, finite double, and the decimal exponent of the last one."""
    fraction, binary_exponent = math.frexp(value)
    power, margin, step, exponent = _scale(binary_exponent)
    product = int(fraction * 2.0**64) * power + _HALF
    # Every number from `low` to `high` parses as `value`. Below a power of two, doubles are twice as dense.
    low = ((product - (margin >> 1 if fraction == 0.5 and binary_exponent >= _EXPONENT_MIN else margin)) >> 64) + 1
    high = ((product + margin) >> 64) - 1
    low, middle, high = low * _PADDING, (product >> 64) * _PADDING, high * _PADDING
    while high - high % step < low:
        step //= 10
        exponent -= 1
    closest = (middle + (step >> 1)) // step
    text = b"%d" % (closest + (closest * step < low) - (closest * step > high))
    digits = text.rstrip(b"0")
    return digits, exponent + len(text) - len(digits)


@cache
def _scale(binary_exponent: int) -> tuple[int, int, int, int]:
    """Returns the constants that `_digits` needs for all doubles with this exponent.

    They are the 64 leading bits of the power of ten by which Redis multiplies; half the gap between doubles, times
    those bits; and the first decimal place that is wider than the gap, in the units of `middle` and as an exponent.
    """
    candidates = ((decimal, math.floor(decimal * math.log2(10)) + 1) for decimal in range(-348, 341, 8))
    decimal, power_bits = next((decimal, bits) for decimal, bits in candidates if binary_exponent + bits >= 4)
    fraction_bits = 64 - binary_exponent - power_bits  # at most 60, as Grisu2 requires
    power = round(Fraction(10) ** decimal * Fraction(2) ** (64 - power_bits))
    margin = power << (10 + max(0, _EXPONENT_MIN - binary_exponent))
    places = len(str(margin * _PADDING >> (63 + fraction_bits)))
    return power, margin, 10**places << fraction_bits, places - _PADDING_DIGITS - decimal
