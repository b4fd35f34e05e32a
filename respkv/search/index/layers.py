"""The postings of a TEXT field, as arrays.

A document's *sequence* is the codes of its terms in order. A *layer* is a sorted array with the index records of some
sequences, and never changes. Recent sequences become a new layer when there are enough of them or a query needs them,
and small layers are merged. When a document changes, its records stay in their layer, but are *outdated*.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from pyroaring import BitMap

from respkv.keyspace.suspension import Check
from respkv.search.arrays import CHUNK_ITEMS, Array, mask, np, spans, to_array, to_bitmap
from respkv.search.index.column import Column

CODE: Final = np.dtype("<u4")
RECENT_TERMS_MAX: Final = 1 << 15
LAYER_RECORDS_MAX: Final = 1 << 19
"""Bounds the time of a merge, which cannot be suspended."""

_NUMBER_BITS: Final = 32
_NUMBER_MASK: Final = (1 << _NUMBER_BITS) - 1
_FEW_DOCUMENTS: Final = 2000
_RECORDS_PER_TERM: Final = 4  # reading this many records costs as much as sorting one term of a sequence
_READ_TERMS_MAX: Final = 1 << 18
_SEQUENCE_OVERHEAD_BYTES: Final = 41
_RECORD_BYTES: Final = 10  # with a share of the outdated ones


class Occurrences(NamedTuple):
    """Index records: for each, which of the wanted terms it has, its document, and the term's frequency there."""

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
        sequences: by document number, as bytes.
        having: by code, the number of documents that have the term.
        records: the number of index records that are not outdated.
    """

    def __init__(self) -> None:
        self.sequences = Column()
        self.having = Column(np.int32, 0)
        self.records = 0
        self._sizes = Column(np.uint32, 0)  # by document number: the codes in its sequence
        self._distinct = Column(np.uint16, 0)
        self._versions = Column(np.uint32, 0)  # by document number: that of the first layer after its last change
        self._version = 0  # of the next layer
        self._layers: list[_Layer] = []  # replaced, not modified, because suspended queries iterate over it
        self._stored = 0  # the records in all layers
        self._recent = BitMap()
        self._recent_terms = 0
        self._sequence_bytes = 0
        self.columns = [self.sequences, self._sizes, self._distinct, self._versions]

    @property
    def memory_bytes(self) -> int:
        return self._sequence_bytes + self.records * _RECORD_BYTES

    # --- changes

    def replace(self, number: int, sequence: bytes, distinct: Array) -> list[int]:
        """Sets a document's sequence, which has the codes `distinct`. Returns the codes that no document has now."""
        previous = self.sequences.replace(number, sequence) or b""
        size = len(sequence) // CODE.itemsize
        self._sizes.replace(number, size)
        self.records += len(distinct) - self._distinct.replace(number, len(distinct))
        if sequence == previous:
            self._versions.reserve(number + 1)
            return []
        self._versions.replace(number, self._version)
        self._sequence_bytes += _memory_bytes(sequence) - _memory_bytes(previous)
        having, unused = self.having.items, []
        having[distinct] += 1
        if previous:
            codes = np.frombuffer(previous, CODE).astype(np.intp)
            having[codes] = left = having[codes] - 1  # once for a code that is repeated
            unused = list(set(codes[left == 0].tolist()))
        if sequence:
            self._recent.add(number)
            self._recent_terms += size
        if self._recent_terms > RECENT_TERMS_MAX:
            self._seal()
        elif self._stored > self.records + self.records // 2 + RECENT_TERMS_MAX:
            oldest, *self._layers = self._layers
            self._push(self._merged([oldest]))
        return unused

    def add_new(self, numbers: Array, codes: Array, sizes: Array) -> None:
        """Adds the sequences of documents that have none. `codes` is their concatenation."""
        data, ends = codes.tobytes(), (sizes.cumsum() * CODE.itemsize).tolist()
        self.sequences.set_each(numbers, [data[start:end] for start, end in zip([0, *ends], ends, strict=False)])
        self._sizes.set_each(numbers, sizes)
        self._versions.set_each(numbers, np.full(len(numbers), self._version))
        self._sequence_bytes += len(data) + _SEQUENCE_OVERHEAD_BYTES * int(np.count_nonzero(sizes))
        layer = self._layer_of(numbers)
        self._version += 1
        counts = np.bincount((layer.records & _NUMBER_MASK) - numbers[0], minlength=numbers[-1] + 1 - numbers[0])
        self._distinct.set_each(numbers, counts[numbers - numbers[0]])
        np.add.at(self.having.items, layer.records >> _NUMBER_BITS, np.int32(1))
        self.records += len(layer.records)
        self._push(layer)

    def _seal(self) -> None:
        layer = self._layer_of(to_array(self._recent))
        self._recent, self._recent_terms = BitMap(), 0
        self._version += 1
        self._push(layer)

    def _layer_of(self, numbers: Array) -> _Layer:
        codes, sizes = self.concatenated(numbers)
        records = codes.astype(np.int64) << _NUMBER_BITS | numbers.repeat(sizes)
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
        self._stored = sum([len(each.records) for each in self._layers])

    def _merged(self, layers: list[_Layer]) -> _Layer:
        """One layer with the records that are not outdated."""
        current = [self._is_current(layer.records & _NUMBER_MASK, layer) for layer in layers]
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
        return np.frombuffer(b"".join(self.sequences.items[numbers].tolist()), CODE), self.sizes(numbers)

    def find(self, codes: Array, among: Array, check: Check) -> Iterator[Occurrences]:
        """Yields the records with `codes` of the ascending documents `among`.

        All records of one document are yielded together, in the order of `codes`.
        """
        terms, is_wanted = np.arange(len(codes)), mask(among, among[-1] + 1)
        for layer, counts, at in _search(self._layers_for(codes, among), codes, among[0], among[-1], check):
            found = Occurrences(terms.repeat(counts), layer.records[at] & _NUMBER_MASK, layer.frequencies[at])
            is_kept = is_wanted.take(found.numbers) & self._is_current(found.numbers, layer)
            yield found if is_kept.all() else Occurrences(*[each.compress(is_kept) for each in found])

    def with_any(self, codes: Array, among: BitMap, check: Check) -> BitMap:
        found = BitMap()
        if among:
            layers = self._layers_for(codes, to_array(among) if len(among) <= _FEW_DOCUMENTS else None)
            for layer, _, at in _search(layers, codes, among.min(), among.max(), check):
                numbers = layer.records[at] & _NUMBER_MASK
                found |= to_bitmap(numbers[self._is_current(numbers, layer)])
        return found & among

    def with_phrase(self, codes: Array, among: BitMap, check: Check) -> BitMap:
        for code in sorted(set(codes.tolist()), key=self.having.items.item):
            among = self.with_any(np.array([code]), among, check)
        if len(codes) == 1:
            return among
        found, rest = BitMap(), to_array(among)
        while len(rest):
            count = self.sizes(rest[:CHUNK_ITEMS]).cumsum().searchsorted(_READ_TERMS_MAX) + 1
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
            terms_max = min(_READ_TERMS_MAX, self.having.items[codes].sum() // _RECORDS_PER_TERM)
            if self._sizes.items[among].sum() < terms_max:
                return [self._layer_of(among)]
        if self._recent:
            self._seal()
        return self._layers

    def _is_current(self, numbers: Array, layer: _Layer) -> Array:
        is_current: Array = self._versions.items.take(numbers) <= layer.version
        return is_current


def _search(
    layers: list[_Layer], codes: Array, low: int, high: int, check: Check
) -> Iterator[tuple[_Layer, Array, Array | slice]]:
    """Yields each layer with `codes` in documents from `low` to `high`, with a count per code and the positions."""
    bounds = (codes.astype(np.int64) << _NUMBER_BITS) + np.array([[low], [high + 1]])
    for layer in layers:
        edges = layer.records.searchsorted(bounds)
        if np.count_nonzero(counts := edges[1] - edges[0]):
            yield layer, counts, spans(edges[0], edges[1])
        check()


def _memory_bytes(sequence: bytes) -> int:
    return len(sequence) + _SEQUENCE_OVERHEAD_BYTES if sequence else 0
