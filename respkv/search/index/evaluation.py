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
from respkv.search.index.geo import GeoIndex
from respkv.search.index.language import Language
from respkv.search.index.numeric import NumericIndex
from respkv.search.index.positions import Clause, Operand, near
from respkv.search.index.postings import unite
from respkv.search.index.scoring import CONSTANT, DEFAULT_SCORER
from respkv.search.index.selection import STEM
from respkv.search.index.text import EMPTY, TextIndex
from respkv.search.query import tree

EXPANSIONS_MAX: Final = 10_000
"""The most terms that the prefixes, wildcards and fuzzy words of a query may match in the TEXT fields of one shard."""

F = TypeVar("F", bound=FieldIndex)

_TYPE_NAMES: Final[dict[type, str]] = {
    TagIndex: "TAG",
    NumericIndex: "NUMERIC",
    GeoIndex: "GEO",
    TextIndex: "TEXT",
    VectorIndex: "VECTOR",
}
_QUERY_FORMS: Final = {
    "TAG": "@field:{tag}",
    "NUMERIC": "@field:[min max]",
    "GEO": "@field:[longitude latitude radius unit]",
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


def ranks(query: tree.Query) -> bool:
    """Whether a query has words or alternatives. Any other is a filter, whose tags are the same for all matches."""
    match query:
        case tree.And():
            return any(map(ranks, query.children))
        case tree.Proximity() | tree.Weighted():
            return ranks(query.child)
        case tree.Tags():
            return len(query.values) > 1
    return isinstance(query, tree.Term | tree.Phrase | tree.Affix | tree.Or | tree.Optional)


class QueryEvaluation:
    """The evaluation of one query. Only if there is a `scorer`, anything but words adds to `clauses`.

    Attributes:
        tags: by name, all documents of the tags in `clauses`.
        operands: those of the last intersection, union or phrase, unless another subquery has followed.
    """

    def __init__(
        self,
        fields: dict[bytes, FieldIndex],
        keys: Dictionary,
        language: Language,
        check: Check,
        *,
        verbatim: bool,
        scorer: str | None,
        dialect: int,
    ) -> None:
        self.distances: dict[bytes, dict[int, float]] = {}
        self.clauses: list[Clause] = []
        self.tags: dict[bytes, BitMap] = {}
        self.operands: list[Operand] = []
        self._fields = fields
        self._texts = [index for index in fields.values() if isinstance(index, TextIndex)]
        self._keys = keys
        self._language = language
        self._check = check
        self._verbatim = verbatim
        self._scorer = scorer
        self._dialect = dialect
        self._expansions = 0

    def matches(self, query: tree.Query, among: BitMap) -> BitMap | None:
        """The documents of `among` that `query` selects, which the caller must not modify.

        Returns None for a query that has only stopwords. Such a query is left out of the expression around it.
        """
        self._check()
        self.operands = []
        match query:
            case tree.And():
                return self._intersection(query, among)
            case tree.Proximity(tree.And() as child):
                return self._intersection(child, among, query.slop, query.in_order)
            case tree.Or():
                self.operands = [each for child in query.children if (each := self._operand(child, among))]
                return _union(operand.matches for operand in self.operands)
            case tree.Not() | tree.Optional() | tree.Weighted() | tree.Proximity():
                return self._modified(query, among)
            case tree.Term() | tree.Phrase() | tree.Affix():
                return self._text(query, among)
            case tree.Tags():
                return self._tags(query, among)
            case tree.Everything() | tree.Range() | tree.Circle():
                return self._constant(query, among)
            case tree.Missing():
                index = find_field(self._fields, query.field, FieldIndex)  # type: ignore[type-abstract]
                if not index.field.index_missing:
                    raise errors.generic("'ismissing' requires field to be defined with 'INDEXMISSING'")
                return index.missing & among
            case _:
                assert isinstance(query, tree.Nearest | tree.VectorRange)
                return self._vectors(query, among)

    def _searchable(self, name: bytes, kind: type[F]) -> F | None:
        """None for an unknown field in dialect 1, which matches nothing, as in Redis."""
        if self._dialect == 1 and name not in self._fields:
            return None
        return find_field(self._fields, name, kind)

    def _operand(self, query: tree.Query, among: BitMap) -> Operand | None:
        start = len(self.clauses)
        matches = self.matches(query, among)
        return None if matches is None else Operand(matches, self.clauses[start:])

    def _intersection(
        self, query: tree.And, among: BitMap, slop: int | None = None, in_order: bool = False
    ) -> BitMap | None:
        start, found = len(self.clauses), {}
        costs = [_COST_RANKS.get(type(child), _DEFAULT_COST_RANK) for child in query.children]
        for at in sorted(range(len(costs)), key=costs.__getitem__):
            if operand := self._operand(query.children[at], among):
                found[at], among = operand, operand.matches
        self.operands = [found[at] for at in sorted(found)]
        if slop is not None or in_order:
            worded = [operand for operand in self.operands if any(clause.fields for clause in operand.clauses)]
            if len(worded) > 1:
                among = near(self._texts, worded, among, slop, in_order, self._check)
        for clause in self.clauses[start:]:
            clause.numbers = among if clause.numbers is None else clause.numbers & among
            self._check()
        return among if found else None

    def _modified(
        self, query: tree.Not | tree.Optional | tree.Weighted | tree.Proximity, among: BitMap
    ) -> BitMap | None:
        start = len(self.clauses)
        matches = self.matches(query.child, among)
        if matches is None or isinstance(query, tree.Proximity):
            return matches
        if isinstance(query, tree.Not):
            del self.clauses[start:], self.operands[:]
            return among - matches
        if isinstance(query, tree.Optional):
            return among
        for clause in self.clauses[start:]:
            clause.weight *= query.weight
        return matches

    def _tags(self, query: tree.Tags, among: BitMap) -> BitMap:
        tags = self._searchable(query.field, TagIndex)
        if tags and "" in query.values and not tags.field.index_empty:
            raise _empty_not_indexed()
        if tags is None or tags.field.no_index:
            return BitMap()
        if self._scorer is None:
            return tags.matching(query.values, self._check) & among
        names, at = {}, list(self._fields).index(query.field)
        for value in query.values:  # a pattern counts as one tag
            kind, text = ("", value) if isinstance(value, str) else (value.kind, value.text)
            name = b"{%x%s}%s" % (at, kind.encode(), encode(text))
            names[name], self.tags[name] = name, tags.matching((value,), self._check)
        self.clauses.append(Clause([], names, None))
        return unite(map(self.tags.__getitem__, names), self._check) & among

    def _constant(self, query: tree.Everything | tree.Range | tree.Circle, among: BitMap) -> BitMap:
        if isinstance(query, tree.Range):
            numeric = self._searchable(query.field, NumericIndex)
            if numeric is None or numeric.field.no_index:
                return BitMap()
            among = numeric.matching(query, among, self._check)
        elif isinstance(query, tree.Circle):
            geo = self._searchable(query.field, GeoIndex)
            if geo is None or geo.field.no_index:
                return BitMap()
            among = geo.within(query.longitude, query.latitude, query.radius_m, self._check) & among
        if self._scorer not in (None, DEFAULT_SCORER):
            self.tags[CONSTANT] = self._keys.numbers
            self.clauses.append(Clause([], {CONSTANT: CONSTANT}, among))
        return among

    def _vectors(self, query: tree.Nearest | tree.VectorRange, among: BitMap) -> BitMap:
        vectors = find_field(self._fields, query.field, VectorIndex).vectors
        if isinstance(query, tree.Nearest):
            among = self.matches(query.filter, among) or BitMap()
            self.operands, key_of = [], self._keys.string_of
            distances = vectors.nearest(query.vector, query.count, among, self._check, query.ef_runtime, key_of)
        else:
            distances = vectors.within(query.vector, query.radius, among, self._check, query.epsilon)
        if query.alias in self.distances:
            raise errors.generic(f"Property `{printable(query.alias)}` specified more than once")
        if query.alias is not None:
            self.distances[query.alias] = distances
        return BitMap(distances)

    # --- TEXT fields

    def _text(self, query: tree.Term | tree.Phrase | tree.Affix, among: BitMap) -> BitMap | None:
        fields = self._texts
        if query.fields:
            fields = [each for name in dict.fromkeys(query.fields) if (each := self._searchable(name, TextIndex))]
        text = fold(encode(query.text))
        if isinstance(query, tree.Affix):
            return self._affix(fields, text, query, among)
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
            names = {each: STEM + stem for index in self._texts for each in index.inflections(stem, self._check)}
            if stem != term:
                names[stem] = b"=" + stem
            found = found | self._any(stemmed, names, among)
        return found

    def _affix(self, fields: list[TextIndex], text: bytes, affix: tree.Affix, among: BitMap) -> BitMap:
        names: dict[bytes, bytes] = {}
        for index in fields:
            for term in islice(index.expand(text, affix.kind, self._check, affix.distance), EXPANSIONS_MAX + 1):
                names[term] = b"=" + term
            if self._expansions + len(names) > EXPANSIONS_MAX:
                raise errors.generic(
                    f"the prefixes, wildcards and fuzzy words match more than {EXPANSIONS_MAX} terms; use longer ones"
                )
        self._expansions += len(names)
        return self._any(fields, names, among)

    def _any(self, fields: list[TextIndex], names: dict[bytes, bytes], among: BitMap) -> BitMap:
        self._add_clause(fields, names, None)
        return _union(index.with_any(names, among, self._check) for index in fields) or BitMap()

    def _phrase(self, fields: list[TextIndex], terms: list[bytes], among: BitMap) -> BitMap:
        found = _union(index.with_phrase(terms, among, self._check) for index in fields) or BitMap()
        self._add_clause(fields, {term: b"=" + term for term in terms}, found if len(terms) > 1 else None)
        self.operands = [Operand(found, [Clause(fields, {term: term}, None)]) for term in terms]
        return found

    def _add_clause(self, fields: list[TextIndex], names: dict[bytes, bytes], numbers: BitMap | None) -> None:
        self.clauses.append(Clause(fields, names if fields else {}, numbers))


def _union(parts: Iterable[BitMap | None]) -> BitMap | None:
    found = None
    for part in parts:
        if part is not None:
            found = part if found is None else found | part
    return found
