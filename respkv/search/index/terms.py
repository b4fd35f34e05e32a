"""The terms and tags of one query: their index records, and how many documents have them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import reduce
from itertools import compress, count
from operator import or_
from typing import Final

import msgspec
from pyroaring import BitMap

from respkv.keyspace.suspension import Check
from respkv.search.arrays import Array, chunks, joined, mask, np, to_array, to_bitmap, weighted
from respkv.search.index.layers import RECORDS_TOGETHER, Lookup, Occurrences
from respkv.search.index.positions import Clause
from respkv.search.index.text import TextIndex

STEM: Final = b"+"
"""Marks the name of a stem's inflections, which count as one term."""
SCOPED: Final = b"*"
"""Marks the name of a term that is counted only in the searched fields."""

_SLOTS_PER_SORTED_KEY: Final = 4  # a table with this many slots for each key costs as much as sorting the keys


class Lookups:
    """The lookups of one query, which matching, the statistics and scoring share. The first keep their records."""

    def __init__(self) -> None:
        self._known: dict[tuple[TextIndex, tuple[bytes, ...]], Lookup | None] = {}
        self._room = 2 * RECORDS_TOGETHER

    def of(self, text: TextIndex, terms: Iterable[bytes]) -> Lookup | None:
        """Returns None if the field has none of `terms`."""
        key = text, tuple(terms)
        if key not in self._known:
            lookup = self._known[key] = text.look_up(key[1])
            if lookup is not None and lookup.records <= self._room:
                lookup.keeps_records = True
                self._room -= lookup.records
        return self._known[key]


class _Source(msgspec.Struct):
    """Terms of one clause in one field, with the position of each one's name, and whether they are searched there."""

    lookup: Lookup
    names: list[int]
    weight: float
    is_searched: bool

    def keys(self, found: Occurrences, bits: int) -> Array:
        """For each record, the position of its name, followed by its document number in `bits` bits."""
        if len(self.names) > 1:
            keys: Array = (np.array(self.names) << bits).take(found.terms) | found.numbers
            return keys
        return found.numbers | self.names[0] << bits if self.names[0] else found.numbers


