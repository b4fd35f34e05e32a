"""The postings of a TEXT field, as arrays.

A document's *sequence* is the codes of its terms in order. A *layer* is a sorted array with the index records of some
sequences, and never changes. Each batch of new sequences becomes a layer, and small layers are merged. When a document
changes, its records stay in their layer, but are *outdated*.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from typing import Final, NamedTuple

from pyroaring import BitMap

from respkv.keyspace.suspension import Check
from respkv.search.arrays import CHUNK_ITEMS, Array, mask, np, spans, to_array, to_bitmap
from respkv.search.index.column import Column

CODE: Final = np.dtype("<u4")
LAYER_RECORDS_MAX: Final = 1 << 19
"""Bounds the time of a merge, which cannot be suspended."""

NUMBER_BITS: Final = 32
NUMBER_MASK: Final = (1 << NUMBER_BITS) - 1
_FEW_DOCUMENTS: Final = 2000
_RECORDS_PER_TERM: Final = 4  # reading this many records costs as much as sorting one term of a sequence
READ_TERMS_MAX: Final = 1 << 18
_OUTDATED_RECORDS_MIN: Final = 1 << 15


class Occurrences(NamedTuple):
    """Index records: for each, the caller's id of its term, its document, and the term's frequency there."""

    terms: Array
    numbers: Array
    frequencies: Array


class _Layer(NamedTuple):
    """Each of `records` is a code followed by a document number. It is outdated if that changed after `version`."""

    records: Array
    frequencies: Array
    version: int


class Layers:
    """The sequences of one field, and their postings.

    Attributes:
        having: by code, the number of documents that have the term.
        records: the number of index records that are not outdated.
    """

    def __init__(self) -> None:
        self.having = Column(np.int32, 0)
        self.records = 0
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
        return list(set(removed[having[removed] == 0].tolist()))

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
        return _Layer(records[order], frequencies[order], max(layer.version for layer in layers))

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

    def find(self, codes: Array, terms: Array, among: Array, check: Check) -> Iterator[Occurrences]:
        """Yields the records with `codes` of the ascending documents `among`. `terms` has an id for each code.

        All records of one document are yielded together, in the order of `codes`.
        """
        is_wanted = mask(among, among[-1] + 1)
        for layer, counts, at in _search(self._layers_for(codes, among), codes, among[0], among[-1], check):
            found = Occurrences(terms.repeat(counts), layer.records[at] & NUMBER_MASK, layer.frequencies[at])
            is_kept = is_wanted.take(found.numbers) & self._is_current(found.numbers, layer)
            yield (
                found
                if np.count_nonzero(is_kept) == len(is_kept)
                else Occurrences(*[each.compress(is_kept) for each in found])
            )

    def with_any(self, codes: Array, among: BitMap, check: Check) -> BitMap:
        found = BitMap()
        if among:
            layers = self._layers_for(codes, to_array(among) if len(among) <= _FEW_DOCUMENTS else None)
            for layer, _, at in _search(layers, codes, among.min(), among.max(), check):
                numbers = layer.records[at] & NUMBER_MASK
                found |= to_bitmap(numbers[self._is_current(numbers, layer)])
        return found & among

    def with_phrase(self, codes: Array, among: BitMap, check: Check) -> BitMap:
        for code in sorted(set(codes.tolist()), key=self.having.items.item):
            among = self.with_any(np.array([code]), among, check)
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

    def _layers_for(self, codes: Array, among: Array | None) -> list[_Layer]:
        """The layers to search. For a few documents and common terms, it is faster to make a layer of just those."""
        if among is not None and len(among) <= _FEW_DOCUMENTS:
            terms_max = min(READ_TERMS_MAX, self.having.items[codes].sum() // _RECORDS_PER_TERM)
            if self._sizes.items[among].sum() < terms_max:
                return [self._layer_of(among)]
        return self._layers

    def _is_current(self, numbers: Array, layer: _Layer) -> Array:
        is_current: Array = self._versions.items.take(numbers) <= layer.version
        return is_current


def _search(
    layers: list[_Layer], codes: Array, low: int, high: int, check: Check
) -> Iterator[tuple[_Layer, Array, Array | slice]]:
    """Yields each layer with `codes` in documents from `low` to `high`, with a count per code and the positions."""
    order = codes.argsort()  # searching in order is several times faster
    bounds = (codes[order, None].astype(np.int64) << NUMBER_BITS) + [low, high + 1]
    edges = np.empty_like(bounds)
    for layer in layers:
        edges[order] = layer.records.searchsorted(bounds)
        starts, ends = edges[:, 0], edges[:, 1]
        if np.count_nonzero(counts := ends - starts):
            yield layer, counts, spans(starts, ends)
        check()
