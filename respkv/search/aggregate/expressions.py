"""Compiles the expressions of APPLY and FILTER into Python closures.

As in Redis, reading a missing property is an error, except in `exists` and directly as an operand of `&&` or `||`. A
condition is 1 or 0; zero, null and an empty string or list count as false.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any, Final

from lark import Lark, Token, Transformer, UnexpectedInput, v_args

from respkv.replies import errors
from respkv.search.aggregate.batches import Batch, NotVectorized, is_numeric
from respkv.search.aggregate.functions import FUNCTIONS, OPERATORS, call_on_arrays
from respkv.search.aggregate.limits import (
    EXPRESSION_BYTES_MAX,
    EXPRESSION_DEPTH_MAX,
    EXPRESSION_TOKENS_MAX,
    Budget,
    exceeded,
)
from respkv.search.aggregate.values import Properties, Value, size_bytes
from respkv.search.arrays import Array, np
from respkv.search.words import unsupported
from respkv.text.printable import printable

# The text is decoded as Latin-1, so that any bytes can appear in names and strings.
_GRAMMAR: Final = r"""
?disjunction: conjunction ("||" conjunction)*
?conjunction: negation ("&&" negation)*
?negation: comparison | "!" negation -> invert
?comparison: sum | sum COMPARISON sum -> binary
?sum: product | sum (PLUS | MINUS) product -> binary
?product: power | product MULTIPLICATION power -> binary
?power: signed | signed POWER power -> binary
?signed: atom | (PLUS | MINUS) signed -> sign
?atom: NUMBER -> number
     | STRING -> string
     | PROPERTY -> reference
     | NAME -> constant
     | NAME "(" (disjunction ("," disjunction)*)? ")" -> call
     | "(" disjunction ")"