class QueryTerms:
    """The terms and tags that a query's scores depend on. `end` exceeds all document numbers.

    As in Redis, a term that a document has in a searched field is counted in all TEXT fields. Its name begins
    with the searched fields' `bits`, and that of a tag is a key of `tags`, which has its documents.

    Attributes:
        clauses: for each clause, the positions of its names in `names`.
    """

    def __init__(
        self,
        clauses: list[Clause],
        lookups: Lookups,
        tags: dict[bytes, BitMap],
        bits: dict[TextIndex, int],
        end: int,
        check: Check,
    ) -> None:
        self.texts = list(bits)
        self.end = end
        own: dict[Clause, list[bytes]] = {}
        for clause in clauses:
            scope = b"%x" % sum(map(bits.__getitem__, clause.fields)) if clause.fields else b""
            own[clause] = [scope + name for name in clause.names.values()]
            check()
        self.names = sorted({name: None for names in own.values() for name in names})  # the names of tags come last
        position = dict(zip(self.names, count()))
        self.clauses: dict[Clause, list[int]] = {}
        self._groups: list[list[_Source]] = []  # each name belongs to that of the first clause that has it
        seen: set[int] = set()
        for clause, names in own.items():
            positions = list(map(position.__getitem__, names))
            self.clauses[clause] = sorted(set(positions))
            new = dict(zip(clause.names, positions, strict=True))
            if not seen.isdisjoint(positions):
                new = {term: at for term, at in new.items() if at not in seen}
            if clause.fields and new and (group := self._sources_of(clause, new, lookups, check)):
                self._groups.append(group)
            seen.update(positions)
        self._groups.sort(key=lambda group: group[0].names[0])
        self._postings = sorted((position[name], posting) for name, posting in tags.items() if name in position)

    def _sources_of(self, clause: Clause, positions: dict[bytes, int], lookups: Lookups, check: Check) -> list[_Source]:
        mark, names = next(iter(clause.names.values()))[:1], list(positions.values())
        sources = []
        for text in self.texts:
            is_searched = text in clause.fields
            is_skipped = (mark == STEM and text.field.no_stem) or (mark == SCOPED and not is_searched)
            if not is_skipped and (lookup := lookups.of(text, positions)):
                sources.append(_Source(lookup, [names[at] for at in lookup.present], text.field.weight, is_searched))
            check()
        return sources

    def frequencies(self, hidden: BitMap | None, check: Check) -> dict[bytes, int]:
        """For each name, the number of documents that have it and are not `hidden`."""
        totals = dict.fromkeys(self.names, 0)
        for group in self._groups:
            if (at := _only_name(group)) is not None:
                having = reduce(or_, [each.lookup.documents(check) for each in group])
                totals[self.names[at]] = len(having - hidden if hidden else having)
            else:
                counts = self._count_pattern(group, to_array(hidden) if hidden else None, check).tolist()
                totals.update(compress(zip(self.names, counts, strict=True), counts))
            check()
        for at, posting in self._postings:
            totals[self.names[at]] = len(posting - hidden if hidden else posting)
        return totals

    def _count_pattern(self, group: list[_Source], ignored: Array | None, check: Check) -> Array:
        """The number of documents with each name, for a group that has one term for each name."""
        totals, records = np.zeros(len(self.names), np.intp), sum([each.lookup.records for each in group])
        if ignored is None and len(group) == 1:
            totals[group[0].names] = group[0].lookup.having
            return totals
        bits = self.end.bit_length()
        parts: Iterable[Array | None] = [None]
        if ignored is not None or records > RECORDS_TOGETHER:
            parts = self._parts(np.delete(np.arange(self.end), [] if ignored is None else ignored), records, check)
        for part in parts:
            found = [source.keys(each, bits) for source in group for each in source.lookup.find(part, check)]
            if found:
                keys = joined(found).astype(np.min_scalar_type(len(totals) << bits))  # narrow keys sort faster
                keys.sort()
                bounds = (np.arange(len(totals) + 1) << bits).astype(keys.dtype)
                totals += np.diff(keys[_is_first(keys)].searchsorted(bounds))
        return totals

    def are_dense(self, documents: int) -> bool:
        """Whether `columns` may replace `occurrences` for this many documents, and is faster."""
        if self._postings or documents * _SLOTS_PER_SORTED_KEY < self.end:
            return False
        sources = [source for group in self._groups for source in group]
        if None in map(_only_name, self._groups) or not all(source.is_searched for source in sources):
            return False
        return len(self._groups) * documents <= _SLOTS_PER_SORTED_KEY * sum([each.lookup.records for each in sources])

    def columns(self, check: Check) -> Iterator[tuple[int, Array]]:
        """Yields the position of each name in order, with its weighted frequencies by document number."""
        for group in self._groups:
            column = np.zeros(self.end)
            for source in group:
                for found in source.lookup.find(None, check):
                    with np.errstate(all="ignore"):
                        np.add.at(column, found.numbers, weighted(found.frequencies, source.weight))
            yield group[0].names[0], column

    def occurrences(self, numbers: Array, check: Check) -> Iterator[tuple[Array, Occurrences]]:
        """Yields the ascending `numbers` in parts, each with its records, ordered by name."""
        sources = [source for group in self._groups for source in group]
        records = sum([each.lookup.records for each in sources] + [len(posting) for _, posting in self._postings])
        for part in self._parts(numbers, records, check):
            found = [_combined(sources, len(self.names), part, check)]
            if self._postings:
                wanted = to_bitmap(part)
                for at, posting in self._postings:
                    having = to_array(posting & wanted)
                    found.append(Occurrences(np.full(len(having), at), having, np.ones(len(having))))
                    check()
            yield part, Occurrences.joined(found)

    def _parts(self, numbers: Array, records: int, check: Check) -> Iterable[Array]:
        if not len(numbers):
            return []
        parts = records * (numbers.item(-1) + 1 - numbers.item(0)) // (self.end * RECORDS_TOGETHER) + 1
        return chunks(numbers, check, min(RECORDS_TOGETHER, -(-len(numbers) // parts)))


def _only_name(group: list[_Source]) -> int | None:
    """The position of the name that all terms of a group have, as those of a word do. None for most patterns."""
    at = group[0].names[0]
    for source in group:
        if not source.names[0] == source.names[-1] == at:
            return None
    return at


def _combined(sources: list[_Source], names: int, numbers: Array, check: Check) -> Occurrences:
    """One record for each name and each document that has it in a searched field. Frequencies are weighted by field."""
    found = [(source, each) for source in sources for each in source.lookup.find(numbers, check)]
    if not found:
        return Occurrences(np.empty(0, np.intp), np.empty(0, np.intp), np.empty(0))
    frequencies = joined([weighted(each.frequencies, source.weight) for source, each in found])
    is_searched = None
    if not all(source.is_searched for source, _ in found):
        is_searched = np.concatenate([np.full(len(each.numbers), source.is_searched) for source, each in found])
    positions = [source.names[0] for source, _ in found if len(source.names) == 1]
    is_one_part_per_name = len(positions) == len(found) and positions == sorted(set(positions))
    if is_searched is None and is_one_part_per_name:
        parts = [each.numbers for _, each in found]
        return Occurrences(np.array(positions).repeat(list(map(len, parts))), joined(parts), frequencies)
    bits = numbers.item(-1).bit_length()
    keys = joined([source.keys(each, bits) for source, each in found])
    keys, frequencies = _sums(keys, frequencies, is_searched, names << bits)
    return Occurrences(keys >> bits, keys & (1 << bits) - 1, frequencies)


def _sums(keys: Array, values: Array, is_wanted: Array | None, end: int) -> tuple[Array, Array]:
    """The distinct keys in order, which are below `end`, and the sum of each one's values in their given order.

    With `is_wanted`, a key is left out unless that is set for one of its values.
    """
    if end <= _SLOTS_PER_SORTED_KEY * len(keys):
        distinct = mask(keys if is_wanted is None else keys[is_wanted], end).nonzero()[0]
        return distinct, np.bincount(keys, values)[distinct]
    order = keys.argsort(kind="stable")
    keys, values = keys[order], values[order]
    is_first = _is_first(keys)
    if is_wanted is None and np.count_nonzero(is_first) == len(keys):
        return keys, values
    sums = np.bincount(is_first.cumsum(), values)[1:]
    if is_wanted is None:
        return keys[is_first], sums
    is_kept = np.logical_or.reduceat(is_wanted[order], is_first.nonzero()[0])
    return keys[is_first][is_kept], sums[is_kept]


def _is_first(keys: Array) -> Array:
    """Which of the sorted `keys` differ from the one before."""
    is_first = np.empty(len(keys), np.bool_)
    is_first[0], is_first[1:] = True, keys[1:] != keys[:-1]
    return is_first
