"""Renders a query's syntax tree for FT.EXPLAIN, in Redis's layout, with stems and without stopwords."""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache
from typing import Any, Final

from respkv.replies import errors
from respkv.search.index.extraction import encode, fold
from respkv.search.index.language import Language
from respkv.search.index.postings import no_check
from respkv.search.query import tree
from respkv.search.schema import Definition, TagField, TextField
from respkv.search.searching.request import Request, parse

EXPLANATION_BYTES_MAX: Final = 4 << 20
"""The limit on the names of TEXT fields in an explanation, which repeats them for each word."""

_OPERATORS: Final[dict[type, bytes]] = {
    tree.And: b"INTERSECT {",
    tree.Or: b"UNION {",
    tree.Not: b"NOT{",
    tree.Optional: b"OPTIONAL{",
}
_AFFIXES: Final = {
    "prefix": b"PREFIX{%b*}",
    "suffix": b"SUFFIX{*%b}",
    "infix": b"INFIX{*%b*}",
    "wildcard": b"WILDCARD{%b}",
    "fuzzy": b"FUZZY{%b}",
}
_EMPTY: Final = b'""'

_Lines = list[Any]
"""The lines of a node, among which a nested list is indented. It is empty if the node has only stopwords."""


def explain(definition: Definition, args: list[bytes]) -> bytes:
    """Explains the query of a command that has the arguments of FT.SEARCH. Raises RespError."""
    request = parse(args)
    query = tree.And((request.query, *request.filters))
    return b"\n".join([*_indented(_Explainer(definition, request).lines(query) or [b"<empty>"], b""), b""])


def _indented(lines: _Lines, indent: bytes) -> list[bytes]:
    found: list[bytes] = []
    for each in lines:
        found += _indented(each, indent + b"  ") if isinstance(each, list) else [indent + each]
    return found


