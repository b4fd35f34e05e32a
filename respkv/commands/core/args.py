"""Parses command arguments as Redis does: integers, floats, expiry times and cursors."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from math import inf
from typing import Final

from respkv.keyspace.system import DATABASES_MAX
from respkv.replies import errors
from respkv.replies.reply import RespError

INT_MIN: Final = -(1 << 63)
INT_MAX: Final = (1 << 63) - 1
INT32_MAX: Final = (1 << 31) - 1
_INT_BYTES_MAX: Final = 20
_DOUBLE_DIGITS: Final = 300  # a number with fewer digits cannot overflow a double
_TIMES_CACHED: Final = 1024  # clients tend to repeat the same expiry times
_INT32_MIN: Final = -(1 << 31)
_UNSIGNED_MAX: Final = (1 << 64) - 1


def integer(text: bytes) -> int:
    """Parses a signed 64-bit integer in canonical form: no spaces, plus sign, leading zeros or `-0` (string2ll).

    Raises RespError (not an integer or out of range).
    """
    if text.isdigit() and (text >= b"1" or text == b"0") and len(text) < _INT_BYTES_MAX - 1:  # the common case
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


def integer_or_error(text: bytes, error_text: str) -> int:
    """Parses an integer like `integer`, but raises RespError with the command's own `error_text`."""
    try:
        return integer(text)
    except RespError:
        raise errors.generic(error_text) from None


def at_least(minimum: int, text: bytes, error_text: str) -> int:
    """Parses an integer that is at least `minimum`. Raises RespError with `error_text` for anything else."""
    value = integer_or_error(text, error_text)
    if value < minimum:
        raise errors.generic(error_text)
    return value


def parse_timeout_ms(text: bytes) -> int:
    """Parses a timeout in milliseconds, as WAIT and XREAD take it. Raises RespError (not an integer; negative)."""
    timeout_ms = integer_or_error(text, "timeout is not an integer or out of range")
    if timeout_ms < 0:
        raise errors.generic("timeout is negative")
    return timeout_ms


def strtod(text: bytes) -> float | None:
    """Parses all of `text` as strtod(3) does. Returns None if it is not a number.

    Leading whitespace and hexadecimal are accepted, and overflow yields infinity.
    """
    try:
        value = float(text)
    except ValueError:
        return _hexadecimal(text)
    if text.isdigit():
        return value
    return None if b"_" in text or text[-1:].isspace() else value  # only Python accepts these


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
    """Parses a double that neither overflows nor underflows, or an explicit infinity.

    Raises RespError (not a valid float).
    """
    if text.isdigit() and len(text) < _DOUBLE_DIGITS:
        return float(text)
    value = strtod(text)
    if value is None or text[:1].isspace() or not (0 < abs(value) < inf or _is_exact(text)):
        raise errors.not_float()
    return value


def _is_exact(text: bytes) -> bool:
    """Whether `text`, which parsed as zero, infinity or NaN, literally denotes zero or infinity."""
    digits = text.lower().lstrip(b"+-")
    digits, exponent = (digits[2:], b"p") if digits.startswith(b"0x") else (digits, b"e")
    return digits[:1] == b"i" or not digits.partition(exponent)[0].strip(b"0.")


def wrap64(value: int) -> int:
    """Wraps `value` to a signed 64-bit integer, as overflow does in C."""
    return ((value - INT_MIN) & _UNSIGNED_MAX) + INT_MIN


def integer_between(text: bytes, minimum: int, maximum: int) -> int:
    """Parses an integer from `minimum` to `maximum`, inclusive. Raises RespError (not an integer; out of range)."""
    value = integer(text)
    if not minimum <= value <= maximum:
        raise errors.generic(f"value is out of range, value must between {minimum} and {maximum}")
    return value


def database(text: bytes, count: int = DATABASES_MAX) -> int:
    """Parses a database index below `count`. Raises RespError (not an integer; out of range)."""
    index = integer_between(text, _INT32_MIN, INT32_MAX)
    if not 0 <= index < count:
        raise errors.db_out_of_range()
    return index


def scan_cursor(text: bytes) -> int:
    """Parses a SCAN cursor as Redis does, with strtoul(3): a sign, leading zeros and the empty string are accepted.

    Raises RespError (invalid cursor).
    """
    if not text or (len(text) < _INT_BYTES_MAX and text.isdigit()):
        return int(text or b"0")
    digits = text[1:] if text[:1] in b"+-" else text
    stripped = digits.lstrip(b"0")
    if not digits.isdigit() or len(stripped) > _INT_BYTES_MAX or int(digits[-_INT_BYTES_MAX:]) > _UNSIGNED_MAX:
        raise errors.invalid_cursor()
    value = int(stripped or b"0")
    return -value & _UNSIGNED_MAX if text[:1] == b"-" else value


def pop_count(options: Sequence[bytes]) -> int:
    """Parses the `[COUNT count]` that ends LMPOP and ZMPOP. The default is 1."""
    if not options:
        return 1
    if len(options) < 2 or options[0].upper() != b"COUNT":
        raise errors.syntax()
    count = at_least(1, options[1], "count should be greater than 0")
    if len(options) > 2:
        raise errors.syntax()
    return count


@lru_cache(_TIMES_CACHED)
def to_milliseconds(name: str, text: bytes, unit_ms: int) -> int:
    """Converts the time argument of EXPIRE and its variants, which may be negative, from units of `unit_ms` to ms.

    `name` is the command's name, for error messages.
    """
    value = integer(text)
    if unit_ms != 1 and not -(-INT_MIN // unit_ms) <= value <= INT_MAX // unit_ms:
        raise errors.invalid_expire(name)
    return value * unit_ms


def expire_at(name: str, text: bytes, unit_ms: int, base_ms: int) -> int:
    """Converts the time argument of SET or a variant to an expiry time in ms: `base_ms` plus `text` times `unit_ms`.

    `text` must be positive. The result is in shard time. For a TTL, `base_ms` is the current shard time. For EXAT and
    PXAT, it is how far shard time is ahead of Unix time, normally 0.

    Raises RespError (not an integer; invalid expire time in command `name`).
    """
    at_ms = to_milliseconds(name, text, unit_ms)
    if not 0 < at_ms <= INT_MAX - base_ms:
        raise errors.invalid_expire(name)
    return at_ms + base_ms
