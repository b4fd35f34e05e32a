"""The values of properties: their conversions, their order and their form in a reply.

A value is a number, a string, null or a flat list of those. A property that a row lacks is *missing*, not null.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Callable
from typing import Any, Final

from respkv.replies.reply import Reply

Scalar = float | bytes | None
Value = Scalar | tuple[Scalar, ...]
Properties = dict[bytes, Value]

_NUMBER_BYTES_MAX: Final = 400
_INVERTED: Final = bytes(range(255, -1, -1))


def to_number(value: Value) -> float | None:
    """The number that `value` is or spells, or None."""
    if isinstance(value, float):
        return value
    if not isinstance(value, bytes) or len(value) > _NUMBER_BYTES_MAX or b"_" in value:
        return None
    try:
        return float(value)
    except ValueError:
        return None


def to_text(value: Value) -> bytes:
    """Formats a number as Redis's search does: a 64-bit integer in full, and any other with 12 significant digits."""
    if isinstance(value, float):
        return b"%d" % value if value.is_integer() and abs(value) < 2**63 else b"%.12g" % value
    return b",".join(map(to_text, value)) if isinstance(value, tuple) else value or b""


def from_json(value: Any, to_json: Callable[[Any], bytes]) -> Scalar:
    """Converts a JSON value as Redis does: a boolean is 1 or 0, and an array or an object is its text."""
    if isinstance(value, int | float):
        return float(value)
    if isinstance(value, str):
        return value.encode()
    return None if value is None else to_json(value)


def to_reply(value: Value) -> Reply:
    if isinstance(value, tuple):
        return [to_reply(item) for item in value]
    return None if value is None else to_text(value)


def items_of(value: Value) -> tuple[Scalar, ...]:
    """The items of a list, or any other value as the only item. Null has no items."""
    if isinstance(value, tuple):
        return value
    return () if value is None else (value,)


def size_bytes(value: Value) -> int:
    """Roughly the memory that `value` takes."""
    if isinstance(value, bytes):
        return len(value)
    return sum(map(size_bytes, value)) + 32 * len(value) if isinstance(value, tuple) else 8


def rank_of(value: Value, *, descending: bool = False) -> bytes:
    """Encodes `value` so that bytes compare like values: numbers, NaN, strings, then lists.

    Null is last in both directions. No rank is a prefix of another, so ranks can be concatenated.
    """
    if value is None:
        return b"\xff"
    if isinstance(value, bytes):
        rank = b"\x03" + value.replace(b"\x00", b"\x00\x01") + b"\x00\x00"
    elif isinstance(value, tuple):
        rank = b"\x04" + b"".join(map(rank_of, value)) + b"\x00"
    elif math.isnan(value):
        rank = b"\x02"
    elif value < 0:
        rank = b"\x01" + struct.pack(">d", value).translate(_INVERTED)
    else:
        rank = b"\x01" + struct.pack(">d", -abs(value))  # sets the sign bit, also for zero
    return rank.translate(_INVERTED) if descending else rank