class _Explainer:
    def __init__(self, definition: Definition, request: Request) -> None:
        self._definition = definition
        self._request = request
        self._language = Language.of_query(definition, request.language, request.keeps_stopwords)
        self._texts = [field for field in definition.fields if isinstance(field, TextField)]
        self._scope = cache(self._find_scope)
        self._bytes_left = EXPLANATION_BYTES_MAX

    def lines(self, node: tree.Query) -> _Lines:
        match node:
            case tree.NOTHING:
                return [b"<empty>"]
            case tree.And() | tree.Or():
                parts = [lines for child in node.children if (lines := self.lines(child))]
                if len(parts) < 2:
                    return parts[0] if parts else []
                return _block(self._label(node.fields) + _OPERATORS[type(node)], parts)
            case tree.Not() | tree.Optional():
                lines = self.lines(node.child)
                return lines and _block(self._label(node.fields) + _OPERATORS[type(node)], [lines])
            case tree.Weighted() | tree.Proximity():
                return self._attributed(node)
            case tree.Term():
                return self._term(node)
            case tree.Phrase():
                return self._phrase(node)
            case tree.Affix():
                return [self._label(node.fields) + _AFFIXES[node.kind] % fold(encode(node.text))]
            case tree.Tags():
                return self._tags(node)
            case tree.Nearest() if node.filter != tree.Everything() and (lines := self.lines(node.filter)):
                return _block(b"VECTOR {", [lines], b"} => {%b}" % _vector_search(node))
        return [_one_line(node)]

    def _find_scope(self, fields: tuple[bytes, ...]) -> tuple[bytes, bytes | None]:
        """The labels of a word and of its stems. The second is None if none of the fields is stemmed."""
        if not fields:
            return b"", b""
        names = set(fields)
        searched = [field for field in self._texts if field.name in names]
        stemmed = b"|".join(field.name for field in searched if not field.no_stem)
        label = b"@%b:" % (b"|".join(field.name for field in searched) or b"NULL")
        return label, b"@%b:" % stemmed if stemmed else None

    def _label(self, fields: tuple[bytes, ...], count: int = 1) -> bytes:
        label = self._scope(fields)[0]
        self._bytes_left -= count * len(label)
        if self._bytes_left < 0:
            raise errors.generic(f"the explanation exceeds the maximum of {EXPLANATION_BYTES_MAX >> 20} MiB")
        return label

    def _attributed(self, node: tree.Query) -> _Lines:
        weight = proximity = b""
        if isinstance(node, tree.Weighted):
            weight, node = b"" if node.weight == 1 else b"$weight: %g;" % node.weight, node.child
        if isinstance(node, tree.Proximity):
            proximity = b"" if node.slop is None else b"$slop: %d; " % node.slop
            proximity, node = proximity + b"$inorder: %b;" % (b"true" if node.in_order else b"false"), node.child
        if isinstance(node, tree.Term):
            return self._term(node, weight and b" => {%b}" % weight)
        lines = self.lines(node)
        if lines and (weight or proximity):
            lines[-1] += b" => { %b }" % (weight + b" " + proximity).strip()
        return lines

    def _term(self, node: tree.Term, attributes: bytes = b"") -> _Lines:
        term = fold(encode(node.text))
        if term in self._language.stopwords:
            return []
        label, stem_label = self._label(node.fields, 4), self._scope(node.fields)[1]
        lines = [label + (term or _EMPTY) + attributes]
        if self._request.verbatim or stem_label is None or not term:
            return lines
        stem = self._language.stem(term)
        lines += [stem_label + each + b"(expanded)" for each in (b"+" + stem, stem) if each != term]
        return _block(label + b"UNION {", [lines])

    def _phrase(self, node: tree.Phrase) -> _Lines:
        terms = self._language.terms(encode(node.text), no_check) if node.text else [_EMPTY]
        label = self._label(node.fields, len(terms) + 1)
        lines = [label + term for term in terms]
        is_exact = len(terms) > 1 or (terms and node.text and self._request.dialect > 1)
        return _block(label + b"EXACT {", [lines]) if is_exact else lines

    def _tags(self, node: tree.Tags) -> _Lines:
        field = self._definition.field_named(node.field)
        normalize = bytes if isinstance(field, TagField) and field.case_sensitive else fold
        lines = [
            normalize(encode(value)) or _EMPTY
            if isinstance(value, str)
            else _AFFIXES[value.kind] % normalize(encode(value.text))
            for value in node.values
        ]
        return _block(b"TAG:@%b {" % node.field, [lines])


def _block(opening: bytes, parts: Iterable[_Lines], closing: bytes = b"}") -> _Lines:
    return [opening, *parts, closing]


def _one_line(node: tree.Query) -> bytes:
    match node:
        case tree.Range():
            low, high = (b"<" if is_excluded else b"<=" for is_excluded in (node.excludes_low, node.excludes_high))
            return b"NUMERIC {%f %b @%b %b %f}" % (node.low, low, node.field, high, node.high)
        case tree.Circle():
            radius = node.radius_m / tree.METERS_PER_UNIT[node.unit]
            return b"GEO %b:{%f,%f --> %f %b}" % (node.field, node.longitude, node.latitude, radius, encode(node.unit))
        case tree.Missing():
            return b"ISMISSING{%b}" % node.field
        case tree.Nearest() | tree.VectorRange():
            return b"VECTOR {%b}" % _vector_search(node)
    return b"<WILDCARD>"


def _vector_search(node: tree.Nearest | tree.VectorRange) -> bytes:
    if isinstance(node, tree.Nearest):
        sought = b"K=%d nearest vectors to" % node.count
    else:
        sought = b"Vectors that are within %g distance radius from" % node.radius
    parameter = encode(node.spelling.parameter)
    parts = [b"%b `%b` in vector index associated with field @%b" % (sought, parameter, node.field)]
    parts += [encode(f"{name} = {value}") for name, value in node.spelling.options]
    return b", ".join(parts if node.alias is None else [*parts, b"yields distance as `%b`" % node.alias])
