"""The operators and functions of expressions. Arithmetic follows IEEE 754, so it yields infinity or NaN, not errors."""

from __future__ import annotations

import math
import operator
import re
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

from respkv.keyspace import geohash
from respkv.replies import errors
from respkv.replies.reply import RespError
from respkv.search.aggregate.batches import Grouping, NotVectorized, is_numeric
from respkv.search.aggregate.dates import CALENDAR, TIMESTAMP_MAX, format_time, parse_time
from respkv.search.aggregate.limits import ROWS_MAX, STRING_BYTES_MAX, Budget, exceeded
from respkv.search.aggregate.values import Value, rank_of, size_bytes, to_number, to_text
from respkv.search.arrays import Array, chunks, np
from respkv.text.printable import printable

_FORMAT_ARGUMENTS_MAX: Final = 32
_CALLS_PER_CHECK: Final = 2000
_RESULT_BYTES_MAX: Final = 64  # a result may fill every row of a batch, and later steps process those at once
_POINT_BYTES_MAX: Final = 128
_POINT_SEPARATOR: Final = re.compile(rb"[ ,]")


def _number(value: Value) -> float:
    number = to_number(value)
    if number is None:
        raise errors.generic(f"Could not convert '{printable(to_text(value)[:64])}' to a number")
    return number


def _check_length(size_bytes: int) -> None:
    if size_bytes > STRING_BYTES_MAX:
        raise exceeded(f"{STRING_BYTES_MAX} bytes for a string in a function", "shorten it with substr()")


def _string(value: Value) -> bytes:
    if not isinstance(value, bytes):
        raise errors.generic("Invalid type for a function's argument: expected a string")
    return value


def _divide(left: float, right: float) -> float:
    return left / right if right else left * math.copysign(math.inf, right)


def _remainder(left: float, right: float) -> float:
    return math.fmod(left, right) if right and math.isfinite(left) else math.nan


def _power(base: float, exponent: float) -> float:
    try:
        return math.pow(base, exponent)
    except OverflowError:
        return -math.inf if base < 0 and exponent % 2 == 1 else math.inf
    except ValueError:
        return math.inf if base == 0 else math.nan


def _calculate(operation: Callable[[float, float], float], left: Value, right: Value) -> float:
    return operation(_number(left), _number(right))


def _equal(left: Value, right: Value) -> bool:
    if isinstance(left, float) or isinstance(right, float):
        return to_number(left) == to_number(right)
    return left == right


def _compare(holds: Callable[..., bool], left: Value, right: Value) -> float:
    """Compares as numbers if either side is one. Null is less than any other value."""
    if left is None or right is None:
        return float(holds(left is not None, right is not None))
    if isinstance(left, float) or isinstance(right, float):
        return float(holds(_number(left), _number(right)))
    return float(holds(rank_of(left), rank_of(right)))


OPERATORS: Final[dict[str, Callable[[Value, Value], Value]]] = {
    "+": partial(_calculate, operator.add),
    "-": partial(_calculate, operator.sub),
    "*": partial(_calculate, operator.mul),
    "/": partial(_calculate, _divide),
    "%": partial(_calculate, _remainder),
    "^": partial(_calculate, _power),
    "==": lambda left, right: float(_equal(left, right)),
    "!=": lambda left, right: float(not _equal(left, right)),
    "<": partial(_compare, operator.lt),
    "<=": partial(_compare, operator.le),
    ">": partial(_compare, operator.gt),
    ">=": partial(_compare, operator.ge),
}


def _mathematical(function: Callable[[float], float], value: Value) -> float:
    number = to_number(value)
    if number is None:
        return math.nan
    try:
        return float(function(number))
    except OverflowError:  # exp() of a large number, or rounding an infinity
        return math.copysign(math.inf, number)
    except ValueError:  # outside the domain, which for a logarithm includes zero
        return -math.inf if number == 0 else math.nan


def _change_case(change: Callable[[str], str], value: Value) -> Value:
    if not isinstance(value, bytes):
        return None
    _check_length(len(value))
    return change(value.decode(errors="surrogateescape")).encode(errors="surrogateescape")


def _substr(value: Value, offset: Value, count: Value) -> bytes:
    """A negative `offset` counts from the end. A negative `count` ends that far before it, where -1 omits nothing."""
    text = _string(value)
    start, length = (int(max(-len(text) - 1, min(len(text), _number(each)))) for each in (offset, count))
    rest = text[start:]
    return rest[: length if length >= 0 else max(0, len(rest) + length + 1)]


def _split(value: Value, separators: Value = b",", padding: Value = b" ") -> Value:
    """Splits at each byte of `separators`, strips the bytes of `padding`, and drops empty parts."""
    text, cuts, strip = _string(value), bytes(set(_string(separators))), bytes(set(_string(padding)))
    _check_length(len(text))
    parts = text.translate(bytes.maketrans(cuts, cuts[:1] * len(cuts))).split(cuts[:1], ROWS_MAX) if cuts else [text]
    if len(parts) > ROWS_MAX:
        raise exceeded(f"{ROWS_MAX} parts in split()", "shorten the string with substr()")
    return tuple(filter(None, (part.strip(strip) for part in parts)))


def _format(template: Value, *values: Value) -> bytes:
    text = _string(template)
    texts = [b"(null)" if value is None else to_text(value) for value in values]
    _check_length(len(text) + sum(map(len, texts)))
    specifiers = text.replace(b"%%", b"")
    if re.search(rb"%(?!s)", specifiers):
        raise errors.generic("Unknown format specifier in format(): only %s and %% are valid")
    if (count := specifiers.count(b"%s")) > len(texts):
        raise errors.generic("Not enough arguments for format()")
    return text % tuple(texts[:count])


