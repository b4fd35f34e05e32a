"""Checks an item whose name was taken when it was sent again after a failure.

Either the first attempt has written it, or the target had something else of that name, which the import must report.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

from respkv.admin.transfer.definitions import libraries_in, read_indexes, read_libraries
from respkv.admin.transfer.equality import TTL_SLACK_MS, is_same_dump
from respkv.admin.transfer.files import Declaration, Item, Key, Position
from respkv.admin.transfer.pipeline import checked
from respkv.admin.transfer.target.connection import Target, TargetError
from respkv.text.printable import printable


def check_written(target: Target[Position], item: Item) -> None:
    """Raises ClientError unless the target has `item` as it is in the file."""
    if target.repeating(partial(_is_written, target, item)):
        return
    if isinstance(item, Key):
        what = f"key '{printable(item.name[:60])}'"
    elif isinstance(item, Declaration):
        what = f"search index or alias '{printable(item.command[1])}'"
    else:
        what = "function library of the same name"
    raise TargetError(
        f"the target has a different {what}; --replace overwrites it, and --keep-existing keeps it", "ERR"
    )


def _is_written(target: Target[Position], item: Item) -> bool:
    def ask(commands: Sequence[Sequence[Any]], database: int = 0) -> list[Any]:
        return [target.call(database, command, item.position) for command in commands]

    if isinstance(item, Key):
        payload, expire_ms = map(
            checked, ask([("DUMP", item.name), ("PEXPIRETIME", item.name)], item.position.database)
        )
        if payload is None or expire_ms == -2:
            return bool(item.expire_ms)
        has_same_expiry = abs(max(0, expire_ms) - item.expire_ms) <= TTL_SLACK_MS
        return has_same_expiry and is_same_dump(item.name, item.payload, payload)
    if isinstance(item, Declaration):
        return item.command in read_indexes(ask).declarations()
    return set(libraries_in(item.payload)) <= set(read_libraries(ask).values())
