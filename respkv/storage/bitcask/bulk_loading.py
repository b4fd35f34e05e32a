"""Fills a large keydir with numpy, which spares most of the Python objects that each record would need.

The records are first appended to two buffers of their bucket, one of keys and one of rows of numbers. At the end each
table is built once, in its final form and size. Dead records can outnumber the live ones by far, so a bucket is checked
for them whenever it has doubled.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from itertools import accumulate, chain, count, groupby, islice, pairwise
from typing import Final, NamedTuple

from respkv.storage.bitcask.hint_rows import SLICE_ROWS, HintRows
from respkv.storage.bitcask.keydir import NUMBER_SHIFT, Keydir
from respkv.storage.bitcask.packed import LEAF_NAMES_BYTES_MAX, PackedTable
from respkv.storage.bitcask.packed_leaf import SIGNATURE_MASK, PackedLeaf, split_keys
from respkv.storage.delta import EMPTY, JOINED
from respkv.storage.engine import hash_of
from respkv.storage.record import CLEAR_FIELD, TOMBSTONE_FIELD
from respkv.system.numeric import Array, np

_ROW: Final = np.dtype([("location", "u8"), ("field", "i8"), ("hash", "i8"), ("length", "u4")])
_FIRST_CHECK_ROWS: Final = 256
_SLICE_BUCKETS: Final = 128
_BUILD_CHUNK_DIVISOR: Final = 16  # the parts that are built together have this fraction of a chunk's records


class _Records(NamedTuple):
    """Concatenated keys, and a `_ROW` for each. The records of one key are in log order."""

    names: bytes | bytearray
    rows: Array

    def keys(self) -> Iterator[bytes]:
        return split_keys(self.names, self.rows["length"].copy().data)

    def name_starts(self) -> Array:
        """Returns the offset of each key in `names`, followed by the end."""
        return np.concatenate(([0], self.rows["length"].cumsum(dtype=np.intp)))

    def where(self, mask: Array) -> _Records:
        names = np.frombuffer(self.names, "u1")[mask.repeat(self.rows["length"])]
        return _Records(names.tobytes(), self.rows.compress(mask))

    def take(self, order: Array) -> _Records:
        """Returns the records at the positions in `order`. The keys of each length are copied in one step."""
        rows = self.rows.take(order)
        taken, lengths = _Records(bytearray(int(rows["length"].sum())), rows), rows["length"]
        sources, targets, by_length = self.name_starts()[order], taken.name_starts(), lengths.argsort(kind="stable")
        for some in np.split(by_length, np.flatnonzero(np.diff(lengths[by_length])) + 1):
            if len(some) and (length := int(lengths[some[0]])):
                _windows(taken.names, length)[targets[some]] = _windows(self.names, length)[sources[some]]
        return taken

    def split(self, edges: list[int]) -> Iterator[_Records]:
        """Yields the records from each of the positions `edges` to the next."""
        name_starts = self.name_starts()
        for first, end in pairwise(edges):
            yield _Records(self.names[name_starts[first] : name_starts[end]], self.rows[first:end])


def _windows(data: bytes | bytearray, length: int) -> Array:
    """Returns a view whose item `n` is the `length` bytes at the offset `n`."""
    return np.ndarray(len(data) - length + 1, f"V{length}", data, strides=1)


class _Part(NamedTuple):
    """The records for one leaf of `bucket`, whose range of key hashes begins at `first_hash`."""

    bucket: int
    first_hash: int
    records: _Records


class _Buffers:
    """The buffered records of one bucket.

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
    """Buffers records, and then builds the tables of the empty `keydir`. It calls `pause` after each slice."""

    def __init__(self, keydir: Keydir, pause: Callable[[], None]) -> None:
        self._keydir = keydir
        self._pause = pause
        self._buffers = defaultdict[int, _Buffers](_Buffers)

    def add(self, chunk: list[HintRows]) -> None:
        """Buffers the next records of the log."""
        keydir, size = self._keydir, sum(len(part.lengths) for part in chunk)
        records = _Records(b"".join([part.names for part in chunk]), np.empty(size, _ROW))
        buckets, start = np.empty(size, np.min_scalar_type(len(keydir.buckets))), 0
        for part in chunk:
            keys = list(split_keys(part.names, part.lengths))
            rows = records.rows[start : start + len(keys)]
            rows["location"] = np.asarray(part.extents) | part.number << NUMBER_SHIFT
            rows["field"], rows["length"] = part.fields, part.lengths
            rows["hash"] = np.fromiter(map(hash, keys), "i8", len(keys))
            buckets[start : start + len(keys)] = np.fromiter(map(keydir.bucket_of, keys), buckets.dtype, len(keys))
            start += len(keys)
            self._pause()
        kept = np.flatnonzero(self._apply_clears(records, buckets))
        order = kept[buckets[kept].argsort(kind="stable")]
        if len(order):
            self._append(records.take(order), buckets[order])

    def _apply_clears(self, records: _Records, buckets: Array) -> Array:
        """Drops the buffered records that `records` clear. Returns a mask of those of `records` that remain."""
        name_starts = records.name_starts()
        remains: Array = records.rows["field"] != CLEAR_FIELD
        last_clears = {
            self._keydir.group_of(bytes(records.names[name_starts[row] : name_starts[row + 1]])): row
            for row in np.flatnonzero(~remains)
        }
        for group, end in last_clears.items():
            remains[:end] &= (buckets[:end] < group.start) | (buckets[:end] >= group.stop)
            for bucket in list(filter(group.__contains__, self._buffers)):
                del self._buffers[bucket]
        return remains

    def _append(self, records: _Records, buckets: Array) -> None:
        """Buffers records that are sorted by bucket."""
        names, rows = records
        lasts = np.append(np.flatnonzero(buckets[1:] != buckets[:-1]), len(buckets) - 1)
        name_ends, row_ends = rows["length"].cumsum()[lasts].tolist(), ((lasts + 1) * _ROW.itemsize).tolist()
        data, name_start, row_start, steps = rows.tobytes(), 0, 0, count(1)
        for bucket, name_end, row_end in zip(buckets[lasts].tolist(), name_ends, row_ends, strict=True):
            buffers = self._buffers[bucket]
            buffers.names += names[name_start:name_end]
            buffers.rows += data[row_start:row_end]
            name_start, row_start = name_end, row_end
            if len(buffers.rows) >= buffers.check_at_bytes:
                self._check(bucket)
            if not next(steps) % _SLICE_BUCKETS:
                self._pause()

    def _check(self, bucket: int) -> None:
        """Drops the dead records of `bucket` if there may be many."""
        buffers = self._buffers[bucket]
        records = buffers.records()
        if 3 * _count_keys(records) < 2 * len(records.rows):
            buffers = self._buffers[bucket] = _Buffers()
            for _, _, part in self._parts(bucket, records):
                live = part.where(self._live_mask(part))
                buffers.names += live.names
                buffers.rows += live.rows.tobytes()
                self._pause()
        buffers.check_at_bytes = max(buffers.check_at_bytes, 2 * len(buffers.rows))
        self._pause()

    def finish(self) -> None:
        """Builds the tables from all buffered records."""
        tunables = self._keydir.tunables
        rows_max = tunables.keydir_small_table_keys if self._is_large() else tunables.keydir_dict_keys_max
        for bucket in list(self._buffers):
            records = self._buffers[bucket].records()
            if len(records.rows) <= rows_max or _count_keys(records) <= rows_max:
                self._load(bucket, self._buffers.pop(bucket).records())
            self._pause()
        self._load_packed()

    def _load_packed(self) -> None:
        """Builds a packed table for each bucket that is still buffered."""
        keydir = self._keydir
        built = chain.from_iterable(map(self._build_leaves, self._take_parts()))
        for bucket, found in groupby(built, key=lambda each: each[0].bucket):
            deltas, leaves = zip(*found, strict=True)
            keydir.load_table(bucket, PackedTable(keydir.packing, [part.first_hash for part in deltas], list(leaves)))
            for part in deltas:
                if len(part.records.rows):
                    self._load(bucket, part.records)

    def _is_large(self) -> bool:
        """Whether the keydir will have so many keys that it is packed. Some deleted keys may count too."""
        size, size_max = 0, self._keydir.unpacked_keys_max()
        if sum(len(buffers.rows) for buffers in self._buffers.values()) <= size_max * _ROW.itemsize:
            return False
        for buffers in self._buffers.values():
            size += _count_keys(buffers.records())
            if size > size_max:
                return True
            self._pause()
        return False

    def _load(self, bucket: int, records: _Records) -> None:
        """Applies `records` as Python objects."""
        keys = records.keys()
        for start in range(0, len(records.rows), SLICE_ROWS):
            rows = records.rows[start : start + SLICE_ROWS]
            some = list(islice(keys, SLICE_ROWS))
            self._keydir.load_bucket(bucket, some, rows["location"].tolist(), rows["field"].tolist())
            self._pause()

    def _take_parts(self) -> Iterator[list[_Part]]:
        """Empties the buffers, many parts at a time: a call into numpy costs more than its work on one small leaf."""
        rows_max = self._keydir.tunables.keydir_chunk_records / _BUILD_CHUNK_DIVISOR
        parts, fullness = list[_Part](), 0.0
        while self._buffers:
            bucket, buffers = self._buffers.popitem()
            for part in self._parts(bucket, buffers.records()):
                parts.append(part)
                fullness += max(len(part.records.rows) / rows_max, len(part.records.names) / LEAF_NAMES_BYTES_MAX)
                if fullness >= 1:
                    yield parts
                    parts, fullness = [], 0.0
        if parts:
            yield parts

    def _build_leaves(self, parts: list[_Part]) -> Iterator[tuple[_Part, PackedLeaf]]:
        """Yields each of `parts`, reduced to its live deltas, and a leaf with its live base records."""
        names, rows = zip(*(part.records for part in parts), strict=True)
        joined = _Records(b"".join(names), np.frombuffer(b"".join([each.tobytes() for each in rows]), _ROW))
        edges = list(accumulate(map(len, rows), initial=0))
        is_live, is_base = self._live_mask(joined), joined.rows["field"] >= 0
        base_rows, delta_rows = np.flatnonzero(is_live & is_base), np.flatnonzero(is_live & ~is_base)
        bases = joined if len(base_rows) == len(joined.rows) else joined.take(base_rows)
        leaves = _leaves_of(bases, base_rows.searchsorted(edges).tolist())
        deltas = joined.take(delta_rows).split(delta_rows.searchsorted(edges).tolist())
        for part, own_deltas, leaf in zip(parts, deltas, leaves, strict=True):
            yield _Part(part.bucket, part.first_hash, own_deltas), leaf
            self._pause()

    def _parts(self, bucket: int, records: _Records) -> Iterator[_Part]:
        """Divides the `records` of `bucket` into ranges of key hashes that fit in a leaf."""
        names, rows = records
        fullness = max(len(rows) / self._keydir.packing.leaf_keys_max, len(names) / LEAF_NAMES_BYTES_MAX)
        if fullness <= 1:
            yield _Part(bucket, 0, records)
            return
        hashes, keys = np.empty(len(rows), "u8"), records.keys()
        for at in range(0, len(rows), SLICE_ROWS):
            hashes[at : at + SLICE_ROWS] = np.fromiter(map(hash_of, islice(keys, SLICE_ROWS)), "u8")
            self._pause()
        order = hashes.argsort(kind="stable")
        hashes = hashes[order]
        step = -(-len(rows) // (int(fullness * 4 / 3) + 1))  # leaves room for more keys
        cuts = sorted({0, *hashes.searchsorted(hashes[step::step]).tolist()})
        for first, part in zip(cuts, records.take(order).split([*cuts, len(rows)]), strict=True):
            yield _Part(bucket, int(hashes[first]) if first else 0, part)

    def _live_mask(self, records: _Records) -> Array:
        """Excludes the tombstones, and the records that a later one supersedes. Each key then has at most one base."""
        order = records.rows["hash"].argsort()
        hashes, may_repeat = records.rows["hash"][order], np.zeros(len(order), bool)
        pairs = np.flatnonzero(hashes[1:] == hashes[:-1])
        may_repeat[order[pairs]] = may_repeat[order[pairs + 1]] = True
        is_live: Array = records.rows["field"] != TOMBSTONE_FIELD
        if len(pairs):
            is_live[may_repeat] &= ~self._superseded_mask(records.where(may_repeat))
        return is_live

    def _superseded_mask(self, records: _Records) -> Array:
        """Marks the records that a later one of the same key supersedes."""
        fields = records.rows["field"]
        keys, first_rows, rows = records.keys(), dict[bytes, int](), np.arange(len(fields))
        firsts = np.empty_like(rows)  # identifies the key of each row; a hash could be that of another key
        for at in range(0, len(rows), SLICE_ROWS):
            found = map(first_rows.setdefault, islice(keys, SLICE_ROWS), count(at))
            firsts[at : at + SLICE_ROWS] = np.fromiter(found, rows.dtype)
            self._pause()

        def is_followed_by(mask: Array) -> Array:
            lasts = np.zeros_like(rows)
            np.maximum.at(lasts, firsts[mask], rows[mask])
            return rows < lasts[firsts]

        is_delta = (fields < 0) & (fields != TOMBSTONE_FIELD)
        is_dead = is_followed_by(~is_delta)
        if is_delta.any():
            is_dead |= is_delta & is_followed_by(is_delta & (~fields & JOINED > 0))
            is_dead |= is_delta & (~fields & EMPTY > 0) & is_followed_by(is_delta)
        return is_dead


def _count_keys(records: _Records) -> int:
    """The number of distinct keys, or rarely fewer."""
    hashes = np.sort(records.rows["hash"])
    return 1 + int(np.count_nonzero(hashes[1:] != hashes[:-1]))


def _leaves_of(bases: _Records, edges: list[int]) -> Iterator[PackedLeaf]:
    """Yields a leaf for the base records from each of the positions `edges` to the next. Their keys are distinct."""
    names, rows = bases
    signatures = (rows["hash"] & SIGNATURE_MASK).astype("<u4").tobytes().decode("utf-32-le", "surrogatepass")
    name_starts, locations, expiries = bases.name_starts().astype("u4"), rows["location"].copy(), rows["field"].copy()
    for first, end in pairwise(edges):
        yield PackedLeaf(
            signatures[first:end],
            names[name_starts[first] : name_starts[end]],
            (name_starts[first : end + 1] - name_starts[first]).tobytes(),
            locations[first:end].tobytes(),
            expiries[first:end].tobytes(),
        )