def _calendar(name: str, value: Value) -> Value:
    timestamp = to_number(value)
    if timestamp is None or not 0 <= timestamp < TIMESTAMP_MAX:
        return None
    return float(CALENDAR[name](np.array(int(timestamp))))


def _timefmt(value: Value, template: Value = b"%FT%TZ") -> Value:
    text, timestamp = _string(template), to_number(value)
    return None if timestamp is None else format_time(timestamp, text)


def _geodistance(*values: Value) -> float:
    """The meters between two points, each a string `longitude,latitude` or two numbers. Other values give NaN."""
    degrees: list[Any] = []
    for value in values:
        if isinstance(value, bytes) and len(value) <= _POINT_BYTES_MAX and not len(degrees) % 2:
            degrees += map(to_number, _POINT_SEPARATOR.split(value, 1))
        else:
            degrees.append(to_number(value))
    if len(degrees) != 4 or None in degrees:
        return math.nan
    try:
        return round(geohash.distance((degrees[0], degrees[1]), (degrees[2], degrees[3])), 2)
    except ValueError:  # for an infinity, or a latitude beyond the poles
        return math.nan


class Function(NamedTuple):
    call: Callable[..., Value]
    arguments_min: int = 1
    arguments_max: int = 1


FUNCTIONS: Final = {
    "abs": Function(partial(_mathematical, abs)),
    "ceil": Function(partial(_mathematical, math.ceil)),
    "exp": Function(partial(_mathematical, math.exp)),
    "floor": Function(partial(_mathematical, math.floor)),
    "log": Function(partial(_mathematical, math.log)),
    "log2": Function(partial(_mathematical, math.log2)),
    "sqrt": Function(partial(_mathematical, math.sqrt)),
    "contains": Function(lambda text, part: float(_string(text).count(_string(part))), 2, 2),
    "format": Function(_format, 1, _FORMAT_ARGUMENTS_MAX),
    "lower": Function(partial(_change_case, str.lower)),
    "split": Function(_split, 1, 3),
    "startswith": Function(lambda text, prefix: float(_string(text).startswith(_string(prefix))), 2, 2),
    "strlen": Function(lambda text: float(len(_string(text)))),
    "substr": Function(_substr, 3, 3),
    "to_number": Function(_number),
    "to_str": Function(to_text),
    "upper": Function(partial(_change_case, str.upper)),
    "geodistance": Function(_geodistance, 2, 4),
    "parsetime": Function(lambda text, template: parse_time(_string(text), _string(template)), 2, 2),
    "timefmt": Function(_timefmt, 1, 2),
    **{name: Function(partial(_calendar, name)) for name in CALENDAR},
}

_ON_ARRAYS: Final[dict[str, Callable[..., Array]]] = {
    "+": np.add,
    "-": np.subtract,
    "*": np.multiply,
    "/": np.divide,
    "%": np.fmod,
    "==": np.equal,
    "!=": np.not_equal,
    "<": np.less,
    "<=": np.less_equal,
    ">": np.greater,
    ">=": np.greater_equal,
    "!": np.logical_not,
    "abs": np.abs,
    "ceil": lambda numbers: np.ceil(numbers) + 0.0,  # math.ceil and math.floor never return -0
    "floor": lambda numbers: np.floor(numbers) + 0.0,
    "sqrt": np.sqrt,
    "to_number": np.positive,
}
_ARITHMETIC: Final = frozenset("+-*/%^")
_ROUNDED_DIFFERENTLY: Final = frozenset({"^", "exp", "log", "log2"})  # by numpy, and from one CPU to another


def call_on_arrays(name: str, function: Callable[..., Value], operands: list[Array], budget: Budget) -> Array:
    """The vectorized form of the operator or function `name`. Raises NotVectorized."""
    budget.check()
    compares_strings = name in ("==", "!=") and not any(map(is_numeric, operands))
    if compares_strings or all(map(is_numeric, operands)):
        if name in _ROUNDED_DIFFERENTLY:
            parts = chunks(np.stack(operands, axis=1), budget.check, _CALLS_PER_CHECK)
            return np.concatenate([np.fromiter(map(function, *part.T.tolist()), float) for part in parts])
        if name in CALENDAR and ((operands[0] >= 0) & (operands[0] < TIMESTAMP_MAX)).all():  # otherwise some are null
            return np.asarray(CALENDAR[name](operands[0].astype(np.int64)), float)
        if name in _ON_ARRAYS:
            with np.errstate(all="ignore"):
                return _ON_ARRAYS[name](*operands).astype(float, copy=False)
    if name in _ARITHMETIC:  # its result depends on the sign of a zero, which a `Grouping` ignores
        raise NotVectorized
    return _call_for_distinct(function, operands, budget)


def _call_for_distinct(function: Callable[..., Value], operands: list[Array], budget: Budget) -> Array:
    """Calls `function` once for each distinct combination of arguments.

    Raises NotVectorized if a call fails or returns null, a list or a long string.
    """
    grouping = Grouping.of(operands, budget)
    results = []
    for part in chunks(grouping.firsts(), budget.check, _CALLS_PER_CHECK):
        for arguments in zip(*[operand[part].tolist() for operand in operands], strict=True):
            try:
                result = function(*arguments)
            except RespError:
                raise NotVectorized from None
            if size_bytes(result) > _RESULT_BYTES_MAX or not isinstance(result, float | bytes):
                raise NotVectorized
            results.append(result)
            budget.check()
    found: Array = np.array(results, object if isinstance(results[0], bytes) else float)[grouping.labels]
    return found
