"""The postings of a TEXT field, as arrays.

A document's *sequence* is the codes of its terms in order. A *layer* is a sorted array with the index records of some
sequences, and never changes. Each batch of new sequences becomes a layer, and small layers are merged. When a document
changes, its records stay in their layer, but are *outdated*.

The documents of the common terms that queries have used last are also cached as bitmaps. A narrow query with such a
term then reads none of its records.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Iterator, Sequence
from functools import reduce
from itertools import pairwise
from operator import or_
from typing import Final, NamedTuple

from pyroaring import BitMap

from respkv.keyspace.suspension import Check
from respkv.search.arrays import CHUNK_ITEMS, Array, joined, mask, np, spans, to_array, to_bitmap
from respkv.search.index.column import Column

CODE: Final = np.dtype("<u4")
LAYER_RECORDS_MAX: Final = 1 << 19
"""Bounds the time of a merge, which cannot be suspended."""

NUMBER_BITS: Final = 32
NUMBER_MASK: Final = (1 << NUMBER_BITS) - 1
RECORDS_TOGETHER: Final = 200_000
"""About the most records that a query handles in one step."""
_COMMON_RECORDS_MIN: Final = 256
_BITMAP_TERMS_MAX: Final = 8  # enough for the inflections of a word; a pattern would flush the cache
_BITMAPS_MAX: Final = 128
_BITMAP_RECORD_BYTES: Final = 2  # at most
_RECORDS_PER_LAYER: Final = 20_000  # reading this many records costs as much as making a small layer
_RECORDS_PER_START: Final = 6
_FEW_DOCUMENTS: Final = 2000
_PROBED_DOCUMENTS_MAX: Final = 32  # testing these against a bitmap costs less than filtering the records
_RECORDS_PER_TERM: Final = 4  # reading this many records costs as much as sorting one term of a sequence
READ_TERMS_MAX: Final = 1 << 18
_OUTDATED_RECORDS_MIN: Final = 1 << 15


class Occurrences(NamedTuple):
    """Index records: for each, the caller's id of its term, its document, and the term's frequency there."""

    terms: Array
    numbers: Array
    frequencies: Array

    @classmethod
    def joined(cls, parts: list[Occurrences]) -> Occurrences:
        return parts[0] if len(parts) == 1 else cls(*map(np.concatenate, zip(*parts, strict=True)))

    def where(self, is_kept: Array) -> Occurrences:
        at = is_kept.nonzero()[0]
        if len(at) == len(is_kept):
            return self
        return Occurrences(self.terms[at], self.numbers[at], self.frequencies[at])


class _Layer(NamedTuple):
    """Each of `records` is a code followed by a document number. It is outdated if that changed after `version`.

    A merged layer with many records for each code has `starts`: by code, the number of records with lower codes.
    """

    records: Array
    frequencies: Array
    version: int
    starts: Array | None = None

    def edges(self, bounds: Array, codes: Array | None) -> Array:
        """The positions of `bounds` in `records`. If they are the first records that `codes` can have, pass those."""
        if self.starts is None or codes is None:
            return self.records.searchsorted(bounds)
        return self.starts.take(codes, mode="clip")


class Layers:
    """The sequences of one field, and their postings.

    Attributes:
        having: by code, the number of documents that have the term.
        records: the number of index records that are not outdated.
        bitmap_bytes: the memory of the cached bitmaps.
    """

    def __init__(self) -> None:
        self.having = Column(np.int32, 0)
        self.records = 0
        self.bitmap_bytes = 0
        self._bitmaps: dict[int, tuple[BitMap, int]] = {}  # by code, with their version; least recently used first
        self._sequences = Column(object, b"")  # by document number, like the next two
        self._sizes = Column(np.uint32, 0)  # of the sequence, in codes
        self._versions = Column(np.uint32, 0)  # of the layer with the current records
        self._version = 0
        self._layers: list[_Layer] = []  # replaced, not modified, because suspended queries iterate over it
        self.columns = [self._sequences, self._sizes, self._versions]

    # --- changes

    def replace(self, numbers: Array, codes: Array, sizes: Array) -> list[int]:
        """Sets the sequences of ascending `numbers`, which `codes` joins. Returns the codes that are unused now."""
        for column in self.columns:
            column.reserve(numbers[-1] + 1)
        data, ends = codes.tobytes(), (sizes.cumsum() * CODE.itemsize).tolist()
        sequences = np.fromiter([data[start:end] for start, end in pairwise([0, *ends])], object)
        is_changed = sequences != self._sequences.items[numbers]
        if not len(numbers := numbers[is_changed]):
            return []
        removed = self._layer_of(numbers).records >> NUMBER_BITS
        self._version += 1
        for column, items in zip(self.columns, (sequences[is_changed], sizes[is_changed], self._version), strict=True):
            column.items[numbers] = items
        layer, having = self._layer_of(numbers), self.having.items
        np.add.at(having, layer.records >> NUMBER_BITS, np.int32(1))
        np.subtract.at(having, removed, np.int32(1))
        self.records += len(layer.records) - len(removed)
        self._push(layer)
        if sum([len(each.records) for each in self._layers]) > self.records * 3 // 2 + _OUTDATED_RECORDS_MIN:
            oldest, *self._layers = self._layers
            self._push(self._merged([oldest]))
        while self.bitmap_bytes > _BITMAP_RECORD_BYTES * self.records:  # they still hold removed documents
            self._drop_bitmap(next(iter(self._bitmaps)))
        unused = removed[having[removed] == 0]  # in ascending order, with repetitions
        distinct: list[int] = unused[np.diff(unused, prepend=-1) != 0].tolist()
        return distinct

    def _layer_of(self, numbers: Array) -> _Layer:
        codes, sizes = self.concatenated(numbers)
        records = codes.astype(np.int64) << NUMBER_BITS | numbers.repeat(sizes)
        records, frequencies = np.unique(records, return_counts=True)
        return _Layer(records, frequencies.astype(np.min_scalar_type(frequencies.max(initial=0))), self._version)

    def _push(self, layer: _Layer) -> None:
        """Appends a layer, and merges it with the preceding ones as long as these are not much larger."""
        layers, size = self._layers, len(layer.records)
        start = len(layers)
        while start and len(layers[start - 1].records) <= min(2 * size, LAYER_RECORDS_MAX - size):
            start -= 1
            size += len(layers[start].records)
        if start < len(layers):
            layer = self._merged([*layers[start:], layer])
        self._layers = [*layers[:start], layer] if len(layer.records) else layers[:start]

    def _merged(self, layers: list[_Layer]) -> _Layer:
        """One layer with the records that are not outdated."""
        current = [self._is_current(layer.records & NUMBER_MASK, layer) for layer in layers]
        records = np.concatenate([layer.records[kept] for layer, kept in zip(layers, current, strict=True)])
        frequencies = np.concatenate([layer.frequencies[kept] for layer, kept in zip(layers, current, strict=True)])
        order = records.argsort(kind="stable")  # this merges the sorted parts
        records, starts = records[order], None
        if len(records) >= _RECORDS_PER_START * len(self.having.items):
            starts = records.searchsorted(np.arange(len(self.having.items) + 1) << NUMBER_BITS).astype(np.int32)
        return _Layer(records, frequencies[order], max(layer.version for layer in layers), starts)

    def release(self) -> Iterator[None]:
        while self._layers:
            self._layers = self._layers[:-1]
            yield

    # --- queries

    def sizes(self, numbers: Array) -> Array:
        sizes: Array = self._sizes.items[numbers].astype(np.intp)
        return sizes

    def concatenated(self, numbers: Array) -> tuple[Array, Array]:
        """The sequences of `numbers` in one array, and their sizes."""
        return np.frombuffer(b"".join(self._sequences.items[numbers].tolist()), CODE), self.sizes(numbers)

    def find(self, codes: list[int], records: int, low: int, high: int, check: Check) -> Iterator[Occurrences]:
        """Yields those of the `records` with `codes` that are in documents from `low` to `high`."""
        has_outdated = sum([len(layer.records) for layer in self._layers]) > self.records
        is_one_step = records + _RECORDS_PER_TERM * len(codes) * len(self._layers) <= RECORDS_TOGETHER
        for layers in [self._layers] if is_one_step else [[layer] for layer in self._layers]:
            found, sizes = _search(layers, codes, low, high)
            if has_outdated:
                versions = np.array([layer.version for layer in layers], np.uint32).repeat(sizes)
                found = found.where(self._versions.items[found.numbers] <= versions)
            yield found
            check()

    def find_in_sequences(self, codes: list[int], records: int, among: Array) -> Occurrences | None:
        """The records with `codes` of a few documents, or None if it is faster to read all `records` with them."""
        terms_max = records if len(codes) == 1 else (records - _RECORDS_PER_LAYER) // _RECORDS_PER_TERM
        if len(among) > min(_FEW_DOCUMENTS, terms_max // _RECORDS_PER_TERM):
            return None
        sequences = self._sequences.items[among].tolist()
        if sum(map(len, sequences)) > min(READ_TERMS_MAX, terms_max) * CODE.itemsize:
            return None
        if len(codes) > 1:
            return _search([self._layer_of(among)], codes, 0, NUMBER_MASK)[0]
        counts = np.array([array("I", each).count(codes[0]) for each in sequences])
        return Occurrences(np.zeros(len(among), np.intp), among, counts).where(counts)

    def bitmap_of(self, code: int, check: Check) -> BitMap:
        """The documents with a common term. Do not modify them. After a write, only the newer layers are read."""
        found, version = self._bitmaps.get(code) or (BitMap(), 0)
        if version < self._version:
            found = found - to_bitmap((self._versions.items > version).nonzero()[0]) if found else BitMap()
            for layer in [layer for layer in self._layers if layer.version > version]:
                start, end = layer.records.searchsorted([code << NUMBER_BITS, code + 1 << NUMBER_BITS])
                numbers = layer.records[start:end] & NUMBER_MASK
                found |= to_bitmap(numbers[self._is_current(numbers, layer)])
                check()
        self._drop_bitmap(code)
        if len(self._bitmaps) == _BITMAPS_MAX:
            self._drop_bitmap(next(iter(self._bitmaps)))
        self._bitmaps[code] = found, self._version
        self.bitmap_bytes += _BITMAP_RECORD_BYTES * len(found)
        return found

    def _drop_bitmap(self, code: int) -> None:
        if code in self._bitmaps:
            self.bitmap_bytes -= _BITMAP_RECORD_BYTES * len(self._bitmaps.pop(code)[0])

    def with_phrase(self, codes: Array, among: BitMap, check: Check) -> BitMap:
        for code in sorted(set(codes.tolist()), key=self.having.items.item):
            among = among and among & Lookup(self, [code]).documents(check)
        if len(codes) == 1:
            return among
        found, rest = BitMap(), to_array(among)
        while len(rest):
            count = self.sizes(rest[:CHUNK_ITEMS]).cumsum().searchsorted(READ_TERMS_MAX) + 1
            numbers, rest = np.split(rest, [count])
            text, sizes = self.concatenated(numbers)
            starts = np.flatnonzero(text[: max(0, len(text) - len(codes) + 1)] == codes[0])
            for offset, code in enumerate(codes[1:], 1):
                starts = starts[text[starts + offset] == code]
                check()
                if not len(starts):
                    break
            ends = sizes.cumsum()
            owners = ends.searchsorted(starts, "right")
            found |= to_bitmap(numbers[owners[starts + len(codes) <= ends[owners]]])
        return found

    def _is_current(self, numbers: Array, layer: _Layer) -> Array:
        is_current: Array = self._versions.items.take(numbers) <= layer.version
        return is_current


class Lookup:
    """Finds the records of some terms in one field, which must have one of them. The others have the code None.

    Attributes:
        present: the positions of the terms that the field has. A term's id in `Occurrences` is an index into this.
        having: for each of these, the number of documents with it. `records` is their sum.
        keeps_records: whether all records are read at once, and kept for later calls.
    """

    def __init__(self, layers: Layers, codes: Sequence[int | None]) -> None:
        self.present = [at for at, code in enumerate(codes) if code is not None]
        self._layers = layers
        self._codes = [code for code in codes if code is not None]
        self.having: list[int] = list(map(layers.having.items.item, self._codes))
        self.records = sum(self.having)
        self.keeps_records = False
        self._documents: BitMap | None = None
        self._kept: list[Occurrences] = []

    def matching(self, among: BitMap, check: Check) -> BitMap:
        """The documents of `among` that have any of the terms."""
        if len(self._codes) > _BITMAP_TERMS_MAX and 0 < len(among) * _RECORDS_PER_TERM < self.records:
            return BitMap().union(*[_distinct(each.numbers) for each in self.find(to_array(among), check)])
        return among and among & self.documents(check)

    def documents(self, check: Check) -> BitMap:
        """All documents that have any of the terms. Do not modify them."""
        if self._documents is None:
            if self.records >= _COMMON_RECORDS_MIN and len(self._codes) <= _BITMAP_TERMS_MAX:
                parts = (self._layers.bitmap_of(code, check) for code in self._codes)
            else:
                parts = (_distinct(each.numbers) for each in self._kept or self._read(None, check))
            self._documents = reduce(or_, parts)
        return self._documents

    def find(self, among: Array | None, check: Check) -> Iterator[Occurrences]:
        """Yields the records of the ascending documents `among`, or of all, in parts that are not empty.

        All records of one document are in one part, in the order of the terms.
        """
        if among is not None and self._documents is not None and len(among) <= _PROBED_DOCUMENTS_MAX:
            having = list(filter(self._documents.__contains__, among.tolist()))
            if not having:
                return
            among = None if len(having) == len(self._documents) else np.array(having)
        if among is not None and (few := self._layers.find_in_sequences(self._codes, self.records, among)):
            yield from [few] if len(few.numbers) else []
            return
        is_wanted = None if among is None else mask(among, among.item(-1) + 2)  # the last stands for all higher ones
        for part in self._kept or self._read(among, check):
            found = part if is_wanted is None else part.where(is_wanted.take(part.numbers, mode="clip"))
            if len(found.numbers):
                yield found
            check()

    def _read(self, among: Array | None, check: Check) -> Iterable[Occurrences]:
        """At least the records of `among`."""
        layers, codes = self._layers, self._codes
        if self.keeps_records:
            self._kept = list(layers.find(codes, self.records, 0, NUMBER_MASK, check))
            return self._kept
        low, high = (0, NUMBER_MASK) if among is None else (among.item(0), among.item(-1))
        return layers.find(codes, self.records, low, high, check)


def _distinct(numbers: Array) -> BitMap:
    """A bitmap takes ascending numbers several times faster, and a mask sorts many of them in linear time."""
    return to_bitmap(mask(numbers, numbers.max() + 1).nonzero()[0] if len(numbers) > _FEW_DOCUMENTS else numbers)


def _search(layers: list[_Layer], codes: list[int], low: int, high: int) -> tuple[Occurrences, list[int]]:
    """The records with `codes` in documents from `low` to `high`, and how many of them each layer has."""
    if len(codes) == 1:
        return _search_one(layers, codes[0], low, high)
    wanted = np.array(codes, np.int64)
    order = wanted.argsort()  # searching in order is several times faster
    bounds = (wanted[order, None] << NUMBER_BITS) + [low, high + 1]
    whole = bounds >> NUMBER_BITS if (low, high) == (0, NUMBER_MASK) else None
    table = np.array([layer.edges(bounds, whole) for layer in layers], np.intp).take(order.argsort(), axis=1)
    starts, ends = table[..., 0], table[..., 1]
    counts, spanned = ends - starts, np.asarray(spans(starts.ravel(), ends.ravel()))
    positions = [spanned[at:end] for at, end in pairwise([0, *counts.sum(axis=1).cumsum().tolist()])]
    terms = np.tile(np.arange(len(codes)), len(layers)).repeat(counts.ravel())
    numbers = np.concatenate([layer.records[at] for layer, at in zip(layers, positions, strict=True)])
    numbers &= NUMBER_MASK
    frequencies = np.concatenate([layer.frequencies[at] for layer, at in zip(layers, positions, strict=True)])
    return Occurrences(terms, numbers, frequencies), list(map(len, positions))


def _search_one(layers: list[_Layer], code: int, low: int, high: int) -> tuple[Occurrences, list[int]]:
    """The records of one code are a slice of each layer."""
    bounds = np.array([(code << NUMBER_BITS) + low, (code << NUMBER_BITS) + high + 1])
    records, frequencies = [], []
    for layer in layers:
        start, end = layer.records.searchsorted(bounds).tolist()
        records.append(layer.records[start:end])
        frequencies.append(layer.frequencies[start:end])
    numbers = joined(records) & NUMBER_MASK
    return Occurrences(np.zeros(len(numbers), np.uint8), numbers, joined(frequencies)), list(map(len, records))
