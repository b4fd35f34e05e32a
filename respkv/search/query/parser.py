"""Builds the syntax tree of a query from its parse tree and its parameters."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from respkv.replies import errors
from respkv.replies.reply import RespError
from respkv.search.query import tree
from respkv.search.query.attributes import Attribute, with_attributes
from respkv.search.query.grammar import NAMES, TAG_PARTS, Token, Tree, parse_number, parse_tree, syntax_error, unescape
from respkv.search.query.tree import Query
from respkv.search.words import Words, unsupported
from respkv.text.printable import printable

__all__ = ["parse_number", "parse_query", "read_dialect", "read_geo_filter", "read_params"]

QUERY_BYTES_MAX: Final = 256 << 10
"""The limit on a query together with the parameters that it uses, except vectors."""
DEPTH_MAX: Final = 64
VALUES_MAX: Final = 10_000
"""The limit on the words in all tag lists, field lists and phrases of a query."""
PARAMETERS_MAX: Final = 10_000
NEAREST_MAX: Final = 10_000
DISTANCE_MAX: Final = 3
FUZZY_CHARACTERS_MAX: Final = 100
WILDCARD_CHARACTERS_MAX: Final = 1024

_INFINITY: Final = float("inf")
_ANY_ESCAPE: Final = re.compile(r"\\(.)", re.S)
_WORDS: Final = ("TERM", "VALUE")
_GEO_PREDICATES: Final = ("WITHIN", "CONTAINS", "INTERSECTS", "DISJOINT")

Scope = tuple[bytes, ...] | None
"""The TEXT fields that words are searched in. It is empty for all fields, and None if nested scopes leave none."""


class _Precedence(NamedTuple):
    """An operator takes the operand on its left if its `left` power exceeds the `right` power of the operator before.

    AND is implicit, and its left power may depend on the token that follows.
    """

    left: dict[str, int]
    right: dict[str, int]


_DIALECT_1: Final = _Precedence(
    left={"OPTIONAL": 1, "NOT": 2, "PHRASE": 2, "AND": 3, "OR": 4},
    right={"OPTIONAL": 1, "NOT": 2, "AND": 3, "SCOPE": 3, "OR": 4},
)
_DIALECT_2: Final = _Precedence(
    left={"OR": 1, "AND": 2} | dict.fromkeys(("AFFIX", "WILDCARD", "fuzzy", "VALUE"), 3),
    right={"OR": 1, "SCOPE": 2, "AND": 3, "OPTIONAL": 3, "NOT": 3},
)
"""As in Redis, the field in `@title:green te*` also applies to the patterns, numbers and parameters that follow."""


def parse_query(
    text: bytes,
    params: dict[bytes, bytes],
    dialect: int,
    fields: tuple[bytes, ...] = (),
    *,
    slop: int | None = None,
    in_order: bool = False,
) -> Query:
    """Parses a query whose words are searched only in `fields`, if any are given. Raises RespError.

    `slop` and `in_order` are the options SLOP and INORDER, which apply to every intersection.
    """
    if len(text) > QUERY_BYTES_MAX:
        raise _too_long()
    parts: list[Any] = parse_tree(_decode(text), dialect).children  # a part that is left out is None
    expression, nearest = parts
    builder = _Builder(params, dialect, QUERY_BYTES_MAX - len(text))
    if expression is None:
        if nearest is not None:
            raise syntax_error(0, _decode(text), "KNN must follow a filter or *")
        return tree.NOTHING
    node = tree.Everything() if _is_star(expression) else builder.group(expression, fields)
    slop = None if slop is None or slop < 0 else slop
    if slop is not None or in_order:
        node = _with_proximity(node, slop, in_order)
    return node if nearest is None else builder.nearest(node, nearest)


def read_geo_filter(words: Words) -> tree.Circle:
    """Consumes the arguments of GEOFILTER."""
    if not words.peek(4):
        raise errors.generic("GEOFILTER requires 5 arguments")
    field = words.take("GEOFILTER")
    longitude, latitude, radius = map(words.number, ("<lon>", "<lat>", "<radius>"))
    unit = errors.quoted(words.take("GEOFILTER"))
    if unit.lower() not in tree.METERS_PER_UNIT:
        raise errors.generic(f"Unknown distance unit {unit}")
    return _circle(field, longitude, latitude, radius, unit.lower())


def read_dialect(words: Words) -> int:
    """Consumes the argument of DIALECT."""
    if not words:
        raise errors.generic("Need an argument for DIALECT")
    if (text := words.take("DIALECT")) not in (b"1", b"2", b"3", b"4"):
        raise errors.generic("DIALECT requires a non negative integer >=1 and <= 4")
    return int(text)


def read_params(words: Words) -> dict[bytes, bytes]:
    """Consumes the arguments of PARAMS."""
    items = words.counted("PARAMS")
    if len(items) % 2 or not items:
        raise errors.generic("Parameters must be specified in PARAM VALUE pairs")
    if len(items) > 2 * PARAMETERS_MAX:
        raise errors.generic(f"PARAMS exceeds the maximum of {PARAMETERS_MAX} parameters")
    params: dict[bytes, bytes] = {}
    for name, value in zip(items[::2], items[1::2], strict=True):
        if name in params:
            raise errors.generic(f"Duplicate parameter `{printable(name[:40])}`")
        params[name] = value
    return params


class _Builder:
    """Converts the parts of one parse tree, and enforces the limits on their total size."""

    def __init__(self, params: dict[bytes, bytes], dialect: int, bytes_left: int) -> None:
        self._params = params
        self._is_dialect_1 = dialect == 1
        self._precedence = _DIALECT_1 if dialect == 1 else _DIALECT_2
        self._bytes_left = bytes_left
        self._values = 0
        self._depth = 0

    # --- operators

    def group(self, expression: Any, scope: Scope) -> Query:
        return self._expression(deque(expression.children), 0, scope)

    def _expression(self, items: deque[Any], power: int, scope: Scope) -> Query:
        """Consumes an operand, and the operators that bind more tightly than `power` with their operands."""
        self._depth += 1
        if self._depth > DEPTH_MAX:
            raise errors.generic(f"query exceeds the maximum nesting depth of {DEPTH_MAX}")
        left, right = self._precedence
        node = self._prefixed(items, scope)
        while items and left.get(kind := _kind(items[0]), left["AND"]) > power:
            if kind == "OR":
                items.popleft()
                node = self._join(tree.Or, node, self._expression(items, right["OR"], scope), scope)
            else:
                node = self._join(tree.And, node, self._expression(items, right["AND"], scope), scope)
        self._depth -= 1
        return node

    def _join(self, operator: type[tree.And | tree.Or], left: Query, right: Query, scope: Scope) -> Query:
        """Extends one operand that has the same operator. Redis nests groups like this, and SLOP depends on it."""
        fields = scope or ()
        if isinstance(left, operator) and left.fields == fields:
            return operator((*left.children, right), fields)
        if isinstance(right, operator) and right.fields == fields and not self._is_dialect_1:
            # Redis appends to an intersection too, which would make INORDER require another order than the written one.
            return operator((*right.children, left) if operator is tree.Or else (left, *right.children), fields)
        return operator((left, right), fields)

    def _prefixed(self, items: deque[Any], scope: Scope) -> Query:
        item = items.popleft()
        kind = _kind(item)
        if kind == "SCOPE":
            if not self._is_dialect_1 and len(items) > 1 and _kind(items[1]) == "attributes":
                return self._prefixed(items, self._narrow(scope, item))  # the attributes end the scope
            return self._expression(items, self._precedence.right[kind], self._narrow(scope, item))
        if kind in ("NOT", "OPTIONAL"):
            child = self._expression(items, self._precedence.right[kind], scope)
            if kind == "OPTIONAL":
                return tree.Optional(child, scope or ())
            return child.child if isinstance(child, tree.Not) else tree.Not(child, scope or ())
        node = self._operand(item, kind, scope)
        while self._is_dialect_1 and kind in _WORDS and items and _kind(items[0]) in _WORDS:
            node = self._join(tree.And, node, self._text(items.popleft(), scope), scope)  # they form one operand
        while items and items[0].kind == "attributes":
            node = with_attributes(node, self._attributes(items.popleft().children))
        return node

    def _narrow(self, scope: Scope, token: Token) -> Scope:
        fields = tuple(dict.fromkeys(map(_name, self._counted(NAMES.findall(token)))))
        if scope is None:
            return None
        return tuple(filter(set(scope).__contains__, fields)) or None if scope else fields

    # --- operands

    def _operand(self, item: Any, kind: str, scope: Scope) -> Query:
        match kind:
            case "expression":
                return self.group(item, scope)
            case "tags":
                return tree.Tags(_field(item.children[0]), tuple(self._tags(item.children[1])))
            case "brackets":
                return self._brackets(_field(item.children[0]), item.children[1:])
            case "comparison":
                return self._comparison(*item.children)
            case "missing":
                self._require_dialect_2(item.children[0], "ismissing")
                return tree.Missing(_field(item.children[0]))
            case "STAR":
                raise _error(item, "* must be the whole query, or adjoin a word")
            case "fuzzy":
                return _scoped(self._fuzzy(item), scope)
            case "WILDCARD":
                return _scoped(self._wildcard(item, item), scope)
        return self._text(item, scope)

    def _text(self, token: Token, scope: Scope) -> Query:
        if _kind(token) == "PHRASE":
            self._counted(NAMES.findall(token))
            return _scoped(tree.Phrase(token[1:-1]), scope)
        word = self._word(token, token)
        return _scoped(tree.Term(word) if isinstance(word, str) else word, scope)

    def _fuzzy(self, item: Any) -> tree.Affix:
        distance = 0
        while isinstance(item, Tree):
            [item], distance = item.children, distance + 1
        if distance > DISTANCE_MAX or not isinstance(word := self._word(item, item), str):
            raise _error(item, f"expected one word between up to {DISTANCE_MAX} pairs of %")
        if len(word) > FUZZY_CHARACTERS_MAX:
            raise errors.generic(f"a fuzzy word exceeds the maximum of {FUZZY_CHARACTERS_MAX} characters")
        return tree.Affix(word, "fuzzy", distance=distance)

    def _wildcard(self, word: str, token: Token) -> tree.Affix:
        """As in Redis, every escape is removed, so that `*` and `?` cannot be literal."""
        self._require_dialect_2(token, "a wildcard pattern")
        pattern = self._value(word[2:-1] if word[2] == "$" else word[1:], token)
        if len(pattern) > WILDCARD_CHARACTERS_MAX:
            raise errors.generic(
                f"Wildcard query string is too long. Maximum allowed length is {WILDCARD_CHARACTERS_MAX}"
            )
        return tree.Affix("".join(_ANY_ESCAPE.split(pattern)), "wildcard")

    def _word(self, word: str, token: Token) -> str | tree.Affix:
        """Converts a word of `token`, which may have a star on either side."""
        is_suffix = word[0] == "*"
        # A final star is literal if an odd number of backslashes precedes it.
        is_prefix = word[-1] == "*" and (len(word) - len(word[:-1].rstrip("\\"))) % 2 == 1
        text = unescape(self._value(word[is_suffix : len(word) - is_prefix], token))
        if is_prefix or is_suffix:
            return tree.Affix(text, "infix" if is_prefix and is_suffix else "prefix" if is_prefix else "suffix")
        return text

    def _tags(self, token: Token) -> Iterable[str | tree.Affix]:
        words: list[Any] = []
        for part in TAG_PARTS.finditer(token[1:]):
            wildcard, word, symbol = part.groups()
            if wildcard or word:
                words += self._counted([self._word(word, token) if word else self._wildcard(wildcard, token)])
            elif symbol in ("|", "}") and len(words) == 1:
                yield words.pop()
            elif symbol in ("|", "}") and words and all(isinstance(each, str) for each in words):
                yield " ".join(words)
                words.clear()
            elif symbol:
                raise _error(token, "expected tags separated by |; escape punctuation and spaces with a backslash")
            if symbol == "}" and not token[part.end() + 1 :].replace("}", "").strip():
                return  # dialect 1 allows further closing braces

    def _brackets(self, field: bytes, arguments: list[Token]) -> Query:
        first = arguments[0]
        if first.upper() == "VECTOR_RANGE" and len(arguments) == 3:
            self._require_dialect_2(first, "VECTOR_RANGE")
            radius = self._number(arguments[1], arguments[1])
            if radius < 0:
                raise errors.generic(
                    f"Error parsing vector similarity query: negative radius ({radius:g}) given in a range query"
                )
            return tree.VectorRange(field, radius, self._vector(arguments[2]), spelling=tree.Spelling(arguments[2]))
        if first.upper() in _GEO_PREDICATES:
            raise unsupported("a GEOSHAPE filter")
        if len(arguments) == 4:
            longitude, latitude, radius = (self._number(each, each) for each in arguments[:3])
            return _circle(field, longitude, latitude, radius, self._value(arguments[3], arguments[3]).lower())
        if len(arguments) == 2:
            low, high = (self._number(each, each.removeprefix("(").lstrip()) for each in arguments)
            return tree.Range(field, low, high, first[0] == "(", arguments[1][0] == "(")
        if len(arguments) > 2:
            raise _error(first, "expected min max, or longitude latitude radius unit")
        self._require_dialect_2(first, "a range with one value")
        value = self._number(first, first)
        return tree.Range(field, value, value)

    def _comparison(self, compared: Token, argument: Token) -> Query:
        self._require_dialect_2(compared, "a comparison")
        [name] = NAMES.findall(compared)
        field, operator, value = _name(name), compared[1 + len(name) :].lstrip(), self._number(argument, argument)
        if operator[0] == "<":
            return tree.Range(field, -_INFINITY, value, excludes_high=operator == "<")
        if operator[0] == ">":
            return tree.Range(field, value, _INFINITY, excludes_low=operator == ">")
        equal = tree.Range(field, value, value)
        return equal if operator == "==" else tree.Not(equal)

    # --- KNN and attributes

    def nearest(self, selected: Query, item: Any) -> Query:
        *arguments, attributes = item.children
        self._require_dialect_2(arguments[0], "KNN")
        if arguments[0].upper() != "KNN" or len(arguments) < 4 or len(arguments) % 2 or arguments[2][0] != "@":
            raise _error(arguments[0], "expected KNN count @field $vector, and options with their values")
        count, field = self._number(arguments[1], arguments[1]), _field(arguments[2])
        if count < 0 or not count.is_integer():
            raise self._bad_number(arguments[1], arguments[1], "a count")
        if count > NEAREST_MAX:
            raise errors.generic(f"the count of KNN must be an integer from 0 to {NEAREST_MAX}")
        vector, spelling = self._vector(arguments[3]), tree.Spelling(arguments[3])
        node = tree.Nearest(selected, int(count), field, vector, b"__%b_score" % field, spelling=spelling)
        return with_attributes(node, self._attributes(arguments[4:] + (attributes.children if attributes else [])))

    def _attributes(self, tokens: list[Token]) -> list[Attribute]:
        """Converts alternating names and values."""
        pairs = zip(tokens[::2], tokens[1::2], strict=True)
        return [(name.removeprefix("$"), unescape(self._value(value, value))) for name, value in pairs]

    # --- values

    def _value(self, word: str, token: Token) -> str:
        """The text of a literal, a quoted string or a parameter, with its escapes."""
        if word[:1] in ('"', "'"):
            return word[1:-1]
        if word[:1] != "$":
            return word
        value = self._parameter(word, token)
        self._bytes_left -= len(value)
        if self._bytes_left < 0:
            raise _too_long()
        return _decode(value)

    def _parameter(self, word: str, token: Token) -> bytes:
        self._require_dialect_2(token, "a parameter")
        value = self._params.get(_name(word[1:]))
        if value is None:
            raise errors.generic(f"No such parameter `{printable(word[1:41])}`")
        return value

    def _vector(self, token: Token) -> bytes:
        if token[0] != "$":
            raise _error(token, "a vector must be a parameter")
        return self._parameter(token, token)

    def _number(self, token: Token, word: str) -> float:
        unsigned = word.lstrip("+- \t\r\n")
        value = parse_number(self._value(unsigned, token))
        if value is None:
            raise self._bad_number(token, unsigned, "a number")
        return -value if word.count("-", 0, len(word) - len(unsigned)) % 2 else value

    def _bad_number(self, token: Token, word: str, expected: str) -> RespError:
        if word[:1] != "$":
            return _error(token, f"expected {expected}")
        value = printable(self._parameter(word, token)[:40])
        return errors.generic(f"Invalid numeric value ({value}) for parameter `{printable(word[1:41])}`")

    def _counted(self, values: list[Any]) -> list[Any]:
        self._values += len(values)
        if self._values > VALUES_MAX:
            raise errors.generic(f"query exceeds the maximum of {VALUES_MAX} tags, fields and words of phrases")
        return values

    def _require_dialect_2(self, token: Token, feature: str) -> None:
        if self._is_dialect_1:
            raise _error(token, f"{feature} requires DIALECT 2")


def _kind(item: Token | Tree) -> str:
    """The name of an item's rule or terminal. A word is an AFFIX, a PHRASE, a VALUE (number or parameter) or a TERM."""
    if isinstance(item, Tree) or item.kind != "WORD":
        return item.kind
    if item[0] == "*" or (item[-1] == "*" and item[-2] != "\\"):
        return "AFFIX"
    if item[0] in "\"'":
        return "PHRASE"
    return "VALUE" if item[0] == "$" or parse_number(item) is not None else "TERM"


