"""Parses JSONPath in Redis's dialect into selectors.

The libraries for RFC 9535 reject much that Redis's clients send: names such as `$.1`, `$.a:b` and `$.$ref`, a dot
before a bracket, `=~` with a string or a path, and comparisons of paths with several matches. They also cannot be
suspended. So the dialect has its own grammar.
"""

from __future__ import annotations

import re
from itertools import accumulate
from typing import Any, Final

import msgspec
from lark import Lark, Token, Transformer, UnexpectedInput, v_args

from respkv.documents.filters import Comparison, Condition, Constant, Exists, Filter, Junction, Not, Operand, Reference
from respkv.documents.selectors import NAME, Descent, Selector, Slice, Steps, Wildcard
from respkv.replies import errors

NESTING_MAX: Final = 16
"""The number of brackets and parentheses that may enclose each other."""

_STRING: Final = r""""(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'"""
_ESCAPE: Final = re.compile(r"(?:\\u[0-9a-fA-F]{4})+|\\[\\/\"'bfnrt]")  # a surrogate pair is decoded as a whole
_GRAMMAR: Final = rf"""
start: "$" selectors
selectors: (_dotted | "."? _bracket | descent)*
descent: ".." (name | wildcard | _bracket)
_dotted: "." (name | wildcard)
_bracket: "[" (union | slice | wildcard | filter) "]"
name: NAME
wildcard: "*"
union: (integer | STRING) ("," (integer | STRING))*
slice: [integer] ":" [integer] [":" [integer]]

filter: "?" any
?any: all ("||" all)*
?all: _test ("&&" _test)*
_test: comparison | exists | negation | "(" any ")"
negation: "!" (exists | "(" any ")")
exists: _operand
comparison: _operand SYMBOL _operand
_operand: reference | constant | STRING
reference: ORIGIN selectors
constant: number | keyword

integer: INTEGER
number: NUMBER
keyword: KEYWORD

NAME: /{NAME}/
INTEGER: /-?[0-9]{{1,19}}/
NUMBER: /-?[0-9]{{1,100}}(\.[0-9]+)?([eE][+-]?[0-9]+)?/
STRING: /{_STRING}/s
KEYWORD: "true" | "false" | "null"
SYMBOL: "==" | "!=" | "<=" | ">=" | "<" | ">" | "=~"
ORIGIN: /[@$]/
%ignore " "
"""


@v_args(inline=True)
class _Builder(Transformer[Token, Any]):
    """Builds the object for each rule of the grammar from those of its parts."""

    def start(self, selectors: tuple[Selector, ...]) -> tuple[Selector, ...]:
        return selectors

    def selectors(self, *selectors: Selector) -> tuple[Selector, ...]:
        return selectors

    def descent(self, selector: Selector) -> Selector:
        return Descent(selector)

    def name(self, token: Token) -> Selector:
        return Steps((str(token),))

    def wildcard(self) -> Selector:
        return Wildcard()

    def union(self, *steps: Token | int) -> Selector:
        return Steps(tuple(step if isinstance(step, int) else _unescaped(step) for step in steps))

    def slice(self, start: int | None, stop: int | None, stride: int | None) -> Selector:
        if stride is not None and stride < 1:
            raise errors.generic("invalid path: the step of a slice must be positive")
        return Slice(start, stop, stride)

    def filter(self, condition: Condition) -> Selector:
        return Filter(condition)

    def any(self, *conditions: Condition) -> Condition:
        return Junction(True, conditions)

    def all(self, *conditions: Condition) -> Condition:
        return Junction(False, conditions)

    def negation(self, condition: Condition) -> Condition:
        return Not(condition)

    def exists(self, operand: Operand | Token) -> Condition:
        return Exists(_operand(operand))

    def comparison(self, first: Operand | Token, symbol: Token, second: Operand | Token) -> Condition:
        left, right = _operand(first), _operand(second, is_pattern=symbol == "=~")
        return Not(Comparison(left, "==", right)) if symbol == "!=" else Comparison(left, str(symbol), right)

    def reference(self, origin: Token, selectors: tuple[Selector, ...]) -> Operand:
        return Reference(origin == "$", selectors)

    def constant(self, value: float | bool | None) -> Operand:
        return Constant(value)

    def integer(self, token: Token) -> int:
        return int(token)

    def number(self, token: Token) -> float:
        return int(token) if token.lstrip("-").isdigit() else float(token)

    def keyword(self, word: Token) -> bool | None:
        return None if word == "null" else word == "true"


def _operand(item: Operand | Token, *, is_pattern: bool = False) -> Operand:
    if not isinstance(item, Token):
        return item
    # A regular expression has its own escapes: `\b` is a word boundary, and `\d` a digit.
    return Constant(re.sub(r"""\\([\\"'])""", r"\1", item[1:-1]) if is_pattern else _unescaped(item))


def _unescaped(string: Token) -> str:
    """Returns the value of a quoted string, with the escapes of RFC 9535, section 2.3.1.1. Raises RespError.

    Any other backslash is literal, because stored index definitions may have one.
    """

    def character(escape: re.Match[str]) -> str:
        try:
            return "'" if escape[0] == "\\'" else msgspec.json.decode(f'"{escape[0]}"', type=str)
        except msgspec.DecodeError:
            shown = errors.quoted(escape[0][:12].encode())
            raise errors.generic(f"invalid path: invalid escape '{shown}'; double a literal backslash") from None

    return _ESCAPE.sub(character, string[1:-1])


_PARSER: Final = Lark(_GRAMMAR, parser="lalr", transformer=_Builder())


def parse_selectors(path: str) -> tuple[Selector, ...]:
    """Parses a path that starts with `$`. Raises RespError."""
    try:
        selectors: Any = _PARSER.parse(path)
    except UnexpectedInput as error:
        is_at_end = getattr(getattr(error, "token", None), "type", "") == "$END"
        problem = "it is incomplete" if is_at_end else f"unexpected {path[error.pos_in_stream :][:20]!a}"
        raise errors.generic(f"invalid path: {problem}") from None
    brackets = re.findall(r"[][()]", re.sub(_STRING, "", path, flags=re.S))
    if max(accumulate(1 if each in "[(" else -1 for each in brackets), default=0) > NESTING_MAX:
        raise errors.generic(f"invalid path: it is nested more than {NESTING_MAX} levels deep")
    return tuple(selectors)
