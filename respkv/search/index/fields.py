"""The indexes of TAG, NUMERIC and VECTOR fields, and what all field indexes have in common."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator
from typing import Any, Final, Generic

from pyroaring import BitMap

from respkv.keyspace.suspension import Check, in_chunks
from respkv.search.index import extraction
from respkv.search.index.extraction import NotIndexable, encode, fold
from respkv.search.index.postings import Column, Posting, Postings, V, size_of, unite
from respkv.search.index.vectors import open_vectors
from respkv.search.query.tree import Affix, Range
from respkv.search.schema import AnyField, NumericField, TagField, VectorField

Analyzed = tuple[Any, Collection[Any]]
"""A field of one document: the item for the field's column, or None, and the distinct values."""

NOTHING: Final[Analyzed] = (None, ())

_COMPARISONS_PER_LEAF: Final = 30  # this many look-ups in a column cost as much as one summary in a union
_COMPARISONS_PER_RANGE: Final = 300


class FieldIndex(ABC):
    """The index of one field. `missing` holds the documents without the field, if it is declared with INDEXMISSING."""

    def __init__(self, field: AnyField) -> None:
        self.field = field
        self.missing = BitMap()

    @property
    @abstractmethod
    def memory_bytes(self) -> int: ...

    @abstractmethod
    def analyze(self, found: list[Any], check: Check) -> Analyzed:
        """Analyzes a hash field's value, or the matches of a JSON path. Raises NotIndexable."""

    @abstractmethod
    def put(self, number: int, analyzed: Analyzed) -> None:
        """Replaces what a document has in this field. `NOTHING` removes the document."""

    def sort_value(self, number: int) -> float | bytes | None:
        return None

    @abstractmethod
    def release(self) -> Iterator[None]: ...


class _ValueIndex(FieldIndex, Generic[V]):
    """A TAG or NUMERIC field. Its column holds the document's string or number, or a tuple if there are several."""

    def __init__(self, field: AnyField) -> None:
        super().__init__(field)
        self.postings: Postings[V] = Postings(summarized=True)
        self._column: Column[V | tuple[V, ...]] = Column()

    @property
    def memory_bytes(self) -> int:
        return self.postings.memory_bytes + self._column.memory_bytes

    @abstractmethod
    def _values_of(self, item: V | tuple[V, ...]) -> Collection[V]:
        """The distinct values in an item of the column."""

    def _analyzed(self, originals: list[V]) -> Analyzed:
        if not originals:
            return NOTHING
        item = originals[0] if len(originals) == 1 else tuple(originals)
        return item, self._values_of(item)

    def put(self, number: int, analyzed: Analyzed) -> None:
        item, values = analyzed
        column = self._column
        if number < len(column.items) and (previous := column.items[number]) is not None:
            if previous == item:
                return
            previous_values = self._values_of(previous)
            self.postings.remove(previous_values, number)
            column.object_bytes -= 0 if previous in previous_values else size_of(previous)
        if item in values:
            # The usual item is its own only value. The column and the postings then share one object for all documents.
            other = self.postings.any_with(item)
            if other is not None and column.items[other] == item:
                item = column.items[other]
            if len(values) == 1:
                values = (item,)
        else:
            column.object_bytes += size_of(item)
        column.replace(number, item)
        self.postings.add(values, number)

    def sort_value(self, number: int) -> V | None:
        item = self._column.items[number]
        first: V | None = item[0] if type(item) is tuple else item
        return first

    def release(self) -> Iterator[None]:
        yield from self._column.release()
        yield from self.postings.release()


