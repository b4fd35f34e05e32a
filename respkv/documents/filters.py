"""The filter selector, `[?(...)]`, which selects the children of a node that satisfy a condition.

An *operand* is a constant or a path, and so has any number of values. A comparison holds if it holds for any pair of
values. The exception is `!=`, the negation of `==`, which therefore holds for a path without matches.
"""

from __future__ import annotations

import operator
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final, Protocol

from respkv.documents.codec import Json
from respkv.documents.patterns import contains_pattern
from respkv.documents.selectors import (
    CONTAINERS,
    Budget,
    JsonNode,
    PathEvaluation,
    Selector,
    children,
    static_steps,
    static_values,
)

_OPERATORS: Final = {"==": operator.eq, "<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}
_NUMBERS: Final = (int, float)
_CHARACTERS_PER_WORK: Final = 4096
_STEPS_PER_WORK: Final = 8


class Condition(Protocol):
    def holds(self, candidate: Json, evaluation: PathEvaluation) -> bool: ...


@dataclass(frozen=True, slots=True)
class Filter:
    condition: Condition

    def select(self, parents: Iterable[JsonNode], evaluation: PathEvaluation) -> Iterator[JsonNode]:
        holds = self.condition.holds
        return (child for parent in parents for child in children(parent) if holds(child[0], evaluation))


@dataclass(frozen=True, slots=True)
class Constant:
    value: Json

    def values(self, candidate: Json, evaluation: PathEvaluation) -> list[Json]:
        return [self.value]


class Reference:
    """A path from the root (`$`) or from the candidate (`@`)."""

    def __init__(self, is_from_root: bool, selectors: tuple[Selector, ...]) -> None:
        self.is_from_root = is_from_root
        self.selectors = selectors
        self._steps = static_steps(selectors) if len(selectors) <= _STEPS_PER_WORK else None

    def values(self, candidate: Json, evaluation: PathEvaluation) -> list[Json]:
        if self._steps is not None:
            return static_values(evaluation.root if self.is_from_root else candidate, self._steps)
        if not self.is_from_root:
            return [node[0] for node in evaluation.nodes(self.selectors, candidate)]
        if id(self) not in evaluation.from_root:
            evaluation.from_root[id(self)] = [node[0] for node in evaluation.nodes(self.selectors, evaluation.root)]
        return evaluation.from_root[id(self)]


Operand = Constant | Reference


@dataclass(frozen=True, slots=True)
class Exists:
    operand: Operand

    def holds(self, candidate: Json, evaluation: PathEvaluation) -> bool:
        evaluation.spend()
        return bool(self.operand.values(candidate, evaluation))


@dataclass(frozen=True, slots=True)
class Not:
    condition: Condition

    def holds(self, candidate: Json, evaluation: PathEvaluation) -> bool:
        evaluation.spend()
        return not self.condition.holds(candidate, evaluation)


@dataclass(frozen=True, slots=True)
class Junction:
    """`||` or `&&`"""

    is_disjunction: bool
    conditions: tuple[Condition, ...]

    def holds(self, candidate: Json, evaluation: PathEvaluation) -> bool:
        for each in self.conditions:
            if each.holds(candidate, evaluation) == self.is_disjunction:
                return self.is_disjunction
        return not self.is_disjunction


@dataclass(frozen=True, slots=True)
class Comparison:
    left: Operand
    symbol: str
    right: Operand

    def holds(self, candidate: Json, evaluation: PathEvaluation) -> bool:
        evaluation.spend()
        rights = self.right.values(candidate, evaluation)
        for left in self.left.values(candidate, evaluation) if rights else ():
            for right in rights:
                if self._holds_for(left, right, evaluation):
                    return True
        return False

    def _holds_for(self, left: Any, right: Any, evaluation: PathEvaluation) -> bool:
        if type(left) in CONTAINERS:
            evaluation.spend()
            return self.symbol == "==" and are_equal(left, right, evaluation)
        if not _are_comparable(left, right, evaluation):
            return False
        if self.symbol == "=~":
            return type(left) is str and contains_pattern(left, right, evaluation.spend)
        return "=" in self.symbol if left is None else bool(_OPERATORS[self.symbol](left, right))


def _are_comparable(left: Any, right: Any, budget: Budget) -> bool:
    """Whether both values have the same JSON type. Accounts for the work of comparing them."""
    budget.spend(1 + len(left) // _CHARACTERS_PER_WORK if type(left) is str else 1)
    return type(left) is type(right) or (type(left) in _NUMBERS and type(right) in _NUMBERS)


def are_equal(left: Any, right: Any, budget: Budget, *, is_strict: bool = False) -> bool:
    """Compares two values. Unlike in Python, `true` is not 1. If `is_strict`, neither is 1.0."""
    pending: list[Iterator[tuple[Any, Any]]] = [iter(((left, right),))]
    while pending:
        for one, other in pending[-1]:
            if not _are_comparable(one, other, budget) or (is_strict and type(one) is not type(other)):
                return False
            if type(one) not in CONTAINERS:
                if one != other:
                    return False
            elif len(one) != len(other):
                return False
            else:
                pending.append(_pairs(one, other))
                break
        else:
            pending.pop()
    return True


def _pairs(one: Any, other: Any) -> Iterator[tuple[Any, Any]]:
    """Pairs the children of two arrays or two objects of the same length. A missing member equals nothing."""
    if type(one) is list:
        return zip(one, other, strict=True)
    return ((child, other.get(name, ...)) for name, child in one.items())
