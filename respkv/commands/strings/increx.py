"""INCREX: a counter with bounds and an expiry, which implements a rate limit or quota in one command.

It counts like INCRBY or, with BYFLOAT, like INCRBYFLOAT. Both modes use `longdouble`, an emulation of C's 80-bit long
double, because a long double represents every 64-bit integer, and the sum or difference of any two, exactly.
"""

from __future__ import annotations

import math
from typing import Final

from respkv.commands.core import longdouble
from respkv.commands.core.args import INT_MAX, INT_MIN, integer_or_error
from respkv.commands.core.context import Context
from respkv.commands.core.longdouble import LongDouble
from respkv.commands.core.table import command
from respkv.commands.strings.strings import EXPIRE_OPTIONS, Options
from respkv.keyspace.db import NO_EXPIRY, Db
from respkv.keyspace.events import GENERIC, STRING
from respkv.replies import errors
from respkv.replies.reply import Decimal, Reply

_WITH_TEXT: Final = frozenset((*EXPIRE_OPTIONS, b"BYINT", b"BYFLOAT", b"LBOUND", b"UBOUND"))
_EXCLUSIVE: Final = (
    frozenset((b"BYINT", b"BYFLOAT")),
    frozenset((*EXPIRE_OPTIONS, b"PERSIST")),
    frozenset((b"PERSIST", b"ENX")),
)
_KNOWN: Final = _WITH_TEXT | {b"SATURATE", b"ENX", b"PERSIST"}


def _options(args: list[bytes]) -> tuple[dict[bytes, bytes], LongDouble]:
    """Parses the arguments after the key into a dict (option to argument) and the increment. Raises RespError."""
    found: dict[bytes, bytes] = {}
    increment: LongDouble = (1, 0)
    words = iter(args)
    for word in words:
        option = word.upper()
        text = next(words, None) if option in _WITH_TEXT else b""
        excluded = {option}.union(*(group for group in _EXCLUSIVE if option in group))
        if option not in _KNOWN or text is None or not excluded.isdisjoint(found):
            raise errors.syntax()
        found[option] = text
        if option in (b"BYINT", b"BYFLOAT"):
            increment = _Numbers(option == b"BYFLOAT").parse(text, "Increment")
            if isinstance(increment, float):
                raise errors.generic("BYFLOAT increment cannot be Infinity")
    return found, increment


class _Numbers:
    """Parses and formats the counter's numbers: 64-bit integers, or long doubles if `is_float` is set."""

    def __init__(self, is_float: bool) -> None:
        self.is_float = is_float
        self.minimum: LongDouble = longdouble.minus(longdouble.MAX) if is_float else (INT_MIN, 0)
        self.maximum: LongDouble = longdouble.MAX if is_float else (INT_MAX, 0)

    def parse(self, text: bytes, what: str) -> LongDouble:
        """Parses a number. Raises RespError, whose message refers to the number as `what`."""
        if not self.is_float:
            return integer_or_error(text, f"{what} is not an integer or out of range"), 0
        found = longdouble.parse(text)
        if found is None:
            raise errors.generic(f"{what} is not a valid float")
        return found

    def text(self, value: LongDouble) -> bytes:
        assert not isinstance(value, float)
        return longdouble.text_of(value)

    def reply(self, value: LongDouble) -> Reply:
        text = self.text(value)
        return Decimal(text) if self.is_float else int(text)


@command(
    "INCREX",
    arity=-2,
    flags="write denyoom fast",
    keys=(1, 1, 1),
    access="RW access update",
    group="string",
    since="8.8.0",
    summary="Increment a number within bounds and set its expiry",
    syntax="key [increment: BYFLOAT float:double | BYINT integer] [SATURATE] [LBOUND lowerbound:double] "
    "[UBOUND upperbound:double] [expiration: EX seconds:integer | PX milliseconds:integer | "
    "EXAT unix-time-seconds:unix-time | PXAT unix-time-milliseconds:unix-time | PERSIST] [ENX]",
)
def increx(db: Db, args: list[bytes], ctx: Context) -> Reply:
    """Increments a counter, and returns its new value and the increment that was applied.

    A result outside the bounds leaves the value unchanged, unless SATURATE clamps it to the bound.
    """
    key, (options, increment) = args[1], _options(args[2:])
    numbers = _Numbers(b"BYFLOAT" in options)
    lower, upper = _bounds(numbers, options)
    at_ms = _expiry(db, options)
    text, old_ms = db.string_and_expiry(key)
    old = numbers.parse(b"0" if text is None else text, "value")
    if isinstance(old, float):
        raise errors.generic("value cannot be Infinity")
    total = longdouble.add(old, increment)
    if total is None:  # overflow
        total = -math.inf if longdouble.is_less(increment, (0, 0)) else math.inf
    bounded = _clamp(total, lower, upper)
    if bounded != total:
        if b"SATURATE" not in options:
            return [numbers.reply(old), numbers.reply((0, 0))]
        total = bounded
    _write(db, key, numbers, total, old_ms, at_ms, options)
    return [numbers.reply(total), numbers.reply(longdouble.add(total, longdouble.minus(old)) or (0, 0))]


def _bounds(numbers: _Numbers, options: dict[bytes, bytes]) -> tuple[LongDouble, LongDouble]:
    """Returns LBOUND and UBOUND, which default to and are clamped to the counter type's range. Raises RespError."""
    lower = numbers.parse(options[b"LBOUND"], "LBOUND") if b"LBOUND" in options else numbers.minimum
    upper = numbers.parse(options[b"UBOUND"], "UBOUND") if b"UBOUND" in options else numbers.maximum
    if longdouble.is_less(upper, lower):
        raise errors.generic("LBOUND can't be greater than UBOUND")
    return _clamp(lower, numbers.minimum, numbers.maximum), _clamp(upper, numbers.minimum, numbers.maximum)


def _expiry(db: Db, options: dict[bytes, bytes]) -> int:
    """Returns the expiry time in ms that EX, PX, EXAT or PXAT requests, or NO_EXPIRY without one. Raises RespError."""
    if b"ENX" in options and options.keys().isdisjoint(EXPIRE_OPTIONS):
        raise errors.generic("ENX flag requires an expiration")
    requested = Options()
    for kind in options.keys() & EXPIRE_OPTIONS.keys():
        requested.expire_kind, requested.expire_text = kind, options[kind]
    return requested.at_ms("increx", db)


def _clamp(value: LongDouble, lower: LongDouble, upper: LongDouble) -> LongDouble:
    if longdouble.is_less(value, lower):
        return lower
    return upper if longdouble.is_less(upper, value) else value


def _write(
    db: Db, key: bytes, numbers: _Numbers, total: LongDouble, old_ms: int, at_ms: int, options: dict[bytes, bytes]
) -> None:
    expires = at_ms != NO_EXPIRY and not (b"ENX" in options and old_ms != NO_EXPIRY)
    if expires and at_ms <= db.now_ms:
        db.delete(key)
        db.notify(GENERIC, b"del", key)
        return
    persists = b"PERSIST" in options
    db.set_string(key, numbers.text(total), at_ms if expires else NO_EXPIRY if persists else old_ms)
    db.notify(STRING, b"incrbyfloat" if numbers.is_float else b"incrby", key)
    if expires:
        db.notify(GENERIC, b"expire", key)
    elif persists and old_ms != NO_EXPIRY:
        db.notify(GENERIC, b"persist", key)
