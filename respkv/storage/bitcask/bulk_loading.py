"""Fills a large keydir with numpy, which spares most of the Python objects that each record would need.

The records are first *staged*: appended to two buffers of their bucket, one of keys and one of rows of numbers. At the
end each table is built once, in its final form and size. Dead records can outnumber the live ones by far, so a bucket
is checked for them whenever it has doubled.
"""

from __future__ import annotations

from array import array
from collections import defaultdict
from collections.abc import Callable, Iterator
from itertools import count, islice, pairwise
from typing import Final, NamedTuple

from respkv.storage.bitcask.keydir import NUMBER_SHIFT, Keydir
from respkv.storage.bitcask.packed import LEAF_NAMES_BYTES_MAX, PackedTable
from respkv.storage.bitcask.packed_leaf import TAG_MASK, PackedLeaf, select, split_keys
from respkv.storage.delta import EMPTY, JOINED
from respkv.storage.engine import hash_of
from respkv.storage.record import CLEAR_FIELD, TOMBSTONE_FIELD
from respkv.system.numeric import Array, np

_ROW: Final = np.dtype([("location", "u8"), ("field", "i8"), ("hash", "i8"), ("length", "u4")])
_SLICE_ROWS: Final = 4096
_FIRST_CHECK_ROWS: Final = 256


class _Records(NamedTuple):
    """Records of one bucket. Those of each key are in log order."""

    names: bytes | bytearray
    rows: Array

    def keys(self) -> Iterator[bytes]:
        return split_keys(self.names, self.rows["length"].tolist())

    def where(self, mask: Array) -> _Records:
        return _Records(np.frombuffer(self.names, "u1")[mask.repeat(self.rows["length"])].tobytes(), self.rows[mask])


class _Staged:
    """The staged records of one bucket.

    Attributes:
        check_at_bytes: the size of `rows` at which to look for dead records.
    """

    __slots__ = ("check_at_bytes", "names", "rows")

    def __init__(self) -> None:
        self.names, self.rows = bytearray(), bytearray()
        self.check_at_bytes = _FIRST_CHECK_ROWS * _ROW.itemsize

    def records(self) -> _Records:
        """Returns a view. The buffers cannot grow while it exists."""
        return _Records(self.names, np.frombuffer(self.rows, _ROW))


