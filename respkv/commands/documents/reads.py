"""The JSON commands that return values or describe them."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from respkv.commands.core.context import Context
from respkv.commands.core.fanout import JSON_MGET
from respkv.commands.core.table import command, run_subcommand
from respkv.commands.documents.common import json_read, no_key, no_path, optional_path, read_values, wrong_value
from respkv.commands.documents.scalars import number_reply, string_bytes
from respkv.documents.codec import check_output, indented, printer, serialize, serialize_each
from respkv.documents.paths import Path, compile_path
from respkv.documents.selectors import Budget
from respkv.keyspace.collections.documents import DocumentValue
from respkv.keyspace.db import Db
from respkv.keyspace.suspension import Check, map_in_chunks
from respkv.keyspace.values import JSON
from respkv.replies import errors
from respkv.replies.reply import ByProtocol, Reply, Simple
from respkv.replies.reply_limit import Meter
from respkv.search.words import unsupported

_LAYOUT_OPTIONS: Final = (b"INDENT", b"NEWLINE", b"SPACE")
_TYPE_NAMES: Final = {
    dict: b"object", list: b"array", str: b"string", int: b"integer", float: b"number", bool: b"boolean",
    type(None): b"null",
}  # fmt: skip
_OBJECT, _ARRAY, _TRUE, _FALSE = map(Simple, (b"{", b"[", b"true", b"false"))
_VALUE_COMPLEXITY: Final = "O(N) for N values that the path visits or returns"


def _selected_text(document: DocumentValue, path: Path, is_legacy: bool, check: Check) -> bytes | None:
    """Prints the array of all matches or, if `is_legacy`, the first match. None if that does not exist."""
    if path.is_root:
        return document.text() if is_legacy else b"[%b]" % document.text()
    values = path.values(document.content(), check)
    if is_legacy:
        return printer(document.size_bytes, check)(values[0]) if values else None
    return b"[%b]" % b",".join(serialize_each(values, document.size_bytes, check))


def _get_arguments(words: list[bytes], check: Check) -> tuple[list[tuple[bytes, Path]], dict[bytes, bytes]]:
    """Returns the paths of JSON.GET with their text, and its layout options."""
    paths, layout = [], {}
    rest = iter(words)
    for word in rest:
        option = word.upper()
        if option in _LAYOUT_OPTIONS:
            if (value := next(rest, None)) is None:
                raise errors.arity("json.get")
            layout[option] = value
        elif option == b"FORMAT":
            raise unsupported(option)
        elif option != b"NOESCAPE":  # obsolete; Redis ignores it too
            paths.append((word, compile_path(word)))
            check()
    return paths or [(b".", compile_path(b"."))], layout


@json_read(
    "JSON.GET",
    arity=-2,
    summary="Read a JSON document or values in it",
    complexity=_VALUE_COMPLEXITY,
    syntax="key [INDENT indent] [NEWLINE newline] [SPACE space] [NOESCAPE] [path...]",
)
def json_get(db: Db, args: list[bytes], ctx: Context) -> Reply:
    if len(args) == 2 or (len(args) == 3 and args[2] in (b".", b"$")):  # the most frequent read
        document = db.collection(DocumentValue, args[1])
        if document is None:
            return None
        return b"[%b]" % document.text() if len(args) == 3 and args[2] == b"$" else document.text()
    check = db.suspender.check
    paths, layout = _get_arguments(args[2:], check)
    if (document := db.collection(DocumentValue, args[1])) is None:
        return None
    is_legacy = all(path.is_legacy for _, path in paths)
    is_object = len(paths) > 1
    parts, output_bytes = [], 0
    for name, path in dict(paths).items():
        if (text := _selected_text(document, path, is_legacy, check)) is None:
            raise no_path()
        parts.append(b"%b:%b" % (serialize(name.decode()), text) if is_object else text)
        output_bytes += len(text)
        check_output(output_bytes)
        check()
    text = b"{%b}" % b",".join(parts) if is_object else parts[0]
    indent, newline, space = (layout.get(option, b"") for option in _LAYOUT_OPTIONS)
    return indented(text, indent, newline, space, check) if layout else text


@json_read(
    "JSON.MGET",
    arity=-3,
    keys=(1, -2, 1),
    summary="Read the values at one path from several JSON documents",
    complexity=f"{_VALUE_COMPLEXITY}, per key",
    fan_out=JSON_MGET,
    syntax="key... path",
)
def json_mget(db: Db, args: list[bytes], ctx: Context) -> Reply:
    path, check = compile_path(args[-1]), db.suspender.check

    def read(key: bytes) -> bytes | None:
        check()
        document = db.collection(DocumentValue, key) if db.type_of(key) == JSON else None
        return None if document is None else _selected_text(document, path, path.is_legacy, check)

    return Meter(db.tunables).collect(map(read, args[1:-1]))


@json_read("JSON.TYPE", arity=-2, access="RO", summary="Report the types of JSON values", syntax="key [path]")
def json_type(db: Db, args: list[bytes], ctx: Context) -> Reply:
    path = optional_path(args)
    values = read_values(db, args[1], path)
    names = None if values is None else [_TYPE_NAMES[type(value)] for value in values]
    reply = (names[0] if names else None) if path.is_legacy else names
    return ByProtocol(reply, [reply])


def _describe_each(db: Db, values: list[Any], kind: type, describe: Callable[[Any], Reply]) -> Reply:
    """Describes the values of type `kind`; the others get null. A value that matches repeatedly is described once."""
    descriptions: dict[int, Reply] = {}
    for value in values:
        if type(value) is kind and id(value) not in descriptions:
            descriptions[id(value)] = describe(value)
            db.suspender.check()
    return [descriptions.get(id(value)) for value in values]


@json_read("JSON.STRLEN", arity=-2, access="RO", summary="Measure strings in a JSON document", syntax="key [path]")
def json_strlen(db: Db, args: list[bytes], ctx: Context) -> Reply:
    path = optional_path(args)
    values = read_values(db, args[1], path)
    if not path.is_legacy:
        if values is None:
            raise no_key()
        return _describe_each(db, values, str, string_bytes)
    if values is None:
        return None
    if not values or type(values[0]) is not str:
        raise wrong_value("string") if values else no_path()
    return string_bytes(values[0])


@json_read("JSON.ARRLEN", arity=-2, access="RO", summary="Count the elements of JSON arrays", syntax="key [path]")
def json_arrlen(db: Db, args: list[bytes], ctx: Context) -> Reply:
    path = optional_path(args)
    values = read_values(db, args[1], path)
    if not path.is_legacy:
        if values is None:
            raise no_key()
        return _describe_each(db, values, list, len)
    if values is None:
        return None
    if not values or type(values[0]) is not list:
        raise no_path("not an array" if values else "")
    return len(values[0])


@json_read("JSON.OBJLEN", arity=-2, access="RO", summary="Count the members of JSON objects", syntax="key [path]")
def json_objlen(db: Db, args: list[bytes], ctx: Context) -> Reply:
    path = optional_path(args)
    values = read_values(db, args[1], path)
    if not path.is_legacy:
        if values is None:
            raise no_path("not an object")
        return _describe_each(db, values, dict, len)
    if values and type(values[0]) is not dict:
        raise wrong_value("object")
    return len(values[0]) if values else None


def _names(check: Check, members: dict[str, Any]) -> list[bytes]:
    return map_in_chunks(str.encode, members, check)


@json_read(
    "JSON.OBJKEYS",
    arity=-2,
    summary="List the member names of JSON objects",
    complexity=_VALUE_COMPLEXITY,
    syntax="key [path]",
)
def json_objkeys(db: Db, args: list[bytes], ctx: Context) -> Reply:
    path = optional_path(args)
    values = read_values(db, args[1], path)
    if not path.is_legacy:
        if values is None:
            raise no_key()
        return _describe_each(db, values, dict, partial(_names, db.suspender.check))
    if values and type(values[0]) is not dict:
        raise no_path("not an object")
    return _names(db.suspender.check, values[0]) if values else None


def _as_resp(value: Any, budget: Budget) -> Reply:
    budget.spend()
    if type(value) is dict:
        reply: list[Reply] = [_OBJECT]
        for name, child in value.items():
            reply += (name.encode(), _as_resp(child, budget))
        return reply
    if type(value) is list:
        return [_ARRAY, *[_as_resp(child, budget) for child in value]]
    if type(value) is bool:
        return _TRUE if value else _FALSE
    return value.encode() if type(value) is str else number_reply(value)


def _matches_and_texts(db: Db, key: bytes, path: Path) -> tuple[list[Any], list[bytes]] | None:
    """The matches that a reply covers, within the limit on their size. None if the key does not exist."""
    if (document := db.collection(DocumentValue, key)) is None:
        return None
    values = path.values(document.content(), db.suspender.check)
    if path.is_legacy and not values:
        raise no_path()
    values = values[:1] if path.is_legacy else values
    return values, serialize_each(values, document.size_bytes, db.suspender.check)


@json_read(
    "JSON.RESP", arity=-2, summary="Read JSON values as RESP types", complexity=_VALUE_COMPLEXITY, syntax="key [path]"
)
def json_resp(db: Db, args: list[bytes], ctx: Context) -> Reply:
    path, budget = optional_path(args), Budget(db.suspender.check)
    if (found := _matches_and_texts(db, args[1], path)) is None:
        return None
    replies = [_as_resp(value, budget) for value in found[0]]
    return replies[0] if path.is_legacy else replies


command(
    "JSON.DEBUG",
    arity=-2,
    flags="module",
    group="json",
    group_category=False,
    since="1.0.0",
    complexity="Varies by subcommand",
    summary="Inspect how JSON values are stored",
)(run_subcommand)


@json_read(
    "JSON.DEBUG|MEMORY",
    arity=-3,
    keys=(2, 2, 1),
    access="RO",
    summary="Report the stored bytes of JSON values",
    complexity=_VALUE_COMPLEXITY,
    syntax="key [path]",
)
def json_debug_memory(db: Db, args: list[bytes], ctx: Context) -> Reply:
    path = optional_path(args, 3)
    found = _matches_and_texts(db, args[2], path)
    sizes = [] if found is None else list(map(len, found[1]))
    return sum(sizes) if path.is_legacy else sizes


@command(
    "JSON.DEBUG|HELP", arity=2, flags="readonly module", group="json", since="1.0.0", summary="List the subcommands"
)
def json_debug_help(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return [b"MEMORY <key> [path] - reports the stored bytes of each value", b"HELP - lists the subcommands"]
