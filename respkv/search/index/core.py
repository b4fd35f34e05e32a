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
from respkv.printable import printable
from respkv.search.arrays import Array, np, to_array
from respkv.search.index import exporting, ordering, scoring
from respkv.search.index.dictionary import Dictionary
from respkv.search.index.evaluation import QueryEvaluation, find_field, ranks
from respkv.search.index.extraction import NotIndexable, check_count
from respkv.search.index.fields import NOTHING, Analyzed, Coerced, FieldIndex, TagIndex, VectorIndex
from respkv.search.index.geo import GeoIndex
from respkv.search.index.language import Language
from respkv.search.index.numeric import NumericIndex, ScoreIndex
from respkv.search.index.ordering import Order
from respkv.search.index.positions import Operand
from respkv.search.index.selection import QueryTerms, Selection
from respkv.search.index.text import TextIndex
from respkv.search.jobs import Compute, compute_inline
from respkv.search.query.tree import Query
from respkv.search.schema import AnyField, Definition, GeoField, NumericField, TagField, TextField, VectorField

Entry = list[Analyzed | None]
"""One element for each field of the definition, and then for its SCORE_FIELD; None if the document lacks the field."""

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
        self._vectors = [index.vectors for index in self._fields.values() if isinstance(index, VectorIndex)]
        self._column_bytes = sum(each.items.itemsize for index in self._indexes for each in index.columns)
        self._paths = [compile_path(each.field.identifier) if definition.on_json else None for each in self._indexes]

    def extended(self, definition: Definition) -> Index:
        """An index that shares these documents, but in which they lack the further fields of `definition`.

        This index must not change any more.
        """
        index = Index(definition, self, self._compute)
        for field in definition.fields[len(self._fields) :]:
            for column in index._fields[field.name].columns:
                column.reserve(self._keys.end)
        return index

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
        for text in self._texts:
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
        entry: Entry = []
        values = 0
        for index, path in zip(self._indexes, self._paths, strict=True):
            try:
                if path is not None:
                    found = path.values(content, check)
                else:
                    found = [] if (value := content.get(index.field.identifier)) is None else [value]
                analyzed = index.analyze(found, check) if found else None
                if analyzed is not None:
                    values += len(analyzed[1])
                    check_count(values)
                    if type(found[0]) in (bool, NoneType, list) and isinstance(index, _WITH_JSON_COLUMN):
                        analyzed = Coerced(analyzed)
            except NotIndexable as error:
                raise NotIndexable(f"{error} (field `{printable(index.field.name)}`)") from None
            entry.append(analyzed)
        return entry

    def put(self, key: bytes, entry: Entry) -> int:
        """Adds or replaces a document, and returns its number. A replaced document keeps its number."""
        number = self._keys.number_of(key)
        if number is None:
            number = self._keys.add(key)
        for index, analyzed in zip(self._indexes, entry, strict=True):
            index.put(number, analyzed or NOTHING)
            if index.field.index_missing:
                (index.missing.add if analyzed is None else index.missing.discard)(number)
            if type(analyzed) is Coerced:
                index.coerced.add(number)
            elif index.coerced:
                index.coerced.discard(number)
        return number

    def remove(self, key: bytes) -> int | None:
        """Removes a document. Returns the number that it had, which a later document may get."""
        number = self._keys.number_of(key)
        if number is not None:
            for index in self._indexes:
                index.put(number, NOTHING)
                index.missing.discard(number)
                index.coerced.discard(number)
            self._keys.remove(number)
        return number

    def after_change(self, check: Check) -> None:
        """Does the work that `put` or `remove` has left, in steps. Otherwise the next change does it in one."""
        check()
        for text in self._texts:
            if text.has_many_waiting:
                text.post_waiting()
                check()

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
        return next((vectors.keep_up() for vectors in self._vectors if vectors.has_upkeep), 0)

    def release(self) -> Iterator[None]:
        """Frees the memory in small steps. The index must not be used once this has begun."""
        for index in self._indexes:
            yield from index.release()
        yield from self._keys.release()

    # --- saving

    def export(self, check: Check) -> Iterator[bytes]:
        """Yields the index in parts. It may change meanwhile; a restored index is then wrong only for the keys that
        were put or removed."""
        return exporting.export(self._keys, self._indexes, check)

    def restore(self, parts: Iterable[bytes], check: Check) -> None:
        """Fills an empty index from an export, with the same document numbers. Raises ValueError if it is invalid."""
        exporting.restore(parts, self._keys, self._indexes, self.remove, check)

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
    ) -> Selection:
        """The documents of `among`, a subset of `numbers`, that match. Raises RespError if the query does not fit.

        `verbatim` turns stemming off, and `language` selects another stemmer for the query's terms. Without a `scorer`,
        all documents have the same score. Unless `shows_scores` is set, the default scorer ignores the tags of a filter
        or a KNN query, which would only put short texts first, and cost a second pass.
        """
        for text in self._texts:
            text.post_waiting()
            check()
        name = (scorer or "DOCSCORE").upper()
        is_scored = scoring.uses_terms(name)
        scores_tags = is_scored and (shows_scores or name != scoring.DEFAULT_SCORER or ranks(query))
        is_own = language is None and not keeps_stopwords
        rules = self.language if is_own else Language.of_query(self.definition, language, keeps_stopwords)
        evaluation = QueryEvaluation(
            self._fields,
            self._keys,
            rules,
            check,
            verbatim=verbatim,
            scorer=name if scores_tags else None,
            dialect=dialect,
        )
        root = evaluation.evaluate(query, among) or Operand(BitMap(), [])
        clauses = root.clauses if is_scored else []
        terms = QueryTerms(clauses, evaluation.tags, self._fields.values(), self._keys.end, check)
        scores = self.document_scores if scorer and self.definition.score_field else None
        statistics = scoring.Statistics(
            1.0 if scores or name == "DISMAX" else self.definition.score,
            bool(clauses) if name == scoring.DEFAULT_SCORER else is_scored and name != "DISMAX",
            len(self),
            tuple((index.field.weight, index.length) for index in self._texts),
            terms.frequencies(check),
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