class BulkLoader:
    """Stages records, and then builds the tables of the empty `keydir`. It calls `pause` after each slice."""

    def __init__(self, keydir: Keydir, pause: Callable[[], None]) -> None:
        self._keydir = keydir
        self._pause = pause
        self._staged = defaultdict[int, _Staged](_Staged)

    def stage(self, slices: list[list[bytes]], numbers: list[int], extents: array[int], fields: array[int]) -> None:
        """Stages the records of a `Chunk`, and consumes its `slices` of keys."""
        keydir, keys = self._keydir, list[bytes]()
        rows, buckets = np.empty(len(extents), _ROW), np.empty(len(extents), np.min_scalar_type(len(keydir.buckets)))
        rows["location"], rows["field"] = np.frombuffer(extents, "u8"), np.frombuffer(fields, "i8")
        for number, part in zip(numbers, slices, strict=True):
            span = slice(len(keys), len(keys) + len(part))
            keys += part
            rows["location"][span] |= number << NUMBER_SHIFT
            rows["hash"][span] = np.fromiter(map(hash, part), "i8", len(part))
            rows["length"][span] = np.fromiter(map(len, part), "u4", len(part))
            buckets[span] = np.fromiter(map(keydir.bucket_of, part), buckets.dtype, len(part))
            self._pause()
        kept = np.flatnonzero(self._apply_clears(keys, rows, buckets))
        order = kept[buckets[kept].argsort(kind="stable")]
        for start in range(0, len(order), _SLICE_ROWS):
            some = order[start : start + _SLICE_ROWS]
            self._append(b"".join(select(keys, some.tolist())), rows.take(some), buckets[some])
            self._pause()
        del keys
        while slices:
            slices.pop()
            self._pause()

    def _apply_clears(self, keys: list[bytes], rows: Array, buckets: Array) -> Array:
        """Drops the staged records that these records clear. Returns a mask of those of them that remain."""
        remains: Array = rows["field"] != CLEAR_FIELD
        for group, end in {self._keydir.group_of(keys[row]): row for row in np.flatnonzero(~remains)}.items():
            remains[:end] &= (buckets[:end] < group.start) | (buckets[:end] >= group.stop)
            for bucket in list(filter(group.__contains__, self._staged)):
                del self._staged[bucket]
        return remains

    def _append(self, names: bytes, rows: Array, buckets: Array) -> None:
        """Stages records that are sorted by bucket."""
        lasts = np.append(np.flatnonzero(buckets[1:] != buckets[:-1]), len(buckets) - 1)
        name_ends, row_ends = rows["length"].cumsum()[lasts].tolist(), ((lasts + 1) * _ROW.itemsize).tolist()
        data, name_start, row_start = rows.tobytes(), 0, 0
        for bucket, name_end, row_end in zip(buckets[lasts].tolist(), name_ends, row_ends, strict=True):
            staged = self._staged[bucket]
            staged.names += names[name_start:name_end]
            staged.rows += data[row_start:row_end]
            name_start, row_start = name_end, row_end
            if len(staged.rows) >= staged.check_at_bytes:
                self._check(bucket)

    def _check(self, bucket: int) -> None:
        """Drops the dead records of `bucket` if there may be many."""
        staged = self._staged[bucket]
        records = staged.records()
        if 3 * _count_keys(records) < 2 * len(records.rows):
            staged = self._staged[bucket] = _Staged()
            for _, part in self._parts(records):
                live = self._live(part)
                staged.names += live.names
                staged.rows += live.rows.tobytes()
        staged.check_at_bytes = max(staged.check_at_bytes, 2 * len(staged.rows))
        self._pause()

    def finish(self) -> None:
        """Builds the tables from all staged records."""
        tunables = self._keydir.tunables
        rows_max = tunables.keydir_small_table_keys if self._is_large() else tunables.keydir_dict_keys_max
        while self._staged:
            bucket, staged = self._staged.popitem()
            records = staged.records()
            if len(records.rows) > rows_max and _count_keys(records) > rows_max:
                self._load_packed(bucket, records)
            else:
                self._load(bucket, records)

    def _is_large(self) -> bool:
        """Whether the keydir will have so many keys that it is packed. Deleted keys count as long as they are
        staged."""
        size, size_max = 0, self._keydir.tunables.keydir_unpacked_keys_max
        if sum(len(staged.rows) for staged in self._staged.values()) <= size_max * _ROW.itemsize:
            return False
        for staged in self._staged.values():
            size += _count_keys(staged.records())
            if size > size_max:
                return True
            self._pause()
        return False

    def _load(self, bucket: int, records: _Records) -> None:
        """Applies `records` as Python objects."""
        keys = records.keys()
        for start in range(0, len(records.rows), _SLICE_ROWS):
            rows = records.rows[start : start + _SLICE_ROWS]
            some = list(islice(keys, _SLICE_ROWS))
            self._keydir.load_bucket(bucket, some, rows["location"].tolist(), rows["field"].tolist())
            self._pause()

    def _load_packed(self, bucket: int, records: _Records) -> None:
        starts, leaves, deltas = list[int](), list[PackedLeaf](), list[_Records]()
        for first_hash, part in self._parts(records):
            bases = self._live(part)
            if (is_delta := bases.rows["field"] < 0).any():
                deltas.append(bases.where(is_delta))
                bases = bases.where(~is_delta)
            starts.append(first_hash)
            leaves.append(_leaf_of(bases))
            self._pause()
        self._keydir.load_table(bucket, PackedTable(self._keydir.packing, starts, leaves))
        for part in deltas:
            self._load(bucket, part)

    def _parts(self, records: _Records) -> Iterator[tuple[int, _Records]]:
        """Divides `records` into ranges of key hashes that fit in a leaf. Yields each with its lowest hash."""
        names, rows = records
        fullness = max(len(rows) / self._keydir.packing.leaf_keys_max, len(names) / LEAF_NAMES_BYTES_MAX)
        if fullness <= 1:
            yield 0, records
            return
        hashes, ends = np.empty(len(rows), "u8"), rows["length"].cumsum()
        starts = ends - rows["length"]
        for at in range(0, len(rows), _SLICE_ROWS):
            some = slice(at, at + _SLICE_ROWS)
            keys = _Records(names[starts[at] : ends[some][-1]], rows[some]).keys()
            hashes[some] = np.fromiter(map(hash_of, keys), "u8")
            self._pause()
        order = hashes.argsort(kind="stable")
        hashes = hashes[order]
        step = -(-len(rows) // (int(fullness * 4 / 3) + 1))  # leaves room for more keys
        cuts = sorted({0, *hashes.searchsorted(hashes[step::step]).tolist()})
        for first, end in pairwise([*cuts, len(rows)]):
            part = bytearray()
            for at in range(first, end, _SLICE_ROWS):
                chosen = order[at : min(at + _SLICE_ROWS, end)]
                part += b"".join(map(names.__getitem__, map(slice, starts[chosen].tolist(), ends[chosen].tolist())))
                self._pause()
            yield int(hashes[first]) if first else 0, _Records(part, rows.take(order[first:end]))

    def _live(self, records: _Records) -> _Records:
        """Omits the tombstones, and the records that a later one supersedes. Each key then has at most one base."""
        fields = records.rows["field"]
        if _count_keys(records) == len(fields) and fields.min() > TOMBSTONE_FIELD:
            return records
        keys, first_rows, rows = records.keys(), dict[bytes, int](), np.arange(len(fields))
        firsts = np.empty_like(rows)  # identifies the key of each row; a hash could be that of another key
        for at in range(0, len(rows), _SLICE_ROWS):
            found = map(first_rows.setdefault, islice(keys, _SLICE_ROWS), count(at))
            firsts[at : at + _SLICE_ROWS] = np.fromiter(found, rows.dtype)
            self._pause()

        def is_followed_by(mask: Array) -> Array:
            lasts = np.zeros_like(rows)
            np.maximum.at(lasts, firsts[mask], rows[mask])
            return rows < lasts[firsts]

        is_tombstone = fields == TOMBSTONE_FIELD
        is_delta = (fields < 0) & ~is_tombstone
        is_dead = is_tombstone | is_followed_by(~is_delta)
        if is_delta.any():
            is_dead |= is_delta & is_followed_by(is_delta & (~fields & JOINED > 0))
            is_dead |= is_delta & (~fields & EMPTY > 0) & is_followed_by(is_delta)
        return records.where(~is_dead)


def _count_keys(records: _Records) -> int:
    """The number of distinct keys, or rarely fewer."""
    hashes = np.sort(records.rows["hash"])
    return 1 + int(np.count_nonzero(hashes[1:] != hashes[:-1]))


def _leaf_of(bases: _Records) -> PackedLeaf:
    """Returns a leaf with the base records of distinct keys."""
    names, rows = bases
    return PackedLeaf(
        (rows["hash"] & TAG_MASK).astype("<u4").tobytes().decode("utf-32-le", "surrogatepass"),
        names,
        bytes(4) + rows["length"].cumsum(dtype="u4").tobytes(),
        rows["location"].tobytes(),
        rows["field"].tobytes(),
    )
