"""What depends on the whole sequences of documents: the proximity of terms, and the frequency of the commonest one.

As in Redis, a *position* counts a document's terms through all its TEXT fields, in the order of the definition. The
strings of an array are 100 positions apart.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import count
from typing import Final

from pyroaring import BitMap

from respkv.keyspace.suspension import Check, in_chunks
from respkv.search.arrays import Array, chunks, mask, np, to_array, to_bitmap
from respkv.search.index.layers import READ_TERMS_MAX
from respkv.search.index.text import TextIndex

_BETWEEN_STRINGS_POSITIONS: Final = 99
_POSITION_BITS: Final = 40  # the higher bits tell the documents of a batch apart
_OTHER_DOCUMENT: Final = 1 << _POSITION_BITS - 1  # a distance that no two positions of one document have
_NO_POSITION: Final = 1 << 62


@dataclass(slots=True, eq=False)
class Clause:
    """A part of a query that adds to the score with `weight`. If `numbers` is set, it counts only for those documents.

    `names` has the name in the statistics of each term that is searched in `fields`, or without fields of each tag.
    Either all terms have one name, or each has its own. They are sorted, so that sums are the same on every node.
    """

    fields: list[TextIndex]
    names: dict[bytes, bytes]
    numbers: BitMap | None
    weight: float = 1.0


@dataclass(slots=True)
class Operand:
    """An evaluated subquery. `parts` are its own operands, if it is an intersection, a union or a phrase."""

    matches: BitMap
    clauses: list[Clause]
    parts: Sequence[Operand] = ()
    is_union: bool = False


class _Batch:
    """The sequences of a few documents. The high bits of a position are its document's index in `numbers`."""

    def __init__(self, texts: list[TextIndex], numbers: Array, check: Check) -> None:
        self.numbers = numbers
        self.fields: dict[TextIndex, tuple[Array, Array]] = {}  # the codes, and their positions
        starts = np.arange(len(numbers)) << _POSITION_BITS
        for text in texts:
            codes, sizes = text.layers.concatenated(numbers)
            offsets = np.append(0, np.where(text.is_between_strings(codes), _BETWEEN_STRINGS_POSITIONS, 1).cumsum())
            bounds = offsets[np.append(0, sizes.cumsum())]
            self.fields[text] = codes, offsets[:-1] + (starts - bounds[:-1]).repeat(sizes)
            starts = starts + np.diff(bounds)
            check()

    def positions(self, clauses: list[Clause], check: Check) -> Array:
        """The ascending positions of the terms of `clauses`."""
        found = np.empty(0, np.intp)
        for clause in clauses:
            for text in clause.fields:
                codes, positions = self.fields[text]
                positions = positions[np.isin(codes, text.codes_of(clause.names))]
                if clause.numbers is not None:
                    positions = positions[self.is_in(clause.numbers)[positions >> _POSITION_BITS]]
                found = _merged(found, positions)
                check()
        return found

    def is_in(self, numbers: BitMap) -> Array:
        return np.isin(self.numbers, to_array(numbers & to_bitmap(self.numbers)))

    def has_any(self, positions: Array) -> Array:
        return mask(positions >> _POSITION_BITS, len(self.numbers))


