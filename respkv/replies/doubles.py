"""Formats a short double.

Redis chooses the digits with Grisu2 (Loitsch, "Printing Floating-Point Numbers Quickly and Accurately with Integers",
2010). It rounds to 64 bits, so it sometimes misses the shortest or the closest digits, and scripts store this text, for
example in the names of keys. The shortest digits come much faster from the JSON encoder, so Grisu2 is emulated only
where its rounding could matter.
"""

from __future__ import annotations

import math
from fractions import Fraction
from functools import cache
from typing import Final

import msgspec

_WHOLE_MAX: Final = 2.0**62
_PADDING_DIGITS: Final = 20  # makes every decimal place of a double a whole number
_PADDING: Final = 10**_PADDING_DIGITS
_HALF: Final = 1 << 63
_EXPONENT_MIN: Final = -1021  # of a normal double, as `math.frexp` returns it
_POINT: Final = ord(".")
_PHASES: Final = 4096
_ERROR_MAX: Final = 1 / 400  # of Grisu2, as a share of the gap between doubles: 2 units of at least 1024, rounded up
_DIGITS_TO_ZERO: Final = bytes.maketrans(b"123456789", b"000000000")

_shortest: Final = msgspec.json.Encoder().encode
"""Writes the shortest digits, without an exponent from 1e-5 to 1e16. Infinities and NaN become `null`."""


def short_double(value: float) -> bytes:
    """Returns the text of `value`, which parses back to the same double."""
    size = abs(value)
    if value.is_integer():
        if 0 < size <= _WHOLE_MAX:
            return b"%d" % value
    elif 1e-3 <= size < math.inf:
        fraction, binary_exponent = math.frexp(size)
        factor, shift, doubtful = _phases(binary_exponent)
        if (math.floor(fraction * 2.0**53) * factor >> shift) % _PHASES not in doubtful:
            text = _shortest(value)
            if size < 1e4 or _POINT in text[-7:]:  # otherwise Redis uses scientific notation
                return text
            whole, _, decimals = text.partition(b".")
            first = 1 + (value < 0)
            return b"%b.%b%be+%d" % (whole[:first], whole[first:], decimals, len(whole) - first)
    return _notation(value, *_digits(size)) if 0 < size < math.inf else b"%g" % value


def short_doubles(values: list[float]) -> list[bytes]:
    """Returns the text of each value, much faster than `short_double` if none has more than three decimals.

    Below 1e12, such a number is too far from the midpoint of two doubles for Grisu2's error to lengthen it.
    """
    parts = (_shortest(values)[1:-1] + b",").split(b".0,")
    if len(parts) > len(values):  # all are whole numbers
        return parts[:-1]
    text = b",".join(parts)
    shape = text.translate(_DIGITS_TO_ZERO)
    if any(map(shape.__contains__, (b".0000", b"0000000000000.", b"e", b"null"))):
        return list(map(short_double, values))
    return text[:-1].split(b",")


@cache
def _phases(binary_exponent: int) -> tuple[int, int, frozenset[int]]:
    """Returns a factor and a shift that turn a significand into its phase, and the phases at which Grisu2 may err.

    The *phase* is a double's position between two neighboring decimals, at the last place that is wider than the gap
    between doubles. Grisu2 may err if one of these decimals is half a gap away, or if the next digit is nearly a tie.
    """
    shift = 53 - binary_exponent
    scale = 10 ** math.floor(shift * math.log10(2))
    gap = scale / 2**shift
    points = (gap / 2, 1 - gap / 2, *((digit + 0.5) / 10 for digit in range(10)))
    spans = ([int((point + error) * _PHASES) for error in (-gap * _ERROR_MAX, gap * _ERROR_MAX)] for point in points)
    return scale * _PHASES, shift, frozenset(phase for first, last in spans for phase in range(first, last + 1))


def _notation(value: float, digits: bytes, exponent: int) -> bytes:
    """Formats `value`, whose size is `digits * 10**exponent`, in scientific notation where Redis uses that."""
    sign, leading = b"-" if value < 0 else b"", exponent + len(digits) - 1
    if 0 <= exponent < 8:
        return sign + digits + b"0" * exponent
    if exponent < 0 and (exponent > -7 or -4 < leading < 4):
        digits = digits.zfill(1 - exponent)
        return b"%b%b.%b" % (sign, digits[:exponent], digits[exponent:])
    return b"%b%c%b%be%+d" % (sign, digits[0], b"." if len(digits) > 1 else b"", digits[1:], leading)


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
