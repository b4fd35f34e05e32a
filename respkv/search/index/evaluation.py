"""Evaluates a query's syntax tree on the field indexes.

Each subquery is evaluated among the documents that can still match, so the cheap operands of an intersection go first.
Every subquery is visited even if no document is left, because errors and statistics must not depend on a shard's data.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import reduce
from itertools import islice
from operator import or_
from typing import Final, TypeVar

from pyroaring import BitMap

from respkv.keyspace.suspension import Check
from respkv.replies import errors
from respkv.replies.reply import RespError
from respkv.search.index.dictionary import Dictionary
from respkv.search.index.extraction import encode, fold
from respkv.search.index.fields import FieldIndex, TagIndex, VectorIndex
from respkv.search.index.geo import GeoIndex
from respkv.search.index.language import Language
from respkv.search.index.numeric import NumericIndex
from respkv.search.index.positions import Clause, Operand, near
from respkv.search.index.postings import unite
from respkv.search.index.scoring import CONSTANT, DEFAULT_SCORER
from respkv.search.index.terms import SCOPED, STEM, Lookups
from respkv.search.index.text import EMPTY, TextIndex
from respkv.search.query import tree
from respkv.text.printable import printable

EXPANSIONS_MAX: Final = 10_000
"""The most terms that the prefixes, wildcards and fuzzy words of a query may match in the TEXT fields of one shard."""
_BRIEF_EXPANSIONS_MAX: Final = 800  # scoring more terms would outlast a brief attempt, whose work is then lost
SCORED_TAGS_MAX: Final = 64
"""A longer list only filters in the default scorer. It usually holds IDs, whose tied scores need a second pass."""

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
        case tree.Tags():
            return len(query.values) > 1
        case tree.Term() | tree.Phrase() | tree.Affix() | tree.Or() | tree.Optional():
            return True
        case tree.And():
            return any(map(ranks, query.children))
        case tree.Proximity() | tree.Weighted():
            return ranks(query.child)
    return False


class QueryEvaluation:
    """The evaluation of one query. Only if there is a `scorer`, anything but words has clauses.

    A tag has one only in an optional or weighted subquery. Any other tag just filters: its share would order the
    matches by the length of their texts, which the query may not even name.

    Attributes:
        tags: by name, all documents of the tags in the clauses.
        has_filter_tags: whether the query has tags that only filter.
    """

    def __init__(
        self,
        fields: dict[bytes, FieldIndex],
        texts: list[TextIndex],
        keys: Dictionary,
        language: Language,
        check: Check,
        *,
        verbatim: bool,
        scorer: str | None,
        dialect: int,
        before_slow_work: Check,
    ) -> None:
        self.distances: dict[bytes, dict[int, float]] = {}
        self.tags: dict[bytes, BitMap] = {}
        self.lookups = Lookups()
        self.has_filter_tags = False
        self._ranks_tags = False
        self._fields = fields
        self._texts = texts
        self._keys = keys
        self._language = language
        self._check = check
        self._verbatim = verbatim
        self._scorer = scorer
        self._dialect = dialect
        self._before_slow_work = before_slow_work
        self._expansions = 0

    def evaluate(self, query: tree.Query, among: BitMap) -> Operand | None:
        """What `query` selects of `among`. The caller must not modify the matches.

        Returns None for a query that has only stopwords. Such a query is left out of the expression around it.
        """
        self._check()
        match query:
            case tree.Tags():
                return self._tags(query, among)
            case tree.Term() | tree.Phrase() | tree.Affix():
                return self._text(query, among)
            case tree.And():
                return self._intersection(query, among)
            case tree.Proximity(tree.And() as child):
                return self._intersection(child, among, query.slop, query.in_order)
            case tree.Proximity():
                return self.evaluate(query.child, among)
            case tree.Or():
                parts = [part for child in query.children if (part := self.evaluate(child, among))]
                return _joined(_union(part.matches for part in parts), parts, is_union=True) if parts else None
            case tree.Not() | tree.Optional() | tree.Weighted():
                return self._modified(query, among)
            case tree.Everything() | tree.Range() | tree.Circle():
                return self._constant(query, among)
            case tree.Missing():
                index = find_field(self._fields, query.field, FieldIndex)  # type: ignore[type-abstract]
                if not index.field.index_missing:
                    raise errors.generic(
                        "'ismissing' requires field to be defined with 'INDEXMISSING', "
                        f"field: '{printable(query.field[:128])}'"
                    )
                return Operand(index.missing & among, [])
            case _:
                assert isinstance(query, tree.Nearest | tree.VectorRange)
                return self._vectors(query, among)

    def _searchable(self, name: bytes, kind: type[F]) -> F | None:
        """None for an unknown field in dialect 1, which matches nothing, as in Redis."""
        if self._dialect == 1 and name not in self._fields:
            return None
        return find_field(self._fields, name, kind)

    def _intersection(
        self, query: tree.And, among: BitMap, slop: int | None = None, in_order: bool = False
    ) -> Operand | None:
        found, costs = {}, [_COST_RANKS.get(type(child), _DEFAULT_COST_RANK) for child in query.children]
        for at in sorted(range(len(costs)), key=costs.__getitem__):
            if part := self.evaluate(query.children[at], among):
                found[at], among = part, part.matches
        parts = [found[at] for at in sorted(found)]
        if slop is not None or in_order:
            worded = [part for part in parts if any(clause.fields for clause in part.clauses)]
            if len(worded) > 1:
                among = near(self._texts, worded, among, slop, in_order, self._check)
        whole = _joined(among, parts)
        for clause in whole.clauses:
            clause.numbers = among if clause.numbers is None else clause.numbers & among
            self._check()
        return whole if parts else None

    def _modified(self, query: tree.Not | tree.Optional | tree.Weighted, among: BitMap) -> Operand | None:
        outer, self._ranks_tags = self._ranks_tags, self._scorer is not None and not isinstance(query, tree.Not)
        child = self.evaluate(query.child, among)
        self._ranks_tags = outer
        if child is None:
            return None
        if isinstance(query, tree.Not):
            return Operand(among - child.matches, [])
        if isinstance(query, tree.Optional):
            child.matches = among
        else:
            for clause in child.clauses:
                clause.weight *= query.weight
        return child

    def _tags(self, query: tree.Tags, among: BitMap) -> Operand:
        tags = self._searchable(query.field, TagIndex)
        if tags and "" in query.values and not tags.field.index_empty:
            raise _empty_not_indexed()
        if tags is None or tags.field.no_index:
            return Operand(BitMap(), [])
        if not self._ranks_tags or (self._scorer == DEFAULT_SCORER and len(query.values) > SCORED_TAGS_MAX):
            self.has_filter_tags = True
            return Operand(tags.matching(query.values, self._check) & among, [])
        names, at = {}, list(self._fields).index(query.field)
        for value in query.values:  # a pattern counts as one tag
            kind, text = ("", value) if isinstance(value, str) else (value.kind, value.text)
            name = b"{%x%s}%s" % (at, kind.encode(), encode(text))
            names[name], self.tags[name] = name, tags.matching((value,), self._check)
        return Operand(unite(map(self.tags.__getitem__, names), self._check) & among, [Clause([], names, None)])

    def _constant(self, query: tree.Everything | tree.Range | tree.Circle, among: BitMap) -> Operand:
        if isinstance(query, tree.Range):
            numeric = self._searchable(query.field, NumericIndex)
            among = numeric.matching(query, among, self._check) if numeric and not numeric.field.no_index else BitMap()
        elif isinstance(query, tree.Circle):
            geo, circle = self._searchable(query.field, GeoIndex), (query.longitude, query.latitude, query.radius_m)
            among = geo.within(*circle, self._check) & among if geo and not geo.field.no_index else BitMap()
        if self._scorer in (None, DEFAULT_SCORER):
            return Operand(among, [])
        self.tags[CONSTANT] = self._keys.numbers
        return Operand(among, [Clause([], {CONSTANT: CONSTANT}, among)])

    def _vectors(self, query: tree.Nearest | tree.VectorRange, among: BitMap) -> Operand:
        vectors = find_field(self._fields, query.field, VectorIndex).vectors
        parts = []
        if isinstance(query, tree.Nearest):
            parts = [self.evaluate(query.filter, among) or Operand(BitMap(), [])]
            among, key_of = parts[0].matches, self._keys.string_of
            distances = vectors.nearest(query.vector, query.count, among, self._check, query.ef_runtime, key_of)
        else:
            distances = vectors.within(query.vector, query.radius, among, self._check, query.epsilon)
        if query.alias in self.distances:
            raise errors.generic(f"Property `{printable(query.alias)}` specified more than once")
        if query.alias is not None:
            self.distances[query.alias] = distances
        return _joined(BitMap(distances), parts)

    # --- TEXT fields

    def _text(self, query: tree.Term | tree.Phrase | tree.Affix, among: BitMap) -> Operand | None:
        fields = self._texts
        if query.fields:
            fields = [each for name in dict.fromkeys(query.fields) if (each := self._searchable(name, TextIndex))]
        text = fold(encode(query.text))
        if isinstance(query, tree.Affix):
            return self._affix(fields, text, query, among)
        if not text:
            if query.fields and fields and not any(index.field.index_empty for index in fields):
                raise _empty_not_indexed()
            return self._phrase(fields, [EMPTY], among)
        if isinstance(query, tree.Phrase):
            terms = self._language.terms(text, self._check)
            return self._phrase(fields, terms, among) if terms else None
        if text in self._language.stopwords:
            return None
        return self._phrase(fields, [text], among) if self._verbatim else self._word(fields, text, among)

    def _word(self, fields: list[TextIndex], term: bytes, among: BitMap) -> Operand:
        """As in Redis, the term, its stem and the stem's inflections each add to the score."""
        forms = [self._any(fields, {term: b"=" + term}, among)]
        if stemmed := [index for index in fields if not index.field.no_stem]:
            stem = self._language.stem(term)
            if inflections := [each for index in self._texts for each in index.inflections(stem, self._check)]:
                forms.append(self._any(stemmed, dict.fromkeys(sorted(inflections), STEM + stem), among))
            if stem != term:
                forms.append(self._any(stemmed, {stem: b"=" + stem}, among))
        if len(forms) == 1:
            return forms[0]
        return Operand(_union([form.matches for form in forms]), [form.clauses[0] for form in forms])

    def _affix(self, fields: list[TextIndex], text: bytes, affix: tree.Affix, among: BitMap) -> Operand:
        terms: dict[bytes, None] = {}  # they are found almost in order, which makes sorting them cheap
        # A shard that has a term only in other fields does not find it, so no shard may count it there.
        mark = SCOPED if len(fields) < len(self._texts) else b"="
        for index in fields:
            terms |= dict.fromkeys(
                islice(index.expand(text, affix.kind, self._check, affix.distance), EXPANSIONS_MAX + 1)
            )
            if self._expansions + len(terms) > EXPANSIONS_MAX:
                raise errors.generic(
                    f"the prefixes, wildcards and fuzzy words match more than {EXPANSIONS_MAX} terms; use longer ones"
                )
            if self._scorer is not None and self._expansions + len(terms) > _BRIEF_EXPANSIONS_MAX:
                self._before_slow_work()
        self._expansions += len(terms)
        return self._any(fields, {term: mark + term for term in sorted(terms)}, among)

    def _any(self, fields: list[TextIndex], names: dict[bytes, bytes], among: BitMap) -> Operand:
        found = BitMap()
        for index in fields:
            if lookup := self.lookups.of(index, names):
                found |= lookup.matching(among, self._check)
        return Operand(found, [Clause(fields, names if fields else {}, None)])

    def _phrase(self, fields: list[TextIndex], terms: list[bytes], among: BitMap) -> Operand:
        if len(terms) == 1 or not fields:
            return self._any(fields, {terms[0]: b"=" + terms[0]}, among)
        found = _union(index.with_phrase(terms, among, self._check) for index in fields)
        clauses = [Clause(fields, {term: b"=" + term}, found) for term in dict.fromkeys(terms)]
        return _joined(found, [Operand(found, [clause]) for clause in clauses])


def _joined(matches: BitMap, parts: list[Operand], *, is_union: bool = False) -> Operand:
    return Operand(matches, [clause for part in parts for clause in part.clauses], parts, is_union)


def _union(parts: Iterable[BitMap]) -> BitMap:
    return reduce(or_, parts, BitMap())
