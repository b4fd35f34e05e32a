"""Packed leaves: keys with their keydir entries and expiries, in a few flat arrays instead of an object for each.

A key takes a *row*: 14 bytes plus its length, and 8 more if any key of the leaf has an expiry. A chain takes another 2
bytes, and 8 for each record.

A key is found by its *signature*, which is 16 bits of its hash. The signatures are the characters of a string, because
`str.find` is Python's only fast search for an item of that size.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Iterator, Sequence
from io import BytesIO
from itertools import accumulate, compress, count, islice, repeat
from operator import and_, itemgetter, sub
from typing import Final, TypeVar

from respkv.storage.bitcask.chain import CHAIN_MIN
from respkv.storage.columns import SIZE_MASK

SIGNATURE_MASK: Final = 0xFFFF
# A row with a chain has `offset << 32 | length << 12` instead of a location. No location has the size 0.
_OFFSET_SHIFT: Final = 32
_LENGTH_SHIFT: Final = 12
_LENGTH_MASK: Final = (1 << _OFFSET_SHIFT - _LENGTH_SHIFT) - 1
_GARBAGE_BYTES_PER_ROW: Final = 8  # allowed in addition, so that a few busy keys do not compact the chains all the time

T = TypeVar("T")


def select(items: Sequence[T], indexes: Sequence[int]) -> Sequence[T]:
    """Returns the items at `indexes`. They are fetched in one tight loop, in which the CPU overlaps cache misses."""
    if not indexes:
        return ()
    return itemgetter(*indexes)(items) if len(indexes) > 1 else (items[indexes[0]],)


def split_keys(names: bytes | bytearray, lengths: Iterable[int]) -> Iterator[bytes]:
    """Splits concatenated keys, given their lengths."""
    return map(BytesIO(names).read, lengths)


class PackedLeaf:
    """Rows in the order of insertion. A deleted key keeps its row, with the location 0, until `subset` omits it.

    Attributes:
        locations: each row's location, or a reference to its chain.
        expiries: each row's expiry, or 0. It is empty until a row has one.
        size: the number of keys.
        expiring: the number of keys that have an expiry.
    """

    __slots__ = (
        "_chains",
        "_ends",
        "_garbage_bytes",
        "_signatures",
        "expiries",
        "expiring",
        "locations",
        "names",
        "size",
    )

    def __init__(
        self,
        signatures: str = "",
        names: bytes | bytearray = b"",
        ends: Iterable[int] = (0,),
        locations: Iterable[int] = (),
        expiries: Iterable[int] = (),
    ) -> None:
        """Takes the columns of distinct keys. Each column of numbers may be the bytes of an array."""
        self._signatures = signatures
        self.names = bytearray(names)
        self._ends = array("I", ends)  # the key of row r is `names[ends[r] : ends[r + 1]]`
        self.locations = array("Q", locations)
        self.expiries = array("q", expiries)
        self._chains = bytearray()
        self._garbage_bytes = 0  # of chains that were replaced
        self.size, self.expiring = len(signatures), len(self.expiries) - self.expiries.count(0)
        if not self.expiring:
            del self.expiries[:]

    @classmethod
    def of(cls, keys: Sequence[bytes], locations: Iterable[int], expiries: Iterable[int]) -> PackedLeaf:
        """Returns a leaf of distinct `keys`."""
        signatures = "".join(map(chr, map(and_, map(hash, keys), repeat(SIGNATURE_MASK))))
        return cls(signatures, b"".join(keys), list(accumulate(map(len, keys), initial=0)), locations, expiries)

    # --- one row

    def find(self, key: bytes) -> int:
        """Returns the row of `key`, which may have been deleted, or -1."""
        signature, ends = chr(hash(key) & SIGNATURE_MASK), self._ends
        row = self._signatures.find(signature)
        while row >= 0 and self.names[ends[row] : ends[row + 1]] != key:
            row = self._signatures.find(signature, row + 1)
        return row

    def key(self, row: int) -> bytes:
        return bytes(self.names[self._ends[row] : self._ends[row + 1]])

    def entry(self, row: int) -> int:
        """Returns a location or a chain; 0 if the key was deleted."""
        location = self.locations[row]
        return location if location & SIZE_MASK else _chain_at(self._chains, location)

    def put(self, key: bytes, entry: int, expire_ms: int, row: int) -> int:
        """Sets the entry and expiry of `key`, whose `row` is -1 if unknown. Returns the change of `expiring`."""
        if row < 0 and (signature := chr(hash(key) & SIGNATURE_MASK)) in self._signatures:
            row = self.find(key)
        if row < 0:  # `entry` is then no chain, because a delta needs a base
            self._signatures += signature
            self.names += key
            self._ends.append(len(self.names))
            self.locations.append(entry)
            self.size += 1
            if self.expiries:
                self.expiries.append(0)
            return self._set_expiry(-1, expire_ms) if expire_ms else 0
        before = self.locations[row]
        if not before:
            self.size += 1
        if entry < CHAIN_MIN and (before & SIZE_MASK or not before):
            self.locations[row] = entry
        else:
            self.set_entry(row, entry)
        return self._set_expiry(row, expire_ms) if expire_ms or self.expiring else 0

    def delete(self, row: int) -> int:
        """Deletes a stored key, and returns by how much `expiring` has changed."""
        self.size -= 1
        self.set_entry(row, 0)
        return self._set_expiry(row, 0) if self.expiring else 0

    def set_entry(self, row: int, entry: int) -> None:
        before, chains = self.locations[row], self._chains
        before_bytes = 0 if before & SIZE_MASK else before >> _LENGTH_SHIFT & _LENGTH_MASK
        if entry < CHAIN_MIN:
            self.locations[row] = entry
        else:
            data = entry.to_bytes((entry.bit_length() + 50) // 64 * 8 + 2)  # the same for any locations
            if len(data) == before_bytes:  # as when an expiry is renewed again
                chains[before >> _OFFSET_SHIFT : (before >> _OFFSET_SHIFT) + before_bytes] = data
                return
            self.locations[row] = len(chains) << _OFFSET_SHIFT | len(data) << _LENGTH_SHIFT
            chains += data
        self._garbage_bytes += before_bytes
        if 3 * self._garbage_bytes > len(chains) + 3 * _GARBAGE_BYTES_PER_ROW * len(self._signatures):
            self._copy_chains(chains)

    def _copy_chains(self, source: bytearray) -> None:
        """Copies the chains to which `locations` refer from `source`, and leaves the garbage behind."""
        self._chains, self._garbage_bytes = bytearray(), 0
        for row, at in [(row, at) for row, at in enumerate(self.locations) if not at & SIZE_MASK and at]:
            start, size_bytes = at >> _OFFSET_SHIFT, at >> _LENGTH_SHIFT & _LENGTH_MASK
            self.locations[row] = len(self._chains) << _OFFSET_SHIFT | size_bytes << _LENGTH_SHIFT
            self._chains += source[start : start + size_bytes]

    def _set_expiry(self, row: int, expire_ms: int) -> int:
        if not self.expiries:
            self.expiries = array("q", [0]) * len(self._signatures)
        change = (expire_ms > 0) - (self.expiries[row] > 0)
        self.expiries[row] = expire_ms
        self.expiring += change
        return change

    # --- many rows

    def subset(self, keys: list[bytes], positions: Sequence[int]) -> PackedLeaf:
        """Returns a leaf with the keys at `positions` of `keys`, which is `list(self)`, and no deleted ones."""
        rows = select(self._rows(self.locations, self.size), positions)
        expiries = select(self.expiries, rows) if self.expiring else ()
        leaf = PackedLeaf.of(select(keys, positions), select(self.locations, rows), expiries)
        if self._chains:
            leaf._copy_chains(self._chains)
        return leaf

    def _rows(self, column: array[int], size: int) -> Sequence[int]:
        """Returns the `size` rows that are not 0 in `column`."""
        return range(size) if size == len(column) else list(compress(count(), column))

    def keys_at(self, positions: Sequence[int], *, are_expiring: bool = False) -> list[bytes]:
        """Returns the keys at `positions` among all keys, or among those that have an expiry."""
        rows = self._rows(self.expiries, self.expiring) if are_expiring else self._rows(self.locations, self.size)
        return list(map(self.key, select(rows, positions)))

    def keys_where(self, column: Iterable[int]) -> Iterator[bytes]:
        """Yields the keys of the rows that are not 0 in `column`."""
        return compress(split_keys(self.names, map(sub, islice(self._ends, 1, None), self._ends)), column)

    def __iter__(self) -> Iterator[bytes]:
        return self.keys_where(self.locations)

    def __len__(self) -> int:
        return self.size

    def values(self) -> Iterator[int]:
        """Yields the entries from a compact copy, which later writes do not affect."""
        locations, chains = filter(None, self.locations[:]), self._chains[:]
        return (at if at & SIZE_MASK else _chain_at(chains, at) for at in locations) if chains else locations


def _chain_at(chains: bytearray, reference: int) -> int:
    start = reference >> _OFFSET_SHIFT
    return int.from_bytes(chains[start : start + (reference >> _LENGTH_SHIFT & _LENGTH_MASK)])


Leaf = dict[bytes, int] | PackedLeaf
