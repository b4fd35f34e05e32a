"""Maps a key to its hash slot, exactly as Redis Cluster does.

The slot is the CRC16 (XMODEM: polynomial 0x1021, initial value 0) of the key modulo 16384. If at least one byte lies
between the key's first `{` and the first `}` after it, only those bytes (the *hash tag*) are hashed, which lets a
client put related keys on one shard. Source: Redis Cluster specification, "Hash tags".
"""

from __future__ import annotations

from binascii import crc_hqx
from collections.abc import Iterable
from typing import Final

SLOTS: Final = 16384
OPEN: Final = ord("{")


def slot_of(key: bytes) -> int:
    """Returns the slot of `key`, from 0 to 16383."""
    if OPEN in key:  # searching for an int is more than twice as fast as searching for one-byte bytes
        start = key.index(b"{") + 1
        end = key.find(b"}", start)
        if end > start:
            key = key[start:end]
    return crc_hqx(key, 0) & 16383


def as_ranges(slots: Iterable[int]) -> tuple[tuple[int, int], ...]:
    """Returns ascending slots as inclusive ranges (first, last)."""
    ranges: list[tuple[int, int]] = []
    for slot in slots:
        if ranges and ranges[-1][1] == slot - 1:
            ranges[-1] = (ranges[-1][0], slot)
        else:
            ranges.append((slot, slot))
    return tuple(ranges)
