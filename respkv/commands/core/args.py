"""Reading arguments as Redis reads them: strict integers, expiry times, cursors."""

from __future__ import annotations

from functools import lru_cache
from math import inf
from typing import Final

from respkv import errors
from respkv.keyspace.system import DATABASES_MAX
from respkv.reply import RespError

INT_MIN: Final = -(1 << 63)
INT_MAX: Final = (1 << 63) - 1
INT32_MAX: Final = (1 << 31) - 1
_INT_BYTES_MAX: Final = 20
_DOUBLE_DIGITS: Final = 300  # no number with fewer is too large
_TIMES_CACHED: Final = 1024  # clients ask for the same ones again and again
_INT32_MIN: Final = -(1 << 31)
_UNSIGNED_MAX: Final = (1 << 64) - 1


def integer(text: bytes) -> int:
    """A 64-bit signed integer in its one canonical spelling: no spaces, plus, leading zeros or `-0` (string2ll).

    Raises RespError (not an integer or out of range).
    """
    if text.isdigit() and text >= b"1" and len(text) < _INT_BYTES_MAX - 1:  # nearly all that clients send
        return int(text)
    if len(text) <= _INT_BYTES_MAX:
        try:
            value = int(text)
        except ValueError:
            pass
        else:
            if INT_MIN <= value <= INT_MAX and b"%d" % value == text:
                return value
    raise errors.not_integer()


def integer_else(text: bytes, refusal: str) -> int:
    """`integer`, with a text of the command's own when it is none. Raises RespError."""
    try:
        return integer(text)
    except RespError:
        raise errors.generic(refusal) from None


def at_least(least: int, text: bytes, refusal: str) -> int:
    """An integer that is not less, with a text of the command's own for everything else. Raises RespError."""
    value = integer_else(text, refusal)
    if value < least:
        raise errors.generic(refusal)
    return value


def strtod(text: bytes) -> float | None:
    """What strtod(3) makes of all of `text`, with the spaces before it: also hexadecimal numbers, and infinity for what
    is too large. None if it is no number."""
    try:
        value = float(text)
    except ValueError:
        return _hexadecimal(text)
    if text.isdigit():
        return value
    return None if b"_" in text or text[-1:].isspace() else value  # which only Python takes


def _hexadecimal(text: bytes) -> float | None:
    if b"x" not in text.lower() or text[-1:].isspace():
        return None
    try:
        return float.fromhex(text.decode("ascii"))
    except OverflowError:
        return -inf if text.lstrip()[:1] == b"-" else inf
    except ValueError:
        return None


def double(text: bytes) -> float:
    """A number that is not too large or too small for a double, or an infinity by its name.

    Raises RespError (not a valid float).
    """
    if text.isdigit() and len(text) < _DOUBLE_DIGITS:
        return float(text)
    value = strtod(text)
    if value is None or text[:1].isspace() or not (0 < abs(value) < inf or _is_exact(text)):
        raise errors.not_float()
    return value


def _is_exact(text: bytes) -> bool:
    """Of a text that is read as zero, infinity or NaN: whether it says one of the first two."""
    digits = text.lower().lstrip(b"+-")
    digits, exponent = (digits[2:], b"p") if digits.startswith(b"0x") else (digits, b"e")
    return digits[:1] == b"i" or not digits.partition(exponent)[0].strip(b"0.")


def wrap64(value: int) -> int:
    """What a signed 64-bit integer of C makes of a sum or product."""
    return ((value - INT_MIN) & _UNSIGNED_MAX) + INT_MIN


def integer_between(text: bytes, least: int, most: int) -> int:
    """`integer` from `least` to `most`. Raises RespError (not an integer; out of range)."""
    value = integer(text)
    if not least <= value <= most:
        raise errors.generic(f"value is out of range, value must between {least} and {most}")
    return value


def database(text: bytes, count: int = DATABASES_MAX) -> int:
    """The number of a database, below `count`. Raises RespError (not an integer; out of range)."""
    index = integer_between(text, _INT32_MIN, INT32_MAX)
    if not 0 <= index < count:
        raise errors.db_out_of_range()
    return index


def scan_cursor(text: bytes) -> int:
    """A SCAN cursor as strtoul(3) reads it, which Redis uses here: signs and leading zeros are allowed, even nothing.

    Raises RespError (invalid cursor).
    """
    if not text:
        return 0
    digits = text[1:] if text[:1] in b"+-" else text
    stripped = digits.lstrip(b"0")
    if not digits.isdigit() or len(stripped) > _INT_BYTES_MAX or int(digits[-_INT_BYTES_MAX:]) > _UNSIGNED_MAX:
        raise errors.invalid_cursor()
    value = int(stripped or b"0")
    return -value & _UNSIGNED_MAX if text[:1] == b"-" else value


@lru_cache(_TIMES_CACHED)
def to_milliseconds(name: str, text: bytes, unit_ms: int) -> int:
    """A time of EXPIRE's family in ms, negative allowed. `name` is the command for the error."""
    value = integer(text)
    if unit_ms != 1 and not -(-INT_MIN // unit_ms) <= value <= INT_MAX // unit_ms:
        raise errors.invalid_expire(name)
    return value * unit_ms


def expire_at(name: str, text: bytes, unit_ms: int, base_ms: int) -> int:
    """The expiry of SET's family as Unix time in ms: `text` units after `base_ms`, more than zero.

    Raises RespError (not an integer; invalid expire time in command `name`).
    """
    at_ms = to_milliseconds(name, text, unit_ms)
    if not 0 < at_ms <= INT_MAX - base_ms:
        raise errors.invalid_expire(name)
    return at_ms + base_ms