COMPARISON: /[=!<>]=|[<>]/
PLUS: "+"
MINUS: "-"
MULTIPLICATION: /[*\/%]/
POWER: "^"
NUMBER: /([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]+)?/
STRING: /"([^"\\]|\\.)*"|'([^'\\]|\\.)*'/s
PROPERTY: /@([A-Za-z0-9_\x80-\xff]|\\.)+/s
NAME: /[A-Za-z][A-Za-z0-9_]*/
%ignore /[ \t\r\n]+/
"""
_ESCAPE: Final = re.compile(rb"\\([^A-Za-z0-9])")
_NO_VALUE: Final = "Could not find the value for a parameter name, consider using EXISTS if applicable"
_CONSTANTS: Final = {"null": None, "inf": float("inf")}

Evaluate = Callable[[Properties, Budget], Value]
Vectorized = Callable[[Batch, Array], Array]
"""Takes a mask of the rows whose values are needed, because `&&`, `||` and `case` skip operands that would fail."""


@dataclass(frozen=True, slots=True)
class Expression:
    """A compiled expression. `reads` names the properties that it uses, and `evaluate` may raise RespError.

    `vectorized` raises NotVectorized instead, so that errors come from `evaluate` alone.
    """

    evaluate: Evaluate
    vectorized: Vectorized
    reads: tuple[bytes, ...] = ()
    depth: int = 0

    @property
    def is_property(self) -> bool:
        return self.depth == 0 and bool(self.reads)


def _combine(evaluate: Evaluate, vectorized: Vectorized, operands: Sequence[Expression]) -> Expression:
    depth = 1 + max(operand.depth for operand in operands)
    if depth > EXPRESSION_DEPTH_MAX:
        raise exceeded(f"{EXPRESSION_DEPTH_MAX} nested operators", "divide the expression among several APPLY steps")
    reads = tuple(dict.fromkeys(name for operand in operands for name in operand.reads))
    return Expression(evaluate, vectorized, reads, depth)


def _literal(value: Value) -> Expression:
    size = size_bytes(value)

    def evaluate(_: Properties, budget: Budget) -> Value:
        budget.spend(1, size)
        return value

    def vectorized(batch: Batch, _: Array) -> Array:
        if value is None:
            raise NotVectorized
        return np.broadcast_to(np.array(value, float if isinstance(value, float) else object), len(batch))

    return Expression(evaluate, vectorized)


def _unescape(text: str) -> bytes:
    return _ESCAPE.sub(rb"\1", text.encode("latin-1"))


def _call(name: str, function: Callable[..., Value], operands: Sequence[Expression]) -> Expression:
    def evaluate(row: Properties, budget: Budget) -> Value:
        result = function(*[operand.evaluate(row, budget) for operand in operands])
        budget.spend(1, size_bytes(result))
        return result

    def vectorized(batch: Batch, needed: Array) -> Array:
        arrays = [operand.vectorized(batch, needed) for operand in operands]
        return call_on_arrays(name, function, arrays, batch.budget)

    return _combine(evaluate, vectorized, operands)


def _or_null(operand: Expression) -> Evaluate:
    """Evaluates `operand`, but to null if it is just a missing property."""
    if not operand.is_property:
        return operand.evaluate
    return lambda row, budget: operand.evaluate(row, budget) if operand.reads[0] in row else budget.spend(1)


def _is_true(operand: Expression, batch: Batch, needed: Array) -> Array:
    """For which rows `_or_null(operand)` counts as true."""
    if not operand.is_property:
        return operand.vectorized(batch, needed).astype(bool)
    values = batch.values(operand.reads[0])
    return np.where(batch.missing(operand.reads[0], values), False, values.astype(bool))


def _connect(quantifier: Callable[..., bool], operands: Sequence[Expression]) -> Expression:
    conditions, decisive = [_or_null(operand) for operand in operands], quantifier is any

    def evaluate(row: Properties, budget: Budget) -> Value:
        return float(quantifier(each(row, budget) for each in conditions))

    def vectorized(batch: Batch, undecided: Array) -> Array:
        for operand in operands:
            undecided = undecided & (_is_true(operand, batch, undecided) != decisive)
            batch.budget.check()
        return (~undecided if decisive else undecided).astype(float)

    return _combine(evaluate, vectorized, operands)


def _exists(operand: Expression) -> Expression:
    def evaluate(row: Properties, budget: Budget) -> Value:
        budget.spend(1)
        return float(operand.reads[0] in row if operand.is_property else operand.evaluate(row, budget) is not None)

    def vectorized(batch: Batch, _: Array) -> Array:
        if not operand.is_property:
            raise NotVectorized
        return (~batch.missing(operand.reads[0], batch.values(operand.reads[0]))).astype(float)

    return _combine(evaluate, vectorized, (operand,))


def _case(condition: Expression, then: Expression, otherwise: Expression) -> Expression:
    def evaluate(row: Properties, budget: Budget) -> Value:
        return (then if condition.evaluate(row, budget) else otherwise).evaluate(row, budget)

    def vectorized(batch: Batch, needed: Array) -> Array:
        holds = condition.vectorized(batch, needed).astype(bool)
        left, right = then.vectorized(batch, needed & holds), otherwise.vectorized(batch, needed & ~holds)
        if is_numeric(left) != is_numeric(right):
            raise NotVectorized
        batch.budget.check()
        return np.where(holds, left, right)

    return _combine(evaluate, vectorized, (condition, then, otherwise))


def _check_arguments(name: str, count: int, minimum: int, maximum: int) -> None:
    if not minimum <= count <= maximum:
        expected = minimum if minimum == maximum else f"{minimum} to {maximum}"
        problem = "number of arguments for split" if name == "split" else f"arguments for function '{name}'"  # Redis's
        raise errors.generic(f"Invalid {problem}: it expects {expected} arguments, but got {count}")


@v_args(inline=True)
class _Compiler(Transformer[Token, Expression]):
    """Has a method for each rule of the grammar. The parser calls them bottom-up, without recursion."""

    def number(self, text: str) -> Expression:
        return _literal(float(text))

    def string(self, text: str) -> Expression:
        return _literal(_unescape(text[1:-1]))

    def constant(self, name: str) -> Expression:
        if name.lower() not in _CONSTANTS:
            raise errors.generic(f"Unknown symbol '{printable(name)}'; a property starts with @")
        return _literal(_CONSTANTS[name.lower()])

    def reference(self, text: str) -> Expression:
        name = _unescape(text[1:])

        def evaluate(row: Properties, budget: Budget) -> Value:
            if name not in row:
                raise errors.generic(f"{_NO_VALUE} for {printable(name)}")
            budget.spend(1, size_bytes(row[name]))
            return row[name]

        def vectorized(batch: Batch, needed: Array) -> Array:
            values = batch.values(name)
            if (batch.missing(name, values) & needed).any():
                raise NotVectorized
            return values

        return Expression(evaluate, vectorized, (name,))

    def sign(self, symbol: str, operand: Expression) -> Expression:
        return self.binary(_literal(0.0), symbol, operand)

    def binary(self, left: Expression, symbol: str, right: Expression) -> Expression:
        return _call(str(symbol), OPERATORS[symbol], (left, right))

    def invert(self, operand: Expression) -> Expression:
        return _call("!", lambda value: float(not value), (operand,))

    def conjunction(self, *operands: Expression) -> Expression:
        return _connect(all, operands)

    def disjunction(self, *operands: Expression) -> Expression:
        return _connect(any, operands)

    def call(self, token: str, *operands: Expression) -> Expression:
        name = token.lower()
        if name == "exists":
            _check_arguments(name, len(operands), 1, 1)
            return _exists(*operands)
        if name == "case":
            _check_arguments(name, len(operands), 3, 3)
            return _case(*operands)
        if name not in FUNCTIONS:
            raise unsupported(f"The function {name}()")
        function = FUNCTIONS[name]
        _check_arguments(name, len(operands), function.arguments_min, function.arguments_max)
        return _call(name, function.call, operands)


@cache
def _parser() -> Lark:
    return Lark(_GRAMMAR, start="disjunction", parser="lalr", lexer="basic", transformer=_Compiler())


class ExpressionParser:
    """Parses the expressions of one request, which share the limits on bytes and tokens."""

    def __init__(self) -> None:
        self._bytes = 0
        self._tokens = 0

    def parse(self, text: bytes) -> Expression:
        self._bytes += len(text)
        if self._bytes > EXPRESSION_BYTES_MAX:
            raise exceeded(f"{EXPRESSION_BYTES_MAX} bytes of expressions", "shorten them")
        parser: Any = _parser().parse_interactive(text.decode("latin-1"))
        token = None
        try:
            for token in parser.iter_parse():  # noqa: B007 - the last token locates an unexpected end
                self._tokens += 1
                if self._tokens > EXPRESSION_TOKENS_MAX:
                    raise exceeded(f"{EXPRESSION_TOKENS_MAX} tokens in expressions", "shorten them")
            expression: Expression = parser.feed_eof(token)
        except UnexpectedInput as error:
            offset = error.pos_in_stream
            near = printable(text[offset:][:20])
            raise errors.generic(f"Syntax error at offset {offset} near '{near}'") from None
        return expression
