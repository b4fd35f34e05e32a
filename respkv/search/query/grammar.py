"""The grammar of queries, and its parser.

    query       [expression] [nearest]
    expression  clause ([OR] clause)*
    clause      (NOT | OPTIONAL | SCOPE)* operand attributes*
    operand     WORD | STAR | WILDCARD | fuzzy | tags | brackets | comparison | missing | "(" expression ")"
    fuzzy       "%" (WORD | fuzzy) "%"
    tags        SCOPE TAGS
    brackets    SCOPE "[" ARGUMENT+ "]"
    comparison  COMPARED ARGUMENT
    missing     "ismissing(" ARGUMENT ")"
    nearest     "=>[" ARGUMENT+ "]" [attributes]
    attributes  "=>{" [attribute (";" [attribute])*] "}"
    attribute   ATTRIBUTE ":" ARGUMENT

An `expression` of the parse tree is a flat list of operands and operators, because precedence depends on the dialect.
A tag list is a single token, which `TAG_PARTS` splits. Applications put IDs into their queries, so few parse trees are
reused, and a generated parser would take a sixth of the time of a small query.
"""

from __future__ import annotations

import re
from functools import cache, lru_cache
from typing import Any, Final

import msgspec

from respkv.replies import errors
from respkv.replies.reply import RespError
from respkv.text.printable import printable

TOKENS_MAX: Final = 4096
_CACHED_CHARACTERS_MAX: Final = 1024

# Atomic groups stand in for the possessive repetition of a group, which Python 3.11.2 matches wrongly.
_ESCAPABLE: Final = r"[\t-\r -\/:-@\[-`{-~]"  # ASCII white space and punctuation
_LETTER: Final = rf"(?:[^\x00-\/:-@\[-^`{{-\x7f]|\\{_ESCAPABLE})"
_NAME: Final = rf"(?>{_LETTER}+)"
_NUMBER: Final = r"[+-]?(?:[0-9]++(?:\.[0-9]++)?|\.[0-9]++)(?:[eE][+-]?[0-9]++)?"
_DOUBLE_QUOTED: Final = r'"(?>(?:[^"\\]++|\\[\s\S])*)"'
_SINGLE_QUOTED: Final = _DOUBLE_QUOTED.replace('"', "'")
_QUOTED: Final = f"{_DOUBLE_QUOTED}|{_SINGLE_QUOTED}"
_WILDCARD: Final = f"w(?!''){_SINGLE_QUOTED}"
# As in Redis, punctuation without a meaning separates words like white space.
_SEPARATOR: Final = rf"(?:[\x00- !#&+,\/<>?^`\x7f]|=(?!>)|\.(?![0-9])|[$@](?!{_LETTER})|\\(?!{_ESCAPABLE}))+|[.']"

# If several of the expected terminals match, the first one here is taken.
_TERMINALS: Final = {
    "WILDCARD": _WILDCARD,
    "ismissing(": r"(?i:ismissing)\s*+\((?=\s*+@)",
    "WORD": rf"\*?(?:{_NUMBER}(?!{_LETTER})|\$?{_NAME}|<quoted>)\*?",
    "SCOPE": rf"@{_NAME}(?:\s*+\|\s*+{_NAME})*\s*+:",
    "COMPARED": rf"@{_NAME}\s*+(?:[<>]=|[<>](?!\s*+=)|[=!]=)",
    "TAGS": r"""\{(?>(?:[^"'\\}]++|\\[\s\S]|<quoted>|')*)\}<more_braces>""",
    "ARGUMENT": rf"(?:\(\s*+)?(?:-\s++)?(?:<quoted>|(?:{_LETTER}|[$@+-]|(?<!\.)\.(?!\.))+)",
    "ATTRIBUTE": rf"\${_NAME}",
    "=>[": r"=>\s*+\[",
    "=>{": r"=>\s*+\{",
    "OR": r"\|",
    "NOT": "-",
    "OPTIONAL": "~",
    "STAR": r"\*",
    **{symbol: re.escape(symbol) for symbol in "()[]}%:;"},
    "END": r"\Z",
    "SEPARATOR": _SEPARATOR,
}
_CLAUSE_START: Final = "NOT OPTIONAL SCOPE WORD STAR WILDCARD % COMPARED ismissing( ("
_QUERY_START: Final = _CLAUSE_START + " =>[ END"
_AFTER_OPERAND: Final = _QUERY_START + " OR =>{ )"
_AFTER: Final = dict.fromkeys(("(", "OR", "NOT", "OPTIONAL"), _CLAUSE_START) | {"SCOPE": _CLAUSE_START + " TAGS ["}

TAG_PARTS: Final = re.compile(
    rf"({_WILDCARD})|(\*?(?:{_NUMBER}(?!{_LETTER})|\$?{_NAME}|{_QUOTED})\*?)|{_SEPARATOR}|([\s\S])"
)
"""Matches the next part of a tag list. Its groups are a wildcard pattern, a word, and any other symbol."""
NAMES: Final = re.compile(_NAME)
_VALUE: Final = re.compile(r"[+-]?(?:(?:[0-9]++\.?[0-9]*+|\.[0-9]++)(?:e[+-]?[0-9]++)?|inf(?:inity)?)", re.I | re.A)
_ESCAPE: Final = re.compile(rf"\\({_ESCAPABLE})")


class Token(str):
    """A part of a query's text, with the name of its terminal."""

    __slots__ = ("kind", "offset")
    kind: str
    offset: int


