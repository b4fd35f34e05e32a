"""The JSON commands that change and search arrays."""

from __future__ import annotations

from typing import Any

from respkv.commands.core.args import integer
from respkv.commands.core.context import Context
from respkv.commands.documents.common import (
    change_each,
    json_read,
    json_rewrite,
    json_write,
    no_path,
    parse_value,
    read_values,
    write_reply,
    wrong_value,
)
from respkv.commands.documents.plan import Plan
from respkv.documents.codec import Json
from respkv.documents.filters import are_equal
from respkv.documents.paths import Location, compile_path
from respkv.documents.selectors import Budget
from respkv.keyspace.db import Db
from respkv.keyspace.suspension import in_chunks, map_in_chunks
from respkv.replies import errors
from respkv.replies.reply import Reply
from respkv.search.words import unsupported

_NOT_ARRAY = "not an array"


def _clamped(index: int, length: int) -> int:
    """The existing index that is nearest to `index`, which counts from the end if negative. 0 in an empty array."""
    return max(0, index + length if index < 0 else min(index, length - 1))


def _insert(db: Db, args: list[bytes], index: int | None, texts: list[bytes]) -> Reply:
    path = compile_path(args[2])
    items = map_in_chunks(lambda text: parse_value(db, text), texts, db.suspender.check)

    def change(plan: Plan, location: Location, array: list[Json]) -> int:
        start = len(array) if index is None else index + len(array) if index < 0 else index
        if not 0 <= start <= len(array):
            raise errors.generic("index out of bounds")
        plan.splice(location, start, 0, items)
        return len(array) + len(items)

    return write_reply(path, change_each(db, args, path, (list,), change), _NOT_ARRAY)


@json_write("JSON.ARRAPPEND", arity=-4, summary="Append to arrays in a JSON document", syntax="key path value...")
def json_arrappend(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _insert(db, args, None, args[3:])


@json_write(
    "JSON.ARRINSERT",
    arity=-5,
    summary="Insert into arrays in a JSON document",
    syntax="key path index:integer value...",
)
def json_arrinsert(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _insert(db, args, integer(args[3]), args[4:])


@json_rewrite(
    "JSON.ARRPOP",
    arity=-2,
    access="RW access delete",
    summary="Remove and return an element of arrays in a JSON document",
    syntax="key [selection: path [index:integer]]",
)
def json_arrpop(db: Db, args: list[bytes], ctx: Context) -> Reply:
    if len(args) > 3 and args[2].upper() == b"FORMAT":
        raise unsupported("FORMAT")
    if len(args) > 4:
        raise errors.arity("json.arrpop")
    path, index = compile_path(args[2] if len(args) > 2 else b"."), integer(args[3]) if len(args) > 3 else -1

    def change(plan: Plan, location: Location, array: list[Json]) -> list[Any]:
        if not array:
            return [None]
        at = _clamped(index, len(array))
        plan.remove((*location, at), array[at])
        return [plan.to_text(array[at])]  # in a list, to tell an empty array from a match of another type

    results = change_each(db, args, path, (list,), change)
    popped: Any = write_reply(path, results, _NOT_ARRAY)
    reply: Reply = popped[0] if path.is_legacy else [each and each[0] for each in results]
    return reply


@json_rewrite(
    "JSON.ARRTRIM",
    arity=5,
    access="RW delete",
    summary="Keep only a range of arrays in a JSON document",
    syntax="key path start:integer stop:integer",
)
def json_arrtrim(db: Db, args: list[bytes], ctx: Context) -> Reply:
    path, start, stop = compile_path(args[2]), integer(args[3]), integer(args[4])

    def change(plan: Plan, location: Location, array: list[Json]) -> int:
        first, last = _clamped(start, len(array)), _clamped(stop, len(array))
        if not array or start >= len(array) or first > last:
            first, last = 0, -1
        plan.splice(location, last + 1, len(array) - last - 1, [])
        if first:
            plan.splice(location, 0, first, [])
        return last + 1 - first

    return write_reply(path, change_each(db, args, path, (list,), change), _NOT_ARRAY)


@json_read(
    "JSON.ARRINDEX",
    arity=-4,
    summary="Find a value in arrays of a JSON document",
    complexity="O(N) for N elements of the arrays",
    syntax="key path value [range: start:integer [stop:integer]]",
)
def json_arrindex(db: Db, args: list[bytes], ctx: Context) -> Reply:
    if len(args) > 6:
        raise errors.arity("json.arrindex")
    start, stop = [*map(integer, args[4:]), 0, 0][:2]
    path, wanted, budget = compile_path(args[2]), parse_value(db, args[3]), Budget(db.suspender.check)

    def find(array: list[Json]) -> int:
        indexes = range(len(array))[_clamped(start, len(array)) : stop or None]
        for chunk in in_chunks(indexes, db.suspender.check):
            # Python's comparison is much faster, but it equates more values and cannot be suspended in a container.
            for at in chunk if isinstance(wanted, dict | list) else [at for at in chunk if array[at] == wanted]:
                if are_equal(array[at], wanted, budget, is_strict=True):
                    return at
        return -1

    values = read_values(db, args[1], path)
    if values is None or (path.is_legacy and not values):
        raise no_path()
    if not path.is_legacy:
        return [find(value) if type(value) is list else None for value in values]
    if type(values[0]) is not list:
        raise wrong_value("array")
    return find(values[0])
