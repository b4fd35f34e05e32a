"""The index of a TEXT field.

The column holds each document's terms in order, with a NUL before and after each. Postings therefore need neither
positions nor frequencies: a phrase is a substring of the column's item, and a frequency is a count in it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

from pyroaring import BitMap

from respkv.keyspace.suspension import Check, in_chunks
from respkv.search.index import extraction
from respkv.search.index.extraction import fold
from respkv.search.index.fields import NOTHING, Analyzed, FieldIndex, expand
from respkv.search.index.language import Language
from respkv.search.index.postings import Column, Postings, as_bitmap, size_of, unite
from respkv.search.schema import TextField

# Terms contain no control characters, so these cannot be confused with one.
_BETWEEN_TERMS: Final = b"\0"
_BETWEEN_STRINGS: Final = b"\1"
EMPTY: Final = b"\2"
"""The term of an empty string in a field with INDEXEMPTY."""

_STEMMED_BYTES_MIN: Final = 4  # Redis's default for MINSTEMLEN
_SCANNED_BYTES_PER_CHECK: Final = 100_000


class TextIndex(FieldIndex):
    """`length` is the number of terms in all documents, counting repetitions."""

    field: TextField

    def __init__(self, field: TextField, language: Language) -> None:
        super().__init__(field)
        self.postings: Postings[bytes] = Postings(summarized=False)
        self.length = 0
        self._language = language
        self._column: Column[bytes] = Column()
        self._sort_column: Column[bytes] = Column()
        # An ordered set of "stem NUL term", for each term that differs from its stem.
        self._inflections: Postings[bytes] = Postings(summarized=False)

    @property
    def memory_bytes(self) -> int:
        return sum(part.memory_bytes for part in self._parts())

    def _parts(self) -> tuple[Column[bytes] | Postings[bytes], ...]:
        return self._column, self._sort_column, self.postings, self._inflections

    def analyze(self, found: list[Any], check: Check) -> Analyzed:
        field = self.field
        texts = extraction.strings(found, accepts_booleans=False)
        if not texts:
            return NOTHING
        sort_value = (texts[0] if field.unnormalized else fold(texts[0])) if field.sortable else None
        terms: list[bytes] = []
        for text in () if field.no_index else texts:
            if terms:
                terms.append(_BETWEEN_STRINGS)
                check()
            terms += [EMPTY] if field.index_empty and not text else self._language.terms(text, check)
        distinct: set[bytes] = set()
        pieces = [b""]
        for chunk in in_chunks(terms, check):
            distinct.update(chunk)
            extraction.check_count(len(distinct) - 1)
            pieces.append(_BETWEEN_TERMS.join(chunk))
        distinct.discard(_BETWEEN_STRINGS)
        return (_BETWEEN_TERMS.join([*pieces, b""]) if distinct else None, sort_value), distinct

    def put(self, number: int, analyzed: Analyzed) -> None:
        item, sort_value = analyzed[0] or (None, None)
        if self.field.sortable:
            previous_sort_value = self._sort_column.replace(number, sort_value)
            self._sort_column.object_bytes += size_of(sort_value) - size_of(previous_sort_value)
        previous = self._column.replace(number, item)
        if previous == item:
            return
        self._column.object_bytes += size_of(item) - size_of(previous)
        self.length += _length(item) - _length(previous)
        added = analyzed[1]
        if previous is not None:
            previous_terms = set(previous.split(_BETWEEN_TERMS)) - {b"", _BETWEEN_STRINGS}
            deleted = self.postings.remove(previous_terms.difference(added), number)
            self._inflections.remove(self._with_stems(deleted), 0)
            added = set(added) - previous_terms
        if created := self.postings.add(added, number):
            self._inflections.add(self._with_stems(created), 0)

    def _with_stems(self, terms: list[bytes]) -> list[bytes]:
        if self.field.no_stem:
            return []
        stems = [(self._language.stem(term), term) for term in terms if len(term) >= _STEMMED_BYTES_MIN]
        return [stem + _BETWEEN_TERMS + term for stem, term in stems if stem != term]

    def sort_value(self, number: int) -> bytes | None:
        return self._sort_column.items[number] if self.field.sortable else None

    def terms_of(self, number: int) -> list[bytes]:
        """A document's terms, among which are markers that equal no term."""
        item: bytes | None = self._column.items[number]
        return item.split(_BETWEEN_TERMS) if item else []

    def length_of(self, number: int) -> int:
        return _length(self._column.items[number])

    def inflections(self, stem: bytes, check: Check) -> list[bytes]:
        """The terms that have this stem and differ from it."""
        prefix = stem + _BETWEEN_TERMS
        return [value[len(prefix) :] for value, _ in expand(self._inflections, prefix, "prefix", check)]

    def with_any(self, terms: Iterable[bytes], check: Check) -> BitMap:
        return unite([posting for posting in map(self.postings.get, terms) if posting is not None], check)

    def with_phrase(self, terms: Sequence[bytes], among: BitMap, check: Check) -> BitMap:
        for term in terms:
            posting = self.postings.get(term)
            if posting is None:
                return BitMap()
            among = among & as_bitmap(posting)
            check()
        if len(terms) == 1:
            return among
        phrase = _BETWEEN_TERMS.join([b"", *terms, b""])
        items = self._column.items
        found = BitMap()
        scanned_bytes = 0
        for number in among:
            if phrase in items[number]:
                found.add(number)
            scanned_bytes += 100 + len(items[number])
            if scanned_bytes > _SCANNED_BYTES_PER_CHECK:
                scanned_bytes = 0
                check()
        return found

    def release(self) -> Iterator[None]:
        for part in self._parts():
            yield from part.release()


def _length(item: bytes | None) -> int:
    return item.count(_BETWEEN_TERMS) - item.count(_BETWEEN_STRINGS) - 1 if item else 0
