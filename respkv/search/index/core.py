"""`Index`: the documents of one definition, and the queries on them."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from types import NoneType
from typing import Any, Final

from pyroaring import BitMap

from respkv.documents.paths import compile_path
from respkv.keyspace.suspension import Check
from respkv.search.arrays import Array, np, to_array
from respkv.search.index import exporting, ordering, scoring
from respkv.search.index.column import Column
from respkv.search.index.dictionary import Dictionary
from respkv.search.index.evaluation import QueryEvaluation, find_field, ranks
from respkv.search.index.extraction import NotIndexable, check_count
from respkv.search.index.fields import NOTHING, Analyzed, Coerced, FieldIndex, TagIndex, VectorIndex
from respkv.search.index.geo import GeoIndex
from respkv.search.index.language import Language
from respkv.search.index.locator import Locator
from respkv.search.index.numeric import NumericIndex, ScoreIndex
from respkv.search.index.ordering import Order
from respkv.search.index.positions import Operand
from respkv.search.index.selection import Selection
from respkv.search.index.terms import QueryTerms
from respkv.search.index.text import TextIndex
from respkv.search.jobs import Compute, compute_inline
from respkv.search.query.tree import Query
from respkv.search.schema import AnyField, Definition, GeoField, NumericField, TagField, TextField, VectorField
from respkv.text.printable import printable

Entry = dict[int, Analyzed]
"""The fields that a document has, by their position in the definition. SCORE_FIELD has the position -1."""

_WITH_JSON_COLUMN: Final = (TagIndex, NumericIndex, GeoIndex)


@dataclass(frozen=True, slots=True)
class Counts:
    """The size of an index. `terms` counts the distinct terms of each TEXT field, and `records` covers all postings."""

    terms: int
    records: int
    key_bytes: int
    vector_bytes: int


class Index:
    """An index. It must not change while a method that takes a check is suspended, but for `analyze` and `export`.

    Attributes:
        numbers: the numbers of all documents. Do not modify it.
    """

    def __init__(self, definition: Definition, earlier: Index | None = None, compute: Compute = compute_inline) -> None:
        self.definition = definition
        self._compute = compute
        self.language = Language(definition)
        self._keys: Dictionary = Dictionary(summarized=True) if earlier is None else earlier._keys
        self.numbers = self._keys.numbers
        self._fields: dict[bytes, FieldIndex] = {} if earlier is None else dict(earlier._fields)
        self._fields |= {field.name: self._open(field) for field in definition.fields[len(self._fields) :]}
        self._indexes: list[FieldIndex] = list(self._fields.values())
        if source := definition.score_field:
            field = NumericField(identifier=source, name=source)
            self._indexes.append(ScoreIndex(field) if earlier is None else earlier._indexes[-1])
        self._texts = [index for index in self._fields.values() if isinstance(index, TextIndex)]
        self._text_bits = {
            each: 1 << at for at, each in enumerate(self._fields.values()) if isinstance(each, TextIndex)
        }
        self._vectors = [index.vectors for index in self._fields.values() if isinstance(index, VectorIndex)]
        self._paths = [compile_path(each.field.identifier) if definition.on_json else None for each in self._indexes]
        self._locator = Locator()
        for at in range(-bool(source), len(self._fields)):
            path = self._paths[at]
            self._locator.add([self._indexes[at].field.identifier] if path is None else path.leading_names(), at)
        self._with_missing = [(at, each.missing) for at, each in enumerate(self._indexes) if each.field.index_missing]
        # For each document, a little-endian integer with the bit `position + 1` of each field that it has.
        self._present: Column = Column(f"S{len(self._fields) // 8 + 1}", b"")
        if earlier is not None:
            self._present.items = earlier._present.items.astype(self._present.items.dtype)
        self._columns = [self._present, *(each for index in self._indexes for each in index.columns)]
        self._column_bytes = sum(each.items.itemsize for each in self._columns)
        self._capacity = 0  # every column has at least this many items
        self._unposted: dict[FieldIndex, None] = dict.fromkeys(self._texts)  # those that may have waiting texts
        self._overdue = {index: None for index in self._indexes if index.is_overdue}

    def extended(self, definition: Definition) -> Index:
        """An index that shares these documents, but in which they lack the further fields of `definition`.

        This index must not change any more.
        """
        index = Index(definition, self, self._compute)
        index._reserve(self._keys.end)
        return index

    def _reserve(self, size: int) -> None:
        self._capacity = min(len(column.reserve(size)) for column in self._columns)

    def _open(self, field: AnyField) -> FieldIndex:
        if isinstance(field, TagField):
            return TagIndex(field)
        if isinstance(field, NumericField):
            return NumericIndex(field)
        if isinstance(field, GeoField):
            return GeoIndex(field)
        return TextIndex(field, self.language) if isinstance(field, TextField) else VectorIndex(field, self._compute)

    def __len__(self) -> int:
        return len(self.numbers)

    @property
    def memory_bytes(self) -> int:
        own_bytes = self._keys.memory_bytes + len(self) * self._column_bytes
        return own_bytes + sum(index.memory_bytes for index in self._indexes)

    def counts(self) -> Counts:
        """The size, which may lack a large document while `is_changing`."""
        for text in self._texts:
            if not text.needs_steps:
                text.post_waiting()
        return Counts(
            terms=sum(index.terms for index in self._texts),
            records=sum(getattr(index, "records", 0) for index in self._fields.values()),
            key_bytes=self._keys.memory_bytes,
            vector_bytes=sum(vectors.memory_bytes for vectors in self._vectors),
        )

    def number_of(self, key: bytes) -> int | None:
        return self._keys.number_of(key)

    def key_of(self, number: int) -> bytes:
        return self._keys.string_of(number)

    # --- changes

    def analyze(self, content: Any, check: Check) -> Entry:
        """Prepares a document's content for `put`, and changes nothing. Raises NotIndexable."""
        entry: Entry = {}
        values = 0
        for at in self._locator.positions_in(content):
            index, path = self._indexes[at], self._paths[at]
            try:
                found = [content[index.field.identifier]] if path is None else path.values(content, check)
                if found:
                    analyzed = entry[at] = index.analyze(found, check)
                    values += 0 if type(index) is TextIndex else len(analyzed[1])
                    check_count(values)
                    if type(found[0]) in (bool, NoneType, list) and isinstance(index, _WITH_JSON_COLUMN):
                        entry[at] = Coerced(analyzed)
            except NotIndexable as error:
                raise type(error)(f"{error} (field `{printable(index.field.name)}`)") from None
        return entry

    def put(self, key: bytes, entry: Entry) -> int:
        """Adds or replaces a document, and returns its number. A replaced document keeps its number."""
        number = self._keys.number_of(key)
        if number is None:
            number = self._keys.add(key)
        self._replace(number, entry)
        for at, missing in self._with_missing:
            (missing.discard if at in entry else missing.add)(number)
        return number

    def remove(self, key: bytes) -> int | None:
        """Removes a document. Returns the number that it had, which a later document may get."""
        number = self._keys.number_of(key)
        if number is not None:
            self._replace(number, {})
            for _, missing in self._with_missing:
                missing.discard(number)
            self._keys.remove(number)
        return number

    def _replace(self, number: int, entry: Entry) -> None:
        """Updates only the fields that the document has or had."""
        if number >= self._capacity:
            self._reserve(number + 1)
        bits = 0
        for at, analyzed in entry.items():
            bits |= 1 << at + 1
            self._put_field(self._indexes[at], number, analyzed)
        previous = self._present.replace(number, bits.to_bytes(self._present.items.itemsize, "little"))
        lost = int.from_bytes(previous, "little") & ~bits
        while lost:
            bit = lost.bit_length() - 1
            lost ^= 1 << bit
            self._put_field(self._indexes[bit - 1], number, NOTHING)

    def _put_field(self, index: FieldIndex, number: int, analyzed: Analyzed) -> None:
        index.put(number, analyzed)
        if type(analyzed) is Coerced:
            index.coerced.add(number)
        elif index.coerced:
            index.coerced.discard(number)
        if type(index) is TextIndex:
            self._unposted[index] = None
        if index.is_overdue:
            self._overdue[index] = None

    def after_change(self, check: Check) -> None:
        """Does the work that `put` or `remove` has left, in steps. Otherwise the next change does it in one."""
        check()
        self.finish_changes(check)

    def finish_changes(self, check: Check) -> None:
        """Continues an `after_change` that is suspended or was abandoned. Queries need that if `is_changing`."""
        _post_waiting(self._overdue, check)

    @property
    def is_changing(self) -> bool:
        return bool(self._overdue)

    @property
    def has_upkeep(self) -> bool:
        """Whether background work is left. Queries are correct without it, but slower."""
        return any(vectors.has_upkeep for vectors in self._vectors)

    @property
    def unlinked_vectors(self) -> int:
        """The number of documents that are waiting for a graph, counted once per field."""
        return sum(vectors.unlinked for vectors in self._vectors)

    def keep_up(self) -> int:
        """Does a short step of background work. Returns how many documents have been added to a graph."""
        self._vectors = self._vectors[1:] + self._vectors[:1]  # under steady writes, the first field always has work
        return next((vectors.keep_up() for vectors in self._vectors if vectors.has_upkeep), 0)

    def release(self) -> Iterator[None]:
        """Frees the memory in small steps. The index must not be used once this has begun."""
        for index in self._indexes:
            yield from index.release()
        yield from self._keys.release()

    # --- saving

    def erase_removed(self) -> None:
        """Keeps what has been removed so far out of later exports. Only vector graphs would include it."""
        for vectors in self._vectors:
            vectors.erase_removed()

    def export(self, check: Check) -> Iterator[bytes]:
        """Yields the index in parts. It may change meanwhile; a restored index is then wrong only for the keys that
        were put or removed."""
        return exporting.export(self._keys, self._present, self._indexes, check)

    def restore(self, parts: Iterable[bytes], check: Check) -> None:
        """Fills an empty index from an export, with the same document numbers. Raises ValueError if it is invalid."""
        exporting.restore(parts, self._keys, self._present, self._indexes, self.remove, check)

    # --- queries

    def select(
        self,
        query: Query,
        among: BitMap,
        check: Check,
        *,
        verbatim: bool = False,
        keeps_stopwords: bool = False,
        language: str | None = None,
        scorer: str | None = None,
        shows_scores: bool = True,
        dialect: int = 2,
        visible: BitMap | None = None,
        before_slow_work: Check = lambda: None,
    ) -> Selection:
        """The documents of `among`, a subset of `numbers`, that match. Raises RespError if the query does not fit.

        `verbatim` turns stemming off, and `language` selects another stemmer for the query's terms. Without a `scorer`,
        all documents have the same score. Unless `shows_scores` is set, the default scorer ignores tags that cannot
        decide the order: those of a KNN query, and weighted ones that all matches have. The statistics count the
        `visible` documents, or by default all.
        """
        _post_waiting(self._unposted, check)
        name = (scorer or "DOCSCORE").upper()
        is_scored = scoring.uses_terms(name)
        scores_tags = is_scored and (shows_scores or name != scoring.DEFAULT_SCORER or ranks(query))
        is_own = language is None and not keeps_stopwords
        rules = self.language if is_own else Language.of_query(self.definition, language, keeps_stopwords)
        evaluation = QueryEvaluation(
            self._fields,
            self._texts,
            self._keys,
            rules,
            check,
            verbatim=verbatim,
            scorer=name if scores_tags else None,
            dialect=dialect,
            before_slow_work=before_slow_work,
        )
        root = evaluation.evaluate(query, among) or Operand(BitMap(), [])
        clauses = root.clauses if is_scored else []
        terms = QueryTerms(clauses, evaluation.lookups, evaluation.tags, self._text_bits, self._keys.end, check)
        scores = self.document_scores if scorer and self.definition.score_field else None
        # As in Redis, the other scorers give 0 without terms. A filter by tags must keep the documents' own scores.
        needs_terms = name == scoring.DEFAULT_SCORER or evaluation.has_filter_tags
        hidden = self.numbers - visible if clauses and visible is not None and len(visible) < len(self) else None
        statistics = scoring.Statistics(
            1.0 if scores or name == "DISMAX" else self.definition.score,
            is_scored and name != "DISMAX" and (bool(clauses) or not needs_terms),
            len(self if visible is None else visible),
            tuple((index.field.weight, index.length_without(hidden)) for index in self._texts),
            terms.frequencies(hidden, check),
        )
        numbers = BitMap(root.matches, optimize=False)
        return Selection(numbers, evaluation.distances, statistics, name, terms, root, scores)

    def document_scores(self, numbers: Array) -> Array:
        """For each document, the number in its SCORE_FIELD, which may be negative, or else the definition's SCORE."""
        if not self.definition.score_field:
            return np.full(len(numbers), self.definition.score)
        scores = self._indexes[-1].sort_values.items[numbers]
        return np.where(np.isnan(scores), self.definition.score, scores)

    def column(self, field: AnyField) -> Array | None:
        """By document number, the first value in a NUMERIC, GEO, TAG or SORTABLE TEXT field, or else NaN or None.

        Returns None for any other field. Do not modify the array.
        """
        if isinstance(field, VectorField) or (isinstance(field, TextField) and not field.sortable):
            return None
        return self._fields[field.name].sort_values.items

    def coerced(self, field: AnyField) -> BitMap:
        """The documents whose item in the `column` of a field is not their JSON value. Do not modify the bitmap."""
        return self._fields[field.name].coerced

    def sort_value(self, field: AnyField, number: int) -> float | bytes | None:
        """A document's item in the `column` of a field, or None if it has no value."""
        value: float | bytes | None = self._fields[field.name].sort_values.items.item(number)
        return None if isinstance(value, float) and math.isnan(value) else value

    def order_by(self, field: AnyField, descending: bool) -> Order:
        """The order of a field's `column`, or for another TEXT field that of its heads."""
        return Order(self._fields[field.name].sort_values.items.take, descending)

    def orders_by_text(
        self, field: TextField, descending: bool, load: Callable[[list[int]], Iterator[Any]]
    ) -> list[Order]:
        """The order of a field that is not SORTABLE. `load` returns the texts of documents whose heads are tied."""
        index = find_field(self._fields, field.name, TextIndex)

        def texts_of(tied: Array) -> Array:
            return np.zeros(len(tied)) if index.is_short(tied[0]) else np.fromiter(load(tied.tolist()), object)

        return [self.order_by(field, descending), Order(texts_of, descending)]

    def first(self, numbers: BitMap, orders: Sequence[Order], count: int, check: Check) -> list[int]:
        """The first `count` of `numbers` by `orders` and then by key. The list is in no particular order."""
        if count <= 0:
            return []
        if not orders:
            return self._keys.first(numbers, count, check)
        found: list[int] = ordering.first(to_array(numbers), orders, count, self._keys, check).tolist()
        return found

    def at_positions(self, numbers: BitMap, orders: Sequence[Order], positions: range, check: Check) -> list[int]:
        """Like `first`, but returns the documents at `positions`."""
        return ordering.at_positions(numbers, orders, positions, self._keys, check)

    def tag_values(self, name: bytes, among: BitMap, check: Check) -> Iterator[bytes]:
        """The distinct tags of the documents of `among`, in order. Raises RespError unless `name` is a TAG field."""
        return find_field(self._fields, name, TagIndex).postings.values_of(among, check)


def _post_waiting(indexes: dict[FieldIndex, None], check: Check) -> None:
    while indexes:
        index = next(iter(indexes))
        index.post_waiting(check)
        indexes.pop(index, None)  # only now, because the caller may be abandoned or overtaken at a check
        check()
