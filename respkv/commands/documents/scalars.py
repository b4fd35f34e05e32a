"""The JSON commands that change numbers, booleans and strings."""

from __future__ import annotations

import math
import operator
from collections.abc import Callable

from respkv.commands.core.args import INT_MAX
from respkv.commands.core.context import Context
from respkv.commands.documents.common import change_each, json_write, parse_value, write_reply, wrong_value
from respkv.commands.documents.plan import Plan
from respkv.documents.codec import INTEGERS, serialize
from respkv.documents.paths import Location, compile_path
from respkv.keyspace.db import Db
from respkv.replies import errors
from respkv.replies.reply import ByProtocol, Reply, RespError


def number_reply(number: float | None) -> float | None:
    """RESP has no unsigned integers, so the largest ones become doubles."""
    return float(number) if number is not None and number > INT_MAX else number


def _calculate(db: Db, args: list[bytes], operation: Callable[[float, float], float]) -> Reply:
    path, operand = compile_path(args[2]), parse_value(db, args[3])
    if isinstance(operand, bool) or not isinstance(operand, int | float):
        raise errors.generic("bad input number")

    def change(plan: Plan, location: Location, number: float) -> float:
        result = operation(number, operand)
        if isinstance(result, int) and result not in INTEGERS:
            raise errors.generic("numeric overflow")
        if not math.isfinite(result):
            raise errors.generic("result is not a number")
        plan.put(location, result, number)
        return result

    results = change_each(db, args, path, (int, float), change)
    resp2: Reply
    try:
        resp2 = serialize(write_reply(path, results, "does not contains a number"))  # type: ignore[arg-type]
    except RespError as error:  # RESP3 treats a legacy path like a JSONPath
        resp2 = error.with_traceback(None)
    return ByProtocol(resp2, list(map(number_reply, results)))


@json_write("JSON.NUMINCRBY", arity=4, summary="Add to numbers in a JSON document", syntax="key path value:double")
def json_numincrby(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _calculate(db, args, operator.add)


@json_write("JSON.NUMMULTBY", arity=4, summary="Multiply numbers in a JSON document", syntax="key path value:double")
def json_nummultby(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _calculate(db, args, operator.mul)


def _power(base: float, exponent: float) -> float:
    """Returns NaN if the result is not a finite real number."""
    try:
        estimate = math.pow(base, exponent)  # first, because a huge power of an integer would take too long
    except (OverflowError, ValueError):
        return math.nan
    return pow(base, exponent) if isinstance(base, int) and isinstance(exponent, int) else estimate


@json_write(
    "JSON.NUMPOWBY", arity=4, summary="Raise numbers in a JSON document to a power", syntax="key path value:double"
)
def json_numpowby(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _calculate(db, args, _power)


@json_write("JSON.TOGGLE", arity=3, since="2.0.0", summary="Negate booleans in a JSON document", syntax="key path")
def json_toggle(db: Db, args: list[bytes], ctx: Context) -> Reply:
    path = compile_path(args[2])

    def change(plan: Plan, location: Location, value: bool) -> Reply:
        plan.put(location, not value, value)
        return serialize(not value) if path.is_legacy else int(not value)

    return write_reply(path, change_each(db, args, path, (bool,), change), "not a bool")


@json_write("JSON.STRAPPEND", arity=-3, summary="Append to strings in a JSON document", syntax="key [path] value")
def json_strappend(db: Db, args: list[bytes], ctx: Context) -> Reply:
    if len(args) > 4:
        raise errors.arity("json.strappend")
    path, suffix = compile_path(args[2] if len(args) == 4 else b"."), parse_value(db, args[-1])

    def change(plan: Plan, location: Location, value: str) -> int:
        if not isinstance(suffix, str):
            raise wrong_value("string")
        plan.append(location, suffix)
        return string_bytes(value) + string_bytes(suffix)

    return write_reply(path, change_each(db, args, path, (str,), change), "not a string")


def string_bytes(text: str) -> int:
    """Redis measures a JSON string in bytes of UTF-8."""
    return len(text) if text.isascii() else len(text.encode())
