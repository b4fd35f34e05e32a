"""Parses JSONPath in Redis's dialect into selectors.

The libraries for RFC 9535 reject much that Redis's clients send: names such as `$.1`, `$.a:b` and `$.$ref`, a dot
before a bracket, `=~` with a string or a path, and comparisons of paths with several matches. They also cannot be
suspended. So the dialect has its own grammar.
"""

from __future__ import annotations

import re
from itertools import accumulate
from typing import Any, Final

from lark import Lark, Token, Transformer, UnexpectedInput, v_args

from respkv import errors
from respkv.documents.filters import Comparison, Condition, Constant, Exists, Filter, Junction, Not, Operand, Reference
from respkv.documents.selectors import NAME, Descent, Selector, Slice, Steps, Wildcard

NESTING_MAX: Final = 16
"""The number of brackets and parentheses that may enclose each other."""

_STRING: Final = r""""(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'"""
_GRAMMAR: Final = rf"""
start: "$" selectors
selectors: (_dotted | "."? _bracket | descent)*
descent: ".." (name | wildcard | _bracket)
_dotted: "." (name | wildcard)
_bracket: "[" (union | slice | wildcard | filter) "]"
name: NAME
wildcard: "*"
union: (integer | string) ("," (integer | string))*
slice: [integer] ":" [integer] [":" [integer]]

filter: "?" any
?any: all ("||" all)*
?all: _test ("&&" _test)*
_test: comparison | exists | negation | "(" any ")"
negation: "!" (exists | "(" any ")")
exists: _operand
comparison: _operand SYMBOL _operand
_operand: reference | constant
reference: ORIGIN selectors
constant: number | string | keyword

integer: INTEGER
number: NUMBER
string: STRING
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

    def union(self, *steps: str | int) -> Selector:
        return Steps(steps)

    def slice(self, start: int | None, stop: int | None, stride: int | None) -> Selector:
        if stride is not None and stride < 1:
            raise errors.generic("invalid path: the step of a slice must be positive")
        return Slice(start, stop, stride)

    def filter(self, condition: Condition) -> Selector:
        return Filter(condition)

    def any(self, *conditions: Condition) -> Condition:
        return Junction(any, conditions)

    def all(self, *conditions: Condition) -> Condition:
        return Junction(all, conditions)

    def negation(self, condition: Condition) -> Condition:
        return Not(condition)

    def exists(self, operand: Operand) -> Condition:
        return Exists(operand)

    def comparison(self, left: Operand, symbol: Token, right: Operand) -> Condition:
        return Not(Comparison(left, "==", right)) if symbol == "!=" else Comparison(left, str(symbol), right)

    def reference(self, origin: Token, selectors: tuple[Selector, ...]) -> Operand:
        return Reference(origin == "$", selectors)

    def constant(self, value: str | float | bool | None) -> Operand:
        return Constant(value)

    def integer(self, token: Token) -> int:
        return int(token)

    def number(self, token: Token) -> float:
        return int(token) if token.lstrip("-").isdigit() else float(token)

    def string(self, token: Token) -> str:
        # Any other backslash stays, for regular expressions.
        return re.sub(r"""\\([\\"'])""", r"\1", token[1:-1])

    def keyword(self, word: Token) -> bool | None:
        return None if word == "null" else word == "true"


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