class TagIndex(_ValueIndex[bytes]):
    field: TagField

    def analyze(self, found: list[Any], check: Check) -> Analyzed:
        texts = extraction.strings(found, accepts_booleans=True)
        if self.field.separator:
            extraction.check_count(sum([text.count(self.field.separator) + 1 for text in texts]))
        return self._analyzed(texts)

    def _values_of(self, item: bytes | tuple[bytes, ...]) -> Collection[bytes]:
        field = self.field
        tags = (item,) if isinstance(item, bytes) else item
        if field.separator:
            tags = tuple([tag.strip() for text in tags for tag in text.split(field.separator)])
        distinct = set(tags if field.case_sensitive else map(fold, tags))
        if not field.index_empty:
            distinct.discard(b"")
        return distinct

    def sort_value(self, number: int) -> bytes | None:
        value, field = super().sort_value(number), self.field
        is_folded = field.sortable and not field.unnormalized and not field.case_sensitive
        return fold(value) if is_folded and value else value

    def matching(self, values: tuple[str | Affix, ...], check: Check) -> BitMap:
        postings = []
        for value in values:
            tag = encode(value if isinstance(value, str) else value.text)
            tag = tag if self.field.case_sensitive else fold(tag)
            if isinstance(value, str):
                postings.append(self.postings.get(tag))
            elif value.kind == "prefix":
                postings.append(self.postings.between(tag, after_prefix(tag), check))
            else:
                postings.append(unite((each for _, each in expand(self.postings, tag, value.kind, check)), check))
        return unite([posting for posting in postings if posting is not None], check)


class NumericIndex(_ValueIndex[float]):
    """`multivalued` holds the documents with several numbers."""

    def __init__(self, field: NumericField) -> None:
        super().__init__(field)
        self.multivalued = BitMap()

    def analyze(self, found: list[Any], check: Check) -> Analyzed:
        return self._analyzed(extraction.numbers(found, check))

    def _values_of(self, item: float | tuple[float, ...]) -> Collection[float]:
        return set(item) if isinstance(item, tuple) else (item,)

    def put(self, number: int, analyzed: Analyzed) -> None:
        super().put(number, analyzed)
        if type(analyzed[0]) is tuple:
            self.multivalued.add(number)
        else:
            self.multivalued.discard(number)

    def matching(self, bounds: Range, among: BitMap, check: Check) -> BitMap:
        if (bounds.excludes_low and bounds.low == math.inf) or (bounds.excludes_high and bounds.high == -math.inf):
            return BitMap()
        low = math.nextafter(bounds.low, math.inf) if bounds.excludes_low else bounds.low
        high = math.nextafter(bounds.high, -math.inf) if bounds.excludes_high else bounds.high
        if not low <= high:
            return BitMap()
        if low == high:
            posting = self.postings.get(low)
            return BitMap() if posting is None else unite([posting], check) & among
        leaves = self.postings.leaves_between(low, high)
        is_narrow = len(among) <= _COMPARISONS_PER_RANGE + _COMPARISONS_PER_LEAF * len(leaves)
        if is_narrow and not among.intersect(self.multivalued):
            return self._compared(low, high, among, check)
        return self.postings.between(low, None if high == math.inf else math.nextafter(high, math.inf), check) & among

    def _compared(self, low: float, high: float, among: BitMap, check: Check) -> BitMap:
        items = self._column.items
        found = BitMap()
        for chunk in in_chunks(among, check):
            found.update([number for number in chunk if (item := items[number]) is not None and low <= item <= high])
        return found


class VectorIndex(FieldIndex):
    def __init__(self, field: VectorField) -> None:
        super().__init__(field)
        self.vectors = open_vectors(field)

    @property
    def memory_bytes(self) -> int:
        return self.vectors.memory_bytes

    def analyze(self, found: list[Any], check: Check) -> Analyzed:
        parsed = []
        for value in extraction.vectors(found):
            try:
                parsed.append(self.vectors.parse(value))
            except ValueError as error:
                raise NotIndexable(str(error)) from None
            check()
        return None, parsed

    def put(self, number: int, analyzed: Analyzed) -> None:
        self.vectors.put(number, list(analyzed[1]))

    def release(self) -> Iterator[None]:
        return self.vectors.release()


def after_prefix(prefix: bytes) -> bytes | None:
    """The lowest string above all that start with `prefix`, if there is one."""
    kept = prefix.rstrip(b"\xff")
    return kept[:-1] + bytes([kept[-1] + 1]) if kept else None


def expand(postings: Postings[bytes], text: bytes, kind: str, check: Check) -> Iterator[tuple[bytes, Posting]]:
    """The values that have `text` as their prefix, suffix or infix, with their postings."""
    if kind == "prefix":
        return postings.items_between(text, after_prefix(text), check)
    matches = bytes.endswith if kind == "suffix" else bytes.__contains__
    return (item for item in postings.items_between(b"", None, check) if matches(item[0], text))