class Tree(msgspec.Struct, frozen=True):
    """A node of a parse tree, with the name of its rule. Its children are tokens and trees, without punctuation."""

    kind: str
    children: list[Any]


def parse_tree(text: str, dialect: int) -> Tree:
    """Parses a query. Raises RespError. The result may be shared, so do not modify it."""
    return (_parse_cached if len(text) <= _CACHED_CHARACTERS_MAX else _parse)(text, dialect == 1)


def parse_number(text: str) -> float | None:
    """The value of a decimal number or an infinity, or None if `text` is neither."""
    return float(text) if _VALUE.fullmatch(text) else None


def unescape(text: str) -> str:
    return "".join(_ESCAPE.split(text)) if "\\" in text else text


def syntax_error(offset: int, near: str, reason: str = "") -> RespError:
    return errors.generic(f"Syntax error at offset {offset} near {printable(near[:40])}{reason and ': '}{reason}")


@cache
def _lexer(expected: str, is_dialect_1: bool) -> tuple[re.Pattern[str], list[str]]:
    """A pattern with a group for each of the `expected` terminals and for a separator, and the names of these."""
    kinds = [kind for kind in _TERMINALS if kind in expected.split() or kind == "SEPARATOR"]
    pattern = "|".join(f"({_TERMINALS[kind]})" for kind in kinds)
    pattern = pattern.replace("<quoted>", _DOUBLE_QUOTED if is_dialect_1 else _QUOTED)
    return re.compile(pattern.replace("<more_braces>", r"[\s}]*+" if is_dialect_1 else "")), kinds


class _Parser:
    """Parses one query. It does not recurse, because only the number of tokens bounds the depth here."""

    def __init__(self, text: str, is_dialect_1: bool) -> None:
        self._text = text
        self._is_dialect_1 = is_dialect_1
        self._start = self._end = 0  # of the last token
        self._tokens = 0

    def query(self) -> Tree:
        """Its children are the expression and the KNN clause, either of which may be None."""
        groups: list[list[Any]] = [[]]  # the items of each open expression
        token = self._take(_QUERY_START)
        while token.kind not in ("=>[", "END"):
            if token.kind == "(":
                groups.append([])
            elif token.kind != ")":
                groups[-1].append(self._item(token, groups[-1]))
            elif len(groups) > 1:
                groups[-2].append(Tree("expression", groups[-1]))
                groups.pop()
            else:
                raise self._error(token.offset)
            token = self._take(_AFTER.get(token.kind, _AFTER_OPERAND))
        if len(groups) > 1:
            raise self._error(token.offset)
        expression = Tree("expression", groups[0]) if groups[0] else None
        return Tree("query", [expression, self._nearest() if token.kind == "=>[" else None])

    def _item(self, token: Token, earlier: list[Any]) -> Token | Tree:
        """Consumes the rest of the item that `token` begins. Tags and brackets take their scope from `earlier`."""
        match token.kind:
            case "TAGS":
                return Tree("tags", [earlier.pop(), token])
            case "[":
                return Tree("brackets", [earlier.pop(), *self._arguments()])
            case "COMPARED":
                return Tree("comparison", [token, self._take("ARGUMENT")])
            case "ismissing(":
                field = self._take("ARGUMENT")
                self._take(")")
                return Tree("missing", [field])
            case "%":
                return self._fuzzy()
            case "=>{":
                return self._attributes()
        return token

    def _fuzzy(self) -> Token | Tree:
        item: Token | Tree
        depth = 1
        while (item := self._take("WORD %")).kind == "%":
            depth += 1
        for _ in range(depth):
            self._take("%")
            item = Tree("fuzzy", [item])
        return item

    def _nearest(self) -> Tree:
        arguments = self._arguments()
        attributes = self._attributes() if self._take("=>{ END").kind != "END" else None
        self._take("END")
        return Tree("nearest", [*arguments, attributes])

    def _arguments(self) -> list[Token]:
        arguments = [self._take("ARGUMENT")]
        while (token := self._take("ARGUMENT ]")).kind != "]":
            arguments.append(token)
        return arguments

    def _attributes(self) -> Tree:
        children, expected = [], "ATTRIBUTE }"
        while (token := self._take(expected)).kind != "}":
            if token.kind == "ATTRIBUTE":
                self._take(":")
                children += [token, self._take("ARGUMENT")]
            expected = "ATTRIBUTE ; }" if token.kind == ";" else "; }"
        return Tree("attributes", children)

    def _take(self, expected: str) -> Token:
        """Consumes the next token, which must be one of the terminals in the space-separated `expected`."""
        pattern, kinds = _lexer(expected, self._is_dialect_1)
        while True:
            match: Any = pattern.match(self._text, self._end)
            if match is None:
                raise self._error(self._end)
            kind, self._end = kinds[match.lastindex - 1], match.end()
            if kind != "SEPARATOR":
                break
        token = Token(match[0])
        token.kind, token.offset = kind, match.start()
        if kind != "END":
            self._start, self._tokens = token.offset, self._tokens + 1
            if self._tokens > TOKENS_MAX:
                raise errors.generic(f"query exceeds the maximum of {TOKENS_MAX} words and operators")
        return token

    def _error(self, offset: int) -> RespError:
        """A query that ends too early has its error at the last token."""
        offset = offset if offset < len(self._text) else self._start
        return syntax_error(offset, self._text[offset:])


def _parse(text: str, is_dialect_1: bool) -> Tree:
    return _Parser(text, is_dialect_1).query()


_parse_cached: Final = lru_cache(256)(_parse)
