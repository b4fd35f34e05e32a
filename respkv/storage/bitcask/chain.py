"""Chains: how the keydir locates a key's base record and the deltas written since (`respkv.storage.delta`).

A chain is one int. From the top, it holds the locations of its records, 64 bits each, the newest lowest; one bit that
tells whether the newest record is an empty delta; and twelve set bits. So a chain is larger than any location, and code
that reads its size field sees the value that means "large" and takes the slow path.
"""

from __future__ import annotations

from struct import unpack

from respkv.storage.columns import OFFSET_SHIFT, SIZE_MASK
from respkv.storage.delta import EMPTY, JOINED

CHAIN_MIN = 1 << 64
"""Ints in the keydir from here on are chains, below it locations."""

_ENDS_EMPTY = 1 << OFFSET_SHIFT
_LINKS_SHIFT = OFFSET_SHIFT + 1


def extended(before: int, location: int, field: int) -> int:
    """The chain of `before`, a location or a chain, and the delta at `location`."""
    if before >= CHAIN_MIN:
        ends_empty, before = before & _ENDS_EMPTY, before >> _LINKS_SHIFT
        if ~field & JOINED:
            before >>= (before.bit_length() - 1) // 64 * 64
        elif ends_empty:
            before >>= 64
    return (before << 64 | location) << _LINKS_SHIFT | (_ENDS_EMPTY if ~field & EMPTY else 0) | SIZE_MASK


def links(place: int) -> list[int]:
    """The locations of a key's records, the newest first. `place`: what the keydir has of the key."""
    if place < CHAIN_MIN:
        return [place]
    count = (place.bit_length() - _LINKS_SHIFT + 63) // 64
    return list(unpack(f"<{count}Q", (place >> _LINKS_SHIFT).to_bytes(8 * count, "little")))


def newest(place: int) -> int:
    """The first of `links`."""
    return place >> _LINKS_SHIFT & CHAIN_MIN - 1 if place >= CHAIN_MIN else place


def base_of(chain: int) -> int:
    """The location of the base if nothing but the expiry was changed since, else `chain`."""
    base = chain >> _LINKS_SHIFT + 64
    return base if chain & _ENDS_EMPTY and base < CHAIN_MIN else chain


def relinked(chain: int, old: int, new: int) -> int:
    """The chain with another location in the place of `old`, if that is there."""
    found = links(chain)
    return chain + (new - old << 64 * found.index(old) + _LINKS_SHIFT) if old in found else chain
