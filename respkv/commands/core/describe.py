"""Renders a command's metadata (`Spec`) in the reply formats of COMMAND INFO and COMMAND DOCS."""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache
from typing import Any

from respkv.commands.core.syntax import Argument, parse
from respkv.commands.core.table import CATEGORIES, FLAGS, KeySpec, Spec
from respkv.replies.reply import OrderedSet, Reply, Simple


def info(spec: Spec) -> list[Any]:
    """Returns the COMMAND INFO array of one command.

    It holds the name, arity, flags, first key, last key, key step, ACL categories, tips, key specs and subcommands.
    """
    return [
        spec.name.encode(),
        spec.arity,
        words(flag for flag in FLAGS if flag in spec.flags),
        spec.first,
        spec.last,
        spec.step,
        words("@" + category for category in CATEGORIES if category in spec.categories),
        OrderedSet(tip.encode() for tip in spec.tips),
        OrderedSet(_key_spec(key_spec) for key_spec in spec.key_specs),
        [info(child) for child in children(spec)] or set(),  # as in Redis 7.0: an array, but a set if empty
    ]


def docs(spec: Spec) -> dict[bytes, Reply]:
    """Returns the COMMAND DOCS map of one command. Empty fields are omitted."""
    texts = {b"summary": spec.summary, b"since": spec.since, b"group": spec.group, b"complexity": spec.complexity}
    found: dict[bytes, Reply] = _non_empty(texts)
    if spec.doc_flags:
        found[b"doc_flags"] = words(spec.doc_flags)
    found |= _non_empty({b"deprecated_since": spec.deprecated_since, b"replaced_by": spec.replaced_by})
    if spec.history:
        found[b"history"] = OrderedSet([since.encode(), text.encode()] for since, text in spec.history)
    if spec.syntax:
        found[b"arguments"] = arguments(spec.syntax)
    if spec.subcommands:
        found[b"subcommands"] = {child.name.encode(): docs(child) for child in children(spec)}
    return found


@cache  # bounded, because all syntax strings come from the command table
def arguments(syntax: str) -> list[Any]:
    """Converts a command's synopsis, such as `key [count:integer]`, to the `arguments` array of COMMAND DOCS."""
    return [_argument(argument) for argument in parse(syntax)]


def _argument(argument: Argument) -> Reply:
    found: dict[bytes, Reply] = _non_empty({b"name": argument.name, b"type": argument.type})
    if argument.key_spec is not None:
        found[b"key_spec_index"] = argument.key_spec
    found |= _non_empty({
        b"token": argument.token, b"since": argument.since, b"deprecated_since": argument.deprecated_since,
    })  # fmt: skip
    flags = {
        "optional": argument.is_optional,
        "multiple": argument.is_multiple,
        "multiple_token": argument.is_multiple_token,
    }
    if any(flags.values()):
        found[b"flags"] = words(flag for flag, is_set in flags.items() if is_set)
    if argument.arguments:
        found[b"arguments"] = [_argument(each) for each in argument.arguments]
    return found


def _non_empty(texts: dict[bytes, str]) -> dict[bytes, Reply]:
    return {name: text.encode() for name, text in texts.items() if text}


def children(spec: Spec) -> list[Spec]:
    """Returns the subcommands of `spec`, sorted by name.

    Each appears once, although the command table lists it in both upper and lower case.
    """
    return [child for name, child in sorted(spec.subcommands.items()) if name.islower()]


def words(flags: Iterable[str]) -> OrderedSet:
    """Returns `flags`, in the given order, as a RESP3 set or RESP2 array of simple strings."""
    return OrderedSet(Simple(flag.encode()) for flag in flags)


def _key_spec(spec: KeySpec) -> dict[bytes, Reply]:
    found: dict[bytes, Reply] = {b"notes": spec.notes.encode()} if spec.notes else {}
    found[b"flags"] = words(spec.access)
    if not spec.first:
        unknown: Reply = {b"type": b"unknown", b"spec": {}}
        return found | {b"begin_search": unknown, b"find_keys": unknown}
    if spec.keyword:
        begin: Reply = {b"keyword": spec.keyword.encode(), b"startfrom": spec.first}
        key_range: Reply = {b"lastkey": spec.last, b"keystep": 1, b"limit": 2 if spec.last and spec.first > 0 else 0}
        found[b"begin_search"] = {b"type": b"keyword", b"spec": begin}
        return found | {b"find_keys": {b"type": b"range", b"spec": key_range}}
    found[b"begin_search"] = {b"type": b"index", b"spec": {b"index": spec.first}}
    if spec.counted:
        counted: Reply = {b"keynumidx": 0, b"firstkey": 1, b"keystep": spec.step}
        found[b"find_keys"] = {b"type": b"keynum", b"spec": counted}
        return found
    key_range = {b"lastkey": spec.last, b"keystep": spec.step, b"limit": 0}
    found[b"find_keys"] = {b"type": b"range", b"spec": key_range}
    return found
