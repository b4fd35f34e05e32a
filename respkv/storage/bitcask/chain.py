"""Chains: how the keydir locates a key's base record and the deltas written since (`respkv.storage.delta`).

A chain is one int. From the most significant end, it holds the 64-bit locations of its records, the newest last; one
bit that says whether the newest record is an empty delta; and twelve set bits. A chain is therefore larger than any
location, and its size field (the low twelve bits) reads as 4095, "size unknown". Code that handles only locations with
a known size thus skips chains without an extra test.
"""

from __future__ import annotations

from struct import unpack

from respkv.storage.columns import OFFSET_SHIFT, SIZE_MASK
from respkv.storage.delta import EMPTY, JOINED

CHAIN_MIN = 1 << 64
"""Keydir entries of at least this value are chains; smaller ones are locations."""

_ENDS_EMPTY = 1 << OFFSET_SHIFT
_LINKS_SHIFT = OFFSET_SHIFT + 1


def extended(before: int, location: int, field: int) -> int:
    """Returns the chain that adds the delta at `location` to `before`, which is a location or a chain. `field` is the
    delta's `expire_ms` field, whose flags say whether it is empty and whether it replaces all earlier deltas."""
    if before >= CHAIN_MIN:
        ends_empty, before = before & _ENDS_EMPTY, before >> _LINKS_SHIFT
        if ~field & JOINED:
            before >>= (before.bit_length() - 1) // 64 * 64
        elif ends_empty:
            before >>= 64
    link = location << _LINKS_SHIFT | (_ENDS_EMPTY if ~field & EMPTY else 0) | SIZE_MASK
    return before << 64 + _LINKS_SHIFT | link  # each operation on `before` copies the whole chain


def links(entry: int) -> list[int]:
    """Returns the locations in a keydir entry, which is a location or a chain, the newest first."""
    if entry < CHAIN_MIN:
        return [entry]
    count = (entry.bit_length() - _LINKS_SHIFT + 63) // 64
    return list(unpack(f"<{count}Q", (entry >> _LINKS_SHIFT).to_bytes(8 * count, "little")))


def newest(entry: int) -> int:
    """Returns the location of the newest record in a keydir entry."""
    return entry >> _LINKS_SHIFT & CHAIN_MIN - 1 if entry >= CHAIN_MIN else entry


def oldest(entry: int) -> int:
    """Returns the location of the base record in a keydir entry."""
    if entry < CHAIN_MIN:
        return entry
    return entry >> _LINKS_SHIFT + (entry.bit_length() - _LINKS_SHIFT - 1) // 64 * 64


def delta_count(entry: int) -> int:
    """Returns the number of deltas in a keydir entry, without a final empty one."""
    if entry < CHAIN_MIN:
        return 0
    return (entry.bit_length() - _LINKS_SHIFT - 1) // 64 - bool(entry & _ENDS_EMPTY)


def link_at(entry: int, position: int) -> int:
    """Returns the location of the delta at `position`, where 0 is the oldest, or for -1 that of the base."""
    if entry < CHAIN_MIN:
        return entry
    return entry >> _LINKS_SHIFT + ((entry.bit_length() - _LINKS_SHIFT - 1) // 64 - position - 1) * 64 & CHAIN_MIN - 1


def base_of(chain: int) -> int:
    """Returns the location of the base if only the expiry has changed since, otherwise `chain` itself."""
    base = chain >> _LINKS_SHIFT + 64
    return base if chain & _ENDS_EMPTY and base < CHAIN_MIN else chain


def relinked(chain: int, old: int, new: int) -> int:
    """Returns the chain with the location `old` replaced by `new`, or unchanged if it does not contain `old`."""
    found = links(chain)
    return chain + (new - old << 64 * found.index(old) + _LINKS_SHIFT) if old in found else chain
