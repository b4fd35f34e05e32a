"""Converts stream entry IDs between their text form, `milliseconds-sequence`, and their stored form of 16 bytes."""

from __future__ import annotations

from struct import Struct
from typing import Final

import msgspec

from respkv.keyspace.collections.rows import ID_MIN
from respkv.keyspace.collections.streams import ID_MAX
from respkv.replies import errors

_HALF_MAX: Final = (1 << 64) - 1
_ID: Final = Struct(">QQ")  # milliseconds and sequence
_BOUNDS: Final = {b"-": ID_MIN, b"+": ID_MAX}


def format_id(entry_id: bytes) -> bytes:
    """Formats a stored ID as `milliseconds-sequence`."""
    return b"%d-%d" % _ID.unpack(entry_id)


def after(entry_id: bytes) -> bytes | None:
    """Returns the smallest possible ID above `entry_id`, or None if `entry_id` is the maximum."""
    return None if entry_id == ID_MAX else (int.from_bytes(entry_id, "big") + 1).to_bytes(16, "big")


def before(entry_id: bytes) -> bytes | None:
    """Returns the largest possible ID below `entry_id`, or None if `entry_id` is the minimum."""
    return None if entry_id == ID_MIN else (int.from_bytes(entry_id, "big") - 1).to_bytes(16, "big")


def _half(text: bytes) -> int:
    text = text.removeprefix(b"+")  # Redis accepts a plus sign
    if text.isdigit() and len(text) <= 20 and (number := int(text)) <= _HALF_MAX:
        return number
    raise errors.generic("Invalid stream ID specified as stream command argument")


def parse_id(text: bytes, sequence: int = 0) -> bytes:
    """Parses an ID. `sequence` is used if the text has only milliseconds. Raises RespError."""
    ms, dash, rest = text.partition(b"-")
    return _ID.pack(_half(ms), _half(rest) if dash else sequence)


def parse_bound(text: bytes, sequence: int = 0) -> bytes:
    """Parses an ID like `parse_id`, but also accepts `-` and `+` for the minimum and maximum ID."""
    return _BOUNDS.get(text) or parse_id(text, sequence)


def parse_start(text: bytes) -> bytes:
    """Parses the start of a range into an inclusive ID. A leading `(` excludes the given ID. Raises RespError."""
    if not text.startswith(b"(") or len(text) == 1:
        return parse_bound(text)
    found = after(parse_id(text[1:]))
    if found is None:
        raise errors.generic("invalid start ID for the interval")
    return found


def parse_end(text: bytes) -> bytes:
    """Parses the end of a range into an inclusive ID. A leading `(` excludes the given ID. Raises RespError."""
    if not text.startswith(b"(") or len(text) == 1:
        return parse_bound(text, _HALF_MAX)
    found = before(parse_id(text[1:], _HALF_MAX))
    if found is None:
        raise errors.generic("invalid end ID for the interval")
    return found


class NewId(msgspec.Struct, frozen=True, gc=False):
    """The ID argument of XADD: `*`, `ms-*` or a complete ID. Parts to be generated are None."""

    ms: int | None
    sequence: int | None

    @classmethod
    def parse(cls, text: bytes) -> NewId:
        """Parses the ID argument of XADD. Raises RespError."""
        if text == b"*":
            return AUTOMATIC
        ms, dash, rest = text.partition(b"-")
        if dash and rest == b"*":
            return cls(_half(ms), None)
        return cls(_half(ms), _half(rest) if dash else 0)

    def following(self, last: bytes, now_ms: int) -> bytes | None:
        """Returns the ID for a new entry in a stream whose last ID is `last`, or None if no higher ID matches.

        `now_ms` is the current Unix time, from which `*` generates the ID.
        """
        last_ms, last_sequence = _ID.unpack(last)
        if self.ms is None:
            return _ID.pack(now_ms, 0) if now_ms > last_ms else after(last)
        if self.sequence is not None:
            found = _ID.pack(self.ms, self.sequence)
        elif self.ms != last_ms:
            found = _ID.pack(self.ms, 0)
        elif last_sequence == _HALF_MAX:
            return None
        else:
            found = _ID.pack(self.ms, last_sequence + 1)
        return found if found > last else None


AUTOMATIC: Final = NewId(None, None)
