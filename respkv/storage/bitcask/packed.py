"""Packed tables, which hold the entries and the expiries of a bucket in packed leaves.

Each leaf has one range of key hashes. Leaves are split, but never joined, so a walk over them can continue after a
write. A leaf is replaced by a smaller one when about half of its keys have been deleted.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain, repeat
from typing import Any, Final

from respkv.storage.bitcask.chain import CHAIN_MIN, oldest
from respkv.storage.bitcask.frozen_values import FrozenValues, preserve
from respkv.storage.bitcask.packed_leaf import PackedLeaf
from respkv.storage.engine import hash_of

LEAF_NAMES_BYTES_MAX: Final = 1 << 20
_LEAF_BYTES: Final = 800
_ROW_BYTES: Final = 16
_EXPIRY_BYTES: Final = 9


class Packing:
    """What the packed tables of one keydir share.

    Attributes:
        size: the number of their keys.
        readers: the frozen views that may share their leaves, and must copy a leaf before it changes.
        key, leaf, row: the last lookup, which a command usually repeats.
    """

    __slots__ = ("key", "leaf", "leaf_keys_max", "readers", "row", "size")

    def __init__(self, leaf_keys_max: int, readers: list[FrozenValues]) -> None:
        self.leaf_keys_max = leaf_keys_max
        self.size = 0
        self.readers = readers
        self.key: bytes | None = None
        self.leaf, self.row = PackedLeaf(), -1


class PackedTable(Mapping[bytes, int]):
    """Maps the keys of one bucket to their entries.

    Attributes:
        starts: the lowest hash of each leaf, in ascending order.
        expiring: the number of keys that have an expiry.
    """

    __slots__ = ("_only", "_size", "expiring", "leaves", "packing", "starts")

    def __init__(self, packing: Packing, starts: list[int], leaves: list[PackedLeaf]) -> None:
        self.packing, self.starts, self.leaves = packing, starts, leaves
        self._only = leaves[0] if len(leaves) == 1 else None  # spares most tables the search for the leaf
        self._size, self.expiring = sum(map(len, leaves)), sum(leaf.expiring for leaf in leaves)
        packing.size += self._size
        packing.key = None  # it may refer to a table that was cleared

    @classmethod
    def of(cls, packing: Packing, entries: dict[bytes, int], expiries: dict[bytes, int]) -> PackedTable:
        """Returns a table with `entries`, some of which have `expiries`."""
        keys, locations = list(entries), list(entries.values())
        chains = {row: entry for row, entry in enumerate(locations) if entry >= CHAIN_MIN}
        leaf = PackedLeaf.of(
            keys, map(oldest, locations) if chains else locations, list(map(expiries.get, keys, repeat(0)))
        )
        for row, entry in chains.items():
            leaf.set_entry(row, entry)
        table = cls(packing, [0], [leaf])
        if table._fullness(leaf) > 1:
            table._rebuild(0)
        return table

    # --- reading

    def index_of(self, key: bytes) -> int:
        """The index of the leaf to which `key` belongs."""
        return bisect_right(self.starts, hash_of(key)) - 1

    def get(self, key: bytes, default: Any = None) -> Any:
        last = self.packing
        if key is last.key:
            leaf, row = last.leaf, last.row
        else:
            leaf = self.leaves[self.index_of(key)] if self._only is None else self._only
            last.key, last.leaf, last.row = key, leaf, (row := leaf.find(key))
        return default if row < 0 else leaf.entry(row) or default

    def __contains__(self, key: Any) -> bool:
        return self.get(key) is not None

    def __getitem__(self, key: bytes) -> int:
        entry: int | None = self.get(key)
        if entry is None:
            raise KeyError(key)
        return entry

    def __len__(self) -> int:
        return self._size

    def __iter__(self) -> Iterator[bytes]:
        return chain.from_iterable(self.leaves)

    def __sizeof__(self) -> int:
        """An estimate, without the keys and their expiries."""
        return _LEAF_BYTES * len(self.leaves) + _ROW_BYTES * self._size

    # --- writing

    def __setitem__(self, key: bytes, entry: int) -> None:
        """Changes the entry of a stored key, and keeps its expiry."""
        if key not in self:
            raise KeyError(key)
        last = self.packing
        if last.readers:
            preserve(last.readers, last.leaf)
        last.leaf.set_entry(last.row, entry)

    def put(self, key: bytes, entry: int, expire_ms: int) -> int:
        """Sets the entry and expiry of `key`, and returns by how much `expiring` has changed."""
        packing = self.packing
        if key is packing.key:  # as for a delta, whose chain was just read
            leaf, row = packing.leaf, packing.row
        else:
            leaf, row = self.leaves[self.index_of(key)] if self._only is None else self._only, -1
        if packing.readers:
            preserve(packing.readers, leaf)
        size = leaf.size
        change = leaf.put(key, entry, expire_ms, row)
        self.expiring += change
        if leaf.size != size:
            packing.key = None
            self._size += 1
            packing.size += 1
            if size >= packing.leaf_keys_max or len(leaf.names) > LEAF_NAMES_BYTES_MAX:
                self._rebuild(self.index_of(key))
        return change

    def delete(self, key: bytes) -> int:
        """Deletes `key` if it is stored, and returns by how much `expiring` has changed."""
        if self.get(key) is None:
            return 0
        packing = self.packing
        leaf = packing.leaf
        if packing.readers:
            preserve(packing.readers, leaf)
        change = leaf.delete(packing.row)
        self.expiring += change
        self._size -= 1
        packing.size -= 1
        # The limit varies, or a mass deletion would rebuild all leaves at the same moment.
        if 100 * leaf.size < (40 + len(leaf.names) % 23) * len(leaf.locations):
            self._rebuild(self.index_of(key))
        return change

    def _fullness(self, leaf: PackedLeaf) -> float:
        return max(leaf.size / self.packing.leaf_keys_max, len(leaf.names) / LEAF_NAMES_BYTES_MAX)

    def _rebuild(self, index: int) -> None:
        """Replaces a leaf with one that has no deleted keys, or, if it is too full, with some that are half full."""
        leaf, self.packing.key = self.leaves[index], None
        keys, fullness = list(leaf), self._fullness(leaf)
        if fullness <= 1:
            self.leaves[index] = leaf.subset(keys, range(len(keys)))
        else:
            hashes, step = list(map(hash_of, keys)), max(1, -(-len(keys) // int(2 * fullness)))
            starts = sorted({*sorted(hashes)[step::step]} - {self.starts[index]})
            parts: list[list[int]] = [[] for _ in range(len(starts) + 1)]
            for position, part in enumerate(map(bisect_right, repeat(starts), hashes)):
                parts[part].append(position)
            self.starts[index + 1 : index + 1] = starts
            self.leaves[index : index + 1] = [leaf.subset(keys, positions) for positions in parts]
        self._only = self.leaves[0] if len(self.leaves) == 1 else None


class LeafExpiries:
    """Presents the keys of a packed leaf that have an expiry, like a dict of expiries."""

    __slots__ = ("_leaf",)

    def __init__(self, leaf: PackedLeaf) -> None:
        self._leaf = leaf

    @property
    def rows(self) -> int:
        """The number of rows that a pass over the expiries examines, which may be far more than have one."""
        return len(self._leaf.expiries)

    def get(self, key: bytes, default: int) -> int:
        row = self._leaf.find(key) if self._leaf.expiring else -1
        return default if row < 0 else self._leaf.expiries[row] or default

    def before(self, end_ms: int) -> dict[bytes, int]:
        """Returns the expiries before `end_ms`, by key."""
        key = self._leaf.key
        return {key(row): at_ms for row, at_ms in enumerate(self._leaf.expiries) if at_ms < end_ms and at_ms}

    def keys_at(self, positions: Sequence[int]) -> list[bytes]:
        return self._leaf.keys_at(positions, are_expiring=True)

    def values(self) -> Iterator[int]:
        return filter(None, self._leaf.expiries)

    def __iter__(self) -> Iterator[bytes]:
        return self._leaf.keys_where(self._leaf.expiries)

    def __len__(self) -> int:
        return self._leaf.expiring


class PackedExpiries(Mapping[bytes, int]):
    """Maps those keys of a packed table that have an expiry to it."""

    __slots__ = ("table",)

    def __init__(self, table: PackedTable) -> None:
        self.table = table

    @property
    def leaves(self) -> list[LeafExpiries]:
        return list(map(LeafExpiries, self.table.leaves))

    def get(self, key: bytes, default: Any = None) -> Any:
        table = self.table
        if not table.expiring:
            return default
        last = table.packing
        if key is not last.key:
            table.get(key)
        return (last.row >= 0 and last.leaf.expiring and last.leaf.expiries[last.row]) or default

    def __getitem__(self, key: bytes) -> int:
        at_ms: int | None = self.get(key)
        if at_ms is None:
            raise KeyError(key)
        return at_ms

    def __len__(self) -> int:
        return self.table.expiring

    def __iter__(self) -> Iterator[bytes]:
        return chain.from_iterable(self.leaves)

    def __sizeof__(self) -> int:
        return _EXPIRY_BYTES * self.table.expiring
