"""LZF, the compression of strings in Redis's RDB format.

The library `lzf` is optional from Python 3.15 on. Without it, strings are decompressed in Python, and are written
uncompressed, as by Redis with `rdbcompression no`. LZF data is a sequence of these items:

| bits                         | meaning                                                        |
| ---------------------------- | -------------------------------------------------------------- |
| `000LLLLL`                   | the next L + 1 bytes are literal                               |
| `LLLDDDDD DDDDDDDD`          | repeat L + 2 bytes, from D + 1 bytes before the output's end   |
| `111DDDDD LLLLLLLL DDDDDDDD` | the same for L + 9 bytes                                       |
"""

from __future__ import annotations

from typing import Final

from respkv.keyspace.suspension import Check

try:
    import lzf
except ImportError:
    lzf = None

_SLICE_BYTES: Final = 2 << 10  # of compressed data between two checks


def compress(value: bytes, bytes_max: int) -> bytes | None:
    """Returns `value` compressed, or None if that takes more than `bytes_max` bytes or the library is missing."""
    return None if lzf is None else lzf.compress(value, bytes_max)


def decompress(packed: bytes, value_bytes: int, check: Check) -> bytes | None:
    """Returns the decompressed data, or None if `packed` is invalid or does not expand to `value_bytes` bytes."""
    try:
        value = _decompress(packed, value_bytes, check) if lzf is None else lzf.decompress(packed, value_bytes)
    except (ValueError, OverflowError, IndexError):
        return None
    return value if value is not None and len(value) == value_bytes else None


def _decompress(packed: bytes, bytes_max: int, check: Check) -> bytes | None:
    """Raises IndexError if a repetition is truncated."""
    value, at, check_at = bytearray(), 0, _SLICE_BYTES
    while at < len(packed) and len(value) < bytes_max:
        if at >= check_at:
            check_at = at + _SLICE_BYTES
            check()
        first = packed[at]
        if first < 32:
            value += packed[at + 1 : at + first + 2]
            at += first + 2
            continue
        length = (first >> 5) + 2
        if length == 9:
            at += 1
            length += packed[at]
        distance = ((first & 31) << 8 | packed[at + 1]) + 1
        at += 2
        start = len(value) - distance
        if start < 0:
            return None
        if distance >= length:
            value += value[start : start + length]
        else:  # it also repeats its own output
            value += (value[start:] * (length // distance + 1))[:length]
    return bytes(value) if at == len(packed) else None