def _is_star(item: Any) -> bool:
    while item.kind == "expression" and len(item.children) == 1:
        [item] = item.children
    return bool(item.kind == "STAR")


def _scoped(node: tree.Term | tree.Phrase | tree.Affix, scope: Scope) -> Query:
    if scope is None:
        return tree.NOTHING
    return replace(node, fields=scope) if scope else node


def _with_proximity(node: Query, slop: int | None, in_order: bool) -> Query:
    """Constrains every intersection in `node`. Its own $slop overrides `slop`."""
    match node:
        case tree.And() | tree.Or():
            node = replace(node, children=tuple(_with_proximity(each, slop, in_order) for each in node.children))
            return tree.Proximity(node, slop, in_order) if isinstance(node, tree.And) else node
        case tree.Proximity(tree.And()):
            inner: Any = _with_proximity(node.child, slop, in_order)
            return tree.Proximity(inner.child, slop if node.slop is None else node.slop, in_order or node.in_order)
        case tree.Not() | tree.Optional() | tree.Weighted() | tree.Proximity():
            return replace(node, child=_with_proximity(node.child, slop, in_order))
    return node


def _circle(field: bytes, longitude: float, latitude: float, radius: float, unit: str) -> tree.Circle:
    if unit not in tree.METERS_PER_UNIT:
        raise errors.generic("Invalid GeoFilter unit")
    if abs(longitude) > 180 or abs(latitude) > 90:
        raise errors.generic("Invalid GeoFilter lat/lon")
    if radius <= 0:
        raise errors.generic("Invalid GeoFilter radius")
    return tree.Circle(field, longitude, latitude, radius * tree.METERS_PER_UNIT[unit], unit)


def _field(token: Token) -> bytes:
    names = NAMES.findall(token)
    if len(names) != 1:
        raise _error(token, "expected one field")
    return _name(names[0])


def _name(text: str) -> bytes:
    return unescape(text).encode("utf-8", "surrogateescape")


def _decode(text: bytes) -> str:
    return text.decode("utf-8", "surrogateescape")


def _error(token: Token, reason: str) -> RespError:
    return syntax_error(token.offset, token, reason)


def _too_long() -> RespError:
    return errors.generic(f"query exceeds maximum allowed size ({QUERY_BYTES_MAX >> 10} KiB)")
