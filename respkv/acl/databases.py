"""Database permissions as in Valkey 9.1: the `db=` rule, and which databases a command needs."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cache
from typing import Final

from respkv.commands.core.args import database
from respkv.commands.core.table import Spec
from respkv.keyspace.system import DATABASES_MAX
from respkv.replies.reply import RespError

_NUMBER: Final = re.compile(rb"[+-]?[0-9]{1,20}")
NAMING_DATABASES: Final = frozenset(("select", "swapdb", "move", "copy"))
LIKE_BACKUP_BEGIN: Final = tuple(
    f"backup|{name}" for name in ("claim", "cut", "forget", "info", "log", "report", "verify")
)
"""Commands that need the same rights as BACKUP BEGIN, including permission for that command."""
READING_EVERY_KEY: Final = frozenset(("backup|begin", "backup|read", *LIKE_BACKUP_BEGIN))
"""Commands that back up all keys without naming any. They require all databases, and `~*` or `%R~*`."""
_USING_ALL: Final = frozenset(("flushall", *READING_EVERY_KEY))
_DATA_CATEGORIES: Final = frozenset(("keyspace", "read", "write"))
_OTHERS_USING_SELECTED: Final = frozenset(("cluster|countkeysinslot", "cluster|getkeysinslot", "debug"))


def parse_list(text: bytes) -> frozenset[int] | None:
    """Parses the comma-separated numbers of a `db=` rule. Returns None if the syntax is invalid."""
    numbers = text.split(b",")
    return frozenset(map(int, numbers)) if all(map(_NUMBER.fullmatch, numbers)) else None


def databases_of(spec: Spec, args: Sequence[bytes], selected: int) -> Iterator[tuple[int, int]]:
    """Yields (database number, argument index) for each database that a command accesses.

    `selected` is the client's current database. The index is 0 if no argument names the database.

    An invalid database number is skipped, because the command itself rejects it.
    """
    if spec.name in _USING_ALL:
        yield from ((number, 0) for number in range(DATABASES_MAX))
    elif _uses_selected(spec):
        yield selected, 0
    for position in _database_arguments(spec.name, args):
        with suppress(RespError):
            yield database(args[position]), position


@cache
def _uses_selected(spec: Spec) -> bool:
    if spec.name in ("select", "swapdb") or "pubsub" in spec.flags:
        return False
    is_about_data = bool(spec.key_specs) or not _DATA_CATEGORIES.isdisjoint(spec.categories)
    return is_about_data or spec.name in _OTHERS_USING_SELECTED


def _database_arguments(name: str, args: Sequence[bytes]) -> Sequence[int]:
    if name not in NAMING_DATABASES:
        return ()
    if name == "copy":
        return [position for position in range(4, len(args)) if args[position - 1].upper() == b"DB"]
    return {"select": (1,), "move": (2,), "swapdb": (1, 2)}[name]
