"""Applies attributes such as `=>{$weight: 2}`, and the options of KNN, to a node of the syntax tree."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from respkv.replies import errors
from respkv.replies.reply import RespError
from respkv.search.query import tree
from respkv.search.query.grammar import parse_number
from respkv.search.words import unsupported
from respkv.text.printable import printable

Attribute = tuple[str, str]
"""A name without its `$`, and a value with its parameter substituted."""

AMOUNT_MAX: Final = 1e6
"""The limit on `$weight` and `$epsilon`."""
_COUNT_MAX: Final = (1 << 31) - 1
_BOOLEANS: Final = {"true": True, "1": True, "false": False, "0": False}


def with_attributes(node: tree.Query, attributes: list[Attribute]) -> tree.Query:
    """Returns `node` inside a `Proximity` and a `Weighted`, as far as it needs them. Raises RespError."""
    weight, slop, in_order = None, None, False
    if isinstance(node, tree.Weighted):
        weight, node = node.weight, node.child
    if isinstance(node, tree.Proximity):
        slop, in_order, node = node.slop, node.in_order, node.child
    others = []
    for name, value in attributes:
        match name.upper():
            case "PHONETIC":
                raise unsupported("the query attribute $phonetic")
            case "WEIGHT" if (number := _amount(value)) is not None:
                weight = number
            case "SLOP" if (count := _integer(value, -1)) is not None:
                slop = None if count < 0 else count
            case "INORDER" if value.lower() in _BOOLEANS:
                in_order = _BOOLEANS[value.lower()]
            case known if known in ("WEIGHT", "SLOP", "INORDER") or not value:
                raise errors.generic(f"Invalid value ({printable(value[:40])}) for `{printable(name[:40])}`")
            case _:
                others.append((name, value))
    if isinstance(node, tree.Nearest | tree.VectorRange):
        node = _with_options(_with_alias(node, others), [each for each in others if not _is_alias(each[0])])
    elif others:
        raise errors.generic(f"Invalid attribute {printable(others[0][0][:40])}")
    if isinstance(node, tree.Nearest):
        return node  # as in Redis, the other attributes have no effect on it
    if slop is not None or in_order:
        node = tree.Proximity(node, slop, in_order)
    return node if weight is None else tree.Weighted(node, weight)


def _is_alias(name: str) -> bool:
    return name.upper() in ("AS", "YIELD_DISTANCE_AS")


def _with_alias(node: tree.Nearest | tree.VectorRange, attributes: list[Attribute]) -> tree.Nearest | tree.VectorRange:
    aliases = [value for name, value in attributes if _is_alias(name)]
    if len(aliases) > 1:
        both = " and ".join(printable(alias[:40]) for alias in aliases[:2])
        raise errors.generic(f"Distance field was specified twice for vector query: {both}")
    return replace(node, alias=aliases[0].encode("utf-8", "surrogateescape")) if aliases else node


def _with_options(node: tree.Nearest | tree.VectorRange, options: list[Attribute]) -> tree.Query:
    node = replace(node, spelling=replace(node.spelling, options=(*node.spelling.options, *options)))
    given: dict[str, str] = {}
    for name, value in node.spelling.options:
        if name.upper() in given:
            raise _bad_option("Parameter was specified twice")
        _check_option(node, name.upper(), value)
        given[name.upper()] = value
    if isinstance(node, tree.VectorRange):
        return replace(node, epsilon=parse_number(given.get("EPSILON", "")))
    if given.get("HYBRID_POLICY", "").upper() != "ADHOC_BF":
        return replace(node, ef_runtime=_integer(given.get("EF_RUNTIME", ""), 1))
    for name, shown in (("BATCH_SIZE", "batch size"), ("EF_RUNTIME", "EF_RUNTIME")):
        if name in given:
            raise _bad_option(f"'{shown}' is irrelevant for 'ADHOC_BF' policy")
    return replace(node, ef_runtime=_COUNT_MAX)  # a scan is then cheaper than the graph, so the result is exact


def _check_option(node: tree.Nearest | tree.VectorRange, name: str, value: str) -> None:
    is_range = isinstance(node, tree.VectorRange)
    if name not in ("EF_RUNTIME", "EPSILON", "BATCH_SIZE", "HYBRID_POLICY") or (name == "EF_RUNTIME" and is_range):
        raise _bad_option("Invalid option")
    if name == "EPSILON" and not is_range:
        raise _bad_option("range query attributes were sent for a non-range query")
    is_hybrid = isinstance(node, tree.Nearest) and node.filter != tree.Everything()
    if name in ("BATCH_SIZE", "HYBRID_POLICY") and not is_hybrid:
        raise _bad_option("hybrid query attributes were sent for a non-hybrid query")
    if name == "HYBRID_POLICY":
        if value.upper() not in ("BATCHES", "ADHOC_BF"):
            raise _bad_option("invalid hybrid policy was given")
    elif (_amount(value) if name == "EPSILON" else _integer(value, 1)) is None:
        raise _bad_option("Invalid value was given")


def _amount(text: str) -> float | None:
    number = parse_number(text)
    return number if number is not None and 0 <= number <= AMOUNT_MAX else None


def _integer(text: str, minimum: int) -> int | None:
    number = parse_number(text)
    return int(min(number, _COUNT_MAX)) if number is not None and number >= minimum and number.is_integer() else None


def _bad_option(reason: str) -> RespError:
    return errors.generic(f"Error parsing vector similarity parameters: {reason}")