def _batches(texts: list[TextIndex], numbers: Array, check: Check) -> Iterator[_Batch]:
    for chunk in chunks(numbers, check):
        ends = sum([text.layers.sizes(chunk) for text in texts], np.zeros_like(chunk)).cumsum()
        for part in np.split(chunk, np.flatnonzero(np.diff(ends // READ_TERMS_MAX)) + 1):
            yield _Batch(texts, part, check)
            check()


def _merged(first: Array, second: Array) -> Array:
    merged = np.sort(np.append(first, second), kind="stable")  # this merges the sorted parts
    distinct: Array = merged[np.diff(merged, prepend=-1) > 0]
    return distinct


def near(
    texts: list[TextIndex], operands: Sequence[Operand], among: BitMap, slop: int | None, in_order: bool, check: Check
) -> BitMap:
    """The documents of `among` that have a term of each operand, with at most `slop` other terms between them.

    An operand without terms in a document, such as a tag or an absent optional word, is ignored there. As in Redis,
    operands may share a position, but not all of them unless `in_order` is set.
    """
    found = BitMap()
    for batch in _batches(texts, to_array(among), check):
        starts = batch.positions([clause for operand in operands for clause in operand.clauses], check)
        owners, counts = starts >> _POSITION_BITS, np.zeros_like(batch.numbers)
        ends = starts if in_order else np.append(starts, _NO_POSITION)[1:]
        for operand in operands:  # this extends the shortest span from each start
            positions = batch.positions(operand.clauses, check)
            following = np.append(positions, _NO_POSITION)[positions.searchsorted(ends if in_order else starts)]
            is_present = batch.has_any(positions)
            ends = np.where(is_present[owners], np.maximum(ends, following), ends)
            counts += is_present
        is_near = ends - starts < counts[owners] + min(_OTHER_DOCUMENT if slop is None else slop, _OTHER_DOCUMENT)
        found |= to_bitmap(batch.numbers[(counts <= 1) | batch.has_any(starts[is_near])])
    return found


def penalties(texts: list[TextIndex], operands: Sequence[Operand], numbers: Array, check: Check) -> Array:
    """The divisor by which Redis's TFIDF and BM25 rank documents lower whose terms are far apart.

    It is the Euclidean norm, rounded down, of the least distances between consecutive operands. If that is 0, it is
    one less than the number of matching operands.
    """
    found = []
    for batch in _batches(texts, numbers, check):
        squares, counts = np.zeros((2, len(batch.numbers)))
        previous = np.empty(0, np.intp)  # in each document, the positions of the last operand that has any
        for operand in operands:
            positions = batch.positions(operand.clauses, check)
            at, padded = previous.searchsorted(positions), np.concatenate([[-_NO_POSITION], previous, [_NO_POSITION]])
            distances = np.minimum(positions - padded[at], padded[at + 1] - positions)
            least = np.full(len(batch.numbers), _OTHER_DOCUMENT)
            np.minimum.at(least, positions >> _POSITION_BITS, distances)
            squares += np.where(least < _OTHER_DOCUMENT, least, 0.0) ** 2
            counts += batch.is_in(operand.matches)
            previous = _merged(previous[~batch.has_any(positions)[previous >> _POSITION_BITS]], positions)
            check()
        found.append(np.where(squares > 0, np.floor(np.sqrt(squares)), np.maximum(counts - 1, 1)))
    return np.concatenate(found)


class PeakFrequencies:
    """The weighted frequency of each document's commonest term. The inflections of a stem count as one term.

    Only TFIDF needs it, so it is computed by the query and not stored.
    """

    def __init__(self, texts: list[TextIndex]) -> None:
        self._ids = {text: np.full(len(text.layers.having.items), -1) for text in texts}  # by code, for all fields
        self._id_of: defaultdict[bytes, int] = defaultdict(count().__next__)

    def of(self, numbers: Array, check: Check) -> Array:
        found = []
        for batch in _batches(list(self._ids), numbers, check):
            keys, weights = [np.empty(0, np.intp)], [np.empty(0)]
            for text, (codes, positions) in batch.fields.items():
                ids = self._ids[text]
                for chunk in in_chunks(np.unique(codes[ids[codes] < 0]).tolist(), check):
                    ids[chunk] = [self._id_of[form] for form in text.stemmed_forms(chunk)]
                keys.append(positions >> _POSITION_BITS << _POSITION_BITS | ids[codes])
                weights.append(np.where(text.is_between_strings(codes), 0.0, text.field.weight))
            distinct, at = np.unique(np.concatenate(keys), return_inverse=True)
            peaks = np.zeros(len(batch.numbers))
            np.maximum.at(peaks, distinct >> _POSITION_BITS, np.bincount(at, np.concatenate(weights)))
            found.append(peaks)
        return np.concatenate(found)
