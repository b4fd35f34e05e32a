"""Evaluates a query's syntax tree on the field indexes.

Each subquery is evaluated among the documents that can still match, so the cheap operands of an intersection go first.
Every subquery is visited even if no document is left, because errors and statistics must not depend on a shard's data.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import Final, TypeVar

from pyroaring import BitMap

from respkv import errors
from respkv.keyspace.suspension import Check
from respkv.printable import printable
from respkv.reply import RespError
from respkv.search.index.dictionary import Dictionary
from respkv.search.index.extraction import encode, fold
from respkv.search.index.fields import FieldIndex, TagIndex, VectorIndex
from respkv.search.index.language import Language
from respkv.search.index.numeric import NumericIndex
from respkv.search.index.selection import Clause, Names
from respkv.search.index.text import EMPTY, TextIndex
from respkv.search.query import tree

EXPANSIONS_MAX: Final = 10_000
"""The most terms that the prefixes, suffixes and infixes of one query may match in the TEXT fields of one shard."""

F = TypeVar("F", bound=FieldIndex)

_TYPE_NAMES: Final[dict[type, str]] = {
    TagIndex: "TAG",
    NumericIndex: "NUMERIC",
    TextIndex: "TEXT",
    VectorIndex: "VECTOR",
}
_QUERY_FORMS: Final = {
    "TAG": "@field:{tag}",
    "NUMERIC": "@field:[min max]",
    "TEXT": "@field:word",
    "VECTOR": "*=>[KNN k @field $vector]",
}
_COST_RANKS: Final[dict[type, int]] = {tree.Tags: 0, tree.Missing: 0, tree.Term: 1, tree.Affix: 1, tree.VectorRange: 3}
_DEFAULT_COST_RANK: Final = 2


def find_field(fields: dict[bytes, FieldIndex], name: bytes, kind: type[F]) -> F:
    """The index of the field with this name. Raises RespError if there is none, or if it has another type."""
    found = fields.get(name)
    if found is None:
        raise errors.generic(f"Unknown field `{printable(name[:128])}`")
    if not isinstance(found, kind):
        actual = _TYPE_NAMES[type(found)]
        raise errors.generic(
            f"Expected a {_TYPE_NAMES[kind]} field `{printable(name[:128])}`, "
            f"but it is a {actual} field, which is queried as {_QUERY_FORMS[actual]}"
        )
    return found


def _empty_not_indexed() -> RespError:
    return errors.generic("Use `INDEXEMPTY` in field creation in order to index and query for empty strings")


class QueryEvaluation:
    """The evaluation of one query. It collects `distances`, and if `is_scored`, `clauses` and `names`."""

    def __init__(
        self,
        fields: dict[bytes, FieldIndex],
        keys: Dictionary,
        language: Language,
        check: Check,
        *,
        verbatim: bool,
        is_scored: bool,
    ) -> None:
        self.distances: dict[bytes, dict[int, float]] = {}
        self.clauses: list[Clause] = []
        self.names: Names = {}
        self._fields = fields
        self._key_of = keys.string_of
        self._language = language
        self._check = check
        self._verbatim = verbatim
        self._is_scored = is_scored
        self._expansions = 0

    def matches(self, query: tree.Query, among: BitMap) -> BitMap | None:
        """The documents of `among` that `query` selects, which the caller must not modify.

        Returns None for a query that has only stopwords. Such a query is left out of the expression around it.
        """
        self._check()
        match query:
            case tree.Everything():
                return among
            case tree.And():
                return self._intersection(query, among)
            case tree.Or():
                return _union(self.matches(child, among) for child in query.children)
            case tree.Not() | tree.Optional() | tree.Weighted():
                return self._modified(query, among)
            case tree.Term() | tree.Phrase() | tree.Affix():
                return self._text(query, among)
            case tree.Tags():
                return self._tags(query, among)
            case tree.Range():
                numeric = find_field(self._fields, query.field, NumericIndex)
                return BitMap() if numeric.field.no_index else numeric.matching(query, among, self._check)
            case tree.Missing():
                index = find_field(self._fields, query.field, FieldIndex)  # type: ignore[type-abstract]
                if not index.field.index_missing:
                    raise errors.generic("'ismissing' requires field to be defined with 'INDEXMISSING'")
                return index.missing & among
            case _:
                assert isinstance(query, tree.Nearest | tree.VectorRange)
                return self._vectors(query, among)

    def _intersection(self, query: tree.And, among: BitMap) -> BitMap | None:
        start = len(self.clauses)
        found = None
        for child in sorted(query.children, key=lambda child: _COST_RANKS.get(type(child), _DEFAULT_COST_RANK)):
            if (matches := self.matches(child, among)) is not None:
                found = among = matches
        for clause in self.clauses[start:]:
            clause.numbers = among if clause.numbers is None else clause.numbers & among
            self._check()
        return found

    def _modified(self, query: tree.Not | tree.Optional | tree.Weighted, among: BitMap) -> BitMap | None:
        start = len(self.clauses)
        matches = self.matches(query.child, among)
        if matches is None:
            return None
        if isinstance(query, tree.Not):
            del self.clauses[start:]
            return among - matches
        if isinstance(query, tree.Optional):
            return among
        for clause in self.clauses[start:]:
            clause.weight *= query.weight
        return matches

    def _tags(self, query: tree.Tags, among: BitMap) -> BitMap:
        tags = find_field(self._fields, query.field, TagIndex)
        if "" in query.values and not tags.field.index_empty:
            raise _empty_not_indexed()
        return BitMap() if tags.field.no_index else tags.matching(query.values, self._check) & among

    def _vectors(self, query: tree.Nearest | tree.VectorRange, among: BitMap) -> BitMap:
        vectors = find_field(self._fields, query.field, VectorIndex).vectors
        if isinstance(query, tree.Nearest):
            among = self.matches(query.filter, among) or BitMap()
            distances = vectors.nearest(query.vector, query.count, among, self._check, query.ef_runtime, self._key_of)
        else:
            distances = vectors.within(query.vector, query.radius, among, self._check, query.epsilon)
        if query.alias in self.distances:
            raise errors.generic(f"Property `{printable(query.alias)}` specified more than once")
        if query.alias is not None:
            self.distances[query.alias] = distances
        return BitMap(distances)

    # --- TEXT fields

    def _text(self, query: tree.Term | tree.Phrase | tree.Affix, among: BitMap) -> BitMap | None:
        if query.fields:
            fields = [find_field(self._fields, name, TextIndex) for name in dict.fromkeys(query.fields)]
        else:
            fields = [index for index in self._fields.values() if isinstance(index, TextIndex)]
        text = fold(encode(query.text))
        if isinstance(query, tree.Affix):
            return self._affix(fields, text, query.kind, among)
        if not text:
            if fields and not any(index.field.index_empty for index in fields):
                raise _empty_not_indexed()
            return self._phrase(fields, [EMPTY], among)
        if isinstance(query, tree.Phrase):
            terms = self._language.terms(text, self._check)
            return self._phrase(fields, terms, among) if terms else None
        if text in self._language.stopwords:
            return None
        return self._phrase(fields, [text], among) if self._verbatim else self._word(fields, text, among)

    def _word(self, fields: list[TextIndex], term: bytes, among: BitMap) -> BitMap:
        """As in Redis, the term, its stem and the stem's inflections each add to the score."""
        found = self._any(fields, {term: b"=" + term}, among)
        if stemmed := [index for index in fields if not index.field.no_stem]:
            stem = self._language.stem(term)
            names = {each: b"+" + stem for index in stemmed for each in index.inflections(stem, self._check)}
            if stem != term:
                names[stem] = b"=" + stem
            found = found | self._any(stemmed, names, among)
        return found

    def _affix(self, fields: list[TextIndex], text: bytes, kind: str, among: BitMap) -> BitMap:
        names: dict[bytes, bytes] = {}
        for index in fields:
            for term in islice(index.expand(text, kind, self._check), EXPANSIONS_MAX + 1):
                names[term] = b"=" + term
            if self._expansions + len(names) > EXPANSIONS_MAX:
                raise errors.generic(
                    f"the prefixes, suffixes and infixes match more than {EXPANSIONS_MAX} terms; use longer ones"
                )
        self._expansions += len(names)
        return self._any(fields, names, among)

    def _any(self, fields: list[TextIndex], names: dict[bytes, bytes], among: BitMap) -> BitMap:
        self._add_clause(fields, names, None)
        return _union(index.with_any(names, among, self._check) for index in fields) or BitMap()

    def _phrase(self, fields: list[TextIndex], terms: list[bytes], among: BitMap) -> BitMap:
        found = _union(index.with_phrase(terms, among, self._check) for index in fields) or BitMap()
        self._add_clause(fields, {term: b"=" + term for term in terms}, found if len(terms) > 1 else None)
        return found

    def _add_clause(self, fields: list[TextIndex], names: dict[bytes, bytes], numbers: BitMap | None) -> None:
        if not self._is_scored:
            return
        # A term is counted in the searched fields only, so its name includes them.
        scope = b"%x" % sum(1 << at for at, index in enumerate(self._fields.values()) if index in fields)
        own: Names = {}
        for term, name in names.items():
            own.setdefault(scope + name, (fields, []))[1].append(term)
        self.names.update(own)
        self.clauses.append(Clause(list(own), 1.0, numbers))


def _union(parts: Iterable[BitMap | None]) -> BitMap | None:
    found = None
    for part in parts:
        if part is not None:
            found = part if found is None else found | part
    return found
