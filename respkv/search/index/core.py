"""`Index`: the documents of one definition, and the queries on them."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

from msgspec.structs import replace
from pyroaring import BitMap

from respkv.documents.paths import compile_path
from respkv.keyspace.suspension import Check
from respkv.printable import printable
from respkv.search.index import scoring
from respkv.search.index.evaluation import QueryEvaluation, find_field
from respkv.search.index.extraction import NotIndexable, check_count
from respkv.search.index.fields import NOTHING, Analyzed, FieldIndex, NumericIndex, TagIndex, VectorIndex
from respkv.search.index.keys import Keys
from respkv.search.index.language import Language
from respkv.search.index.selection import Selection
from respkv.search.index.text import TextIndex
from respkv.search.query.tree import Query
from respkv.search.schema import AnyField, Definition, NumericField, TagField, TextField

Entry = list[Analyzed | None]
"""One element for each field of the definition; None if the document lacks the field."""

_SORTED_DIRECTLY_MAX: Final = 2000


@dataclass(frozen=True, slots=True)
class Counts:
    """The size of an index. `terms` counts the distinct terms of each TEXT field, and `records` covers all postings."""

    terms: int
    records: int
    key_bytes: int
    vector_bytes: int


class Index:
    """An index. It must not change while a method that takes a check is suspended, except for `analyze`.

    Attributes:
        numbers: the numbers of all documents. Do not modify it.
    """

    def __init__(self, definition: Definition) -> None:
        self.definition = definition
        self._language = Language(definition)
        self._keys = Keys()
        self.numbers = self._keys.numbers
        self._fields = {field.name: self._open(field) for field in definition.fields}
        self._texts = [index for index in self._fields.values() if isinstance(index, TextIndex)]
        self._vectors = [index.vectors for index in self._fields.values() if isinstance(index, VectorIndex)]
        self._paths = [compile_path(field.identifier) if definition.on_json else None for field in definition.fields]

    def _open(self, field: AnyField) -> FieldIndex:
        if isinstance(field, TagField):
            return TagIndex(field)
        if isinstance(field, NumericField):
            return NumericIndex(field)
        return TextIndex(field, self._language) if isinstance(field, TextField) else VectorIndex(field)

    def __len__(self) -> int:
        return len(self.numbers)

    @property
    def memory_bytes(self) -> int:
        return self._keys.memory_bytes + sum(index.memory_bytes for index in self._fields.values())

    def counts(self) -> Counts:
        indexes = self._fields.values()
        return Counts(
            terms=sum(index.postings.values for index in self._texts),
            records=sum(
                each.postings.records for each in indexes if isinstance(each, TextIndex | TagIndex | NumericIndex)
            ),
            key_bytes=self._keys.memory_bytes,
            vector_bytes=sum(vectors.memory_bytes for vectors in self._vectors),
        )

    def number_of(self, key: bytes) -> int | None:
        return self._keys.number_of(key)

    def key_of(self, number: int) -> bytes:
        return self._keys.by_number[number]

    # --- changes

    def analyze(self, content: Any, check: Check) -> Entry:
        """Prepares a document's content for `put`, and changes nothing. Raises NotIndexable."""
        entry: Entry = []
        values = 0
        for index, path in zip(self._fields.values(), self._paths, strict=True):
            try:
                if path is not None:
                    found = path.values(content, check)
                else:
                    found = [] if (value := content.get(index.field.identifier)) is None else [value]
                analyzed = index.analyze(found, check) if found else None
                if analyzed is not None:
                    values += len(analyzed[1])
                    check_count(values)
            except NotIndexable as error:
                raise NotIndexable(f"{error} (field `{printable(index.field.name)}`)") from None
            entry.append(analyzed)
        return entry

    def put(self, key: bytes, entry: Entry) -> int:
        """Adds or replaces a document, and returns its number. A replaced document keeps its number."""
        number = self._keys.number_of(key)
        if number is None:
            number = self._keys.add(key)
        for index, analyzed in zip(self._fields.values(), entry, strict=True):
            index.put(number, analyzed or NOTHING)
            if index.field.index_missing:
                (index.missing.add if analyzed is None else index.missing.discard)(number)
        return number

    def remove(self, key: bytes) -> int | None:
        """Removes a document. Returns the number that it had, which a later document may get."""
        number = self._keys.number_of(key)
        if number is not None:
            for index in self._fields.values():
                index.put(number, NOTHING)
                index.missing.discard(number)
            self._keys.remove(number)
        return number

    @property
    def has_upkeep(self) -> bool:
        """Whether background work is left. Queries are correct without it, but slower."""
        return any(vectors.has_upkeep for vectors in self._vectors)

    def keep_up(self) -> None:
        """Does a few milliseconds of background work."""
        for vectors in self._vectors:
            if vectors.has_upkeep:
                vectors.keep_up()
                return

    def release(self) -> Iterator[None]:
        """Frees the memory in small steps. The index must not be used once this has begun."""
        for index in self._fields.values():
            yield from index.release()
        yield from self._keys.release()

    # --- queries

    def select(
        self,
        query: Query,
        among: BitMap,
        check: Check,
        *,
        verbatim: bool = False,
        language: str | None = None,
        scorer: str | None = None,
    ) -> Selection:
        """The documents of `among`, a subset of `numbers`, that match. Raises RespError if the query does not fit.

        `verbatim` turns stemming off, and `language` selects another stemmer for the query's terms. Without a `scorer`,
        all documents have the same score.
        """
        is_scored = scorer is not None and scoring.uses_terms(scorer)
        rules = self._language if language is None else Language(replace(self.definition, language=language))
        evaluation = QueryEvaluation(self._fields, self._keys, rules, check, verbatim=verbatim, is_scored=is_scored)
        numbers = BitMap(evaluation.matches(query, among) or (), optimize=False)
        statistics = scoring.Statistics(
            self.definition.score,
            bool(evaluation.clauses),
            len(self),
            tuple((index.field.weight, index.length) for index in self._texts),
            evaluation.frequencies,
        )
        return Selection(numbers, evaluation.distances, statistics, self._keys, self._texts, evaluation.clauses)

    def sort_value(self, field: AnyField, number: int) -> float | bytes | None:
        """A document's first value in a NUMERIC, TAG or SORTABLE TEXT field, or None if it has none."""
        return self._fields[field.name].sort_value(number)

    def first(self, numbers: BitMap, field: AnyField, count: int, descending: bool, check: Check) -> list[int]:
        """The first `count` of `numbers` by `sort_value`, ties by key. Documents without a value come last."""
        if count <= 0:
            return []
        index = self._fields[field.name]
        if isinstance(index, NumericIndex) and len(numbers) > max(_SORTED_DIRECTLY_MAX, 2 * count):
            numbers = self._candidates(numbers, index, count, descending, check)
        return self._keys.first_by(numbers, index.sort_value, count, check, descending=descending)

    def _candidates(self, numbers: BitMap, index: NumericIndex, count: int, descending: bool, check: Check) -> BitMap:
        """A small subset of `numbers` that includes the first `count`, found by reading the postings in order."""
        # A document with several numbers is in several postings, but sorts by only one of them.
        rest = numbers - index.multivalued
        found = BitMap()
        for _, tied in index.postings.in_order(rest, check, descending=descending):
            wanted = count - len(found)
            found.update(tied if len(tied) <= wanted else self._keys.first(tied, wanted, check))
            if len(found) == count:
                break
        else:
            found.update(self._keys.first(rest - found, count - len(found), check))
        return found | (numbers & index.multivalued)

    def tag_values(self, name: bytes, among: BitMap, check: Check) -> Iterator[bytes]:
        """The distinct tags of the documents of `among`, in order. Raises RespError unless `name` is a TAG field."""
        return (tag for tag, _ in find_field(self._fields, name, TagIndex).postings.in_order(among, check))
