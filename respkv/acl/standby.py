"""Which commands a standby refuses with READONLY. `respkv.admin.standby` defines the terms of a standby.

A standby's *read-only scope* is the field of its position that says what only the archive follower may write.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from respkv.acl.databases import databases_of
from respkv.commands.access import keys_and_access
from respkv.commands.core.glob import key_matcher
from respkv.commands.core.table import Spec

POSITION_KEY: Final = b"respkv:standby"
PROMOTED: Final = b"promoted"
"""The value that an operator stores in place of the position, to allow writes and keep archive followers away."""

_REPLACING_POSITION: Final = frozenset(("set", "del", "unlink"))


class ReadOnlyScope(msgspec.Struct, frozen=True):
    """What clients may not write. A `database` or `pattern` of None selects all.

    Attributes:
        history: the standby's history id, so that a copy of the position has no effect on another cluster.
    """

    history: str
    database: int | None
    pattern: bytes | None
    with_functions: bool
    with_indexes: bool

    def forbids(self, spec: Spec, args: Sequence[bytes], database: int) -> bool:
        """Whether a command in `database` may change what is read-only. A script's calls are checked one by one."""
        if spec.name == "debug":
            return args[1].upper() == b"POPULATE" and self._covers_database(database)
        if "write" not in spec.flags:
            return False
        if spec.group == "scripting":
            return self.with_functions
        if spec.group == "search":
            return self.with_indexes or (not self.database and _deletes_documents(spec, args))
        databases = [number for number, _ in databases_of(spec, args, database)]
        if not spec.key_specs:  # a flush or swap of database 0 would also remove the position
            return any(number == 0 or self._covers_database(number) for number in databases)
        keys = _written_keys(spec, args)
        if spec.name in _REPLACING_POSITION and (database, keys) == (0, [POSITION_KEY]):
            return False
        if spec.name == "copy":
            databases = databases[-1:]
        if 0 in databases and POSITION_KEY in keys:
            return True
        return any(map(self._covers_database, databases)) and any(map(key_matcher(self.pattern or b"*"), keys))

    def _covers_database(self, database: int) -> bool:
        return self.database in (None, database)


class _Position(msgspec.Struct):
    read_only: ReadOnlyScope | None = None


def read_only_scope_in(position: bytes | None) -> ReadOnlyScope | None:
    """Returns the read-only scope in a value of `POSITION_KEY`, which may be anything."""
    try:
        return msgspec.json.decode(position or b"", type=_Position).read_only
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None


def _written_keys(spec: Spec, args: Sequence[bytes]) -> list[bytes]:
    """If no key spec admits to a write, as with XREADGROUP, all keys count as written."""
    keys = keys_and_access(spec, args)
    return [args[at] for at, access in keys if "RO" not in access] or [args[at] for at, _ in keys]


def _deletes_documents(spec: Spec, args: Sequence[bytes]) -> bool:
    options = [word.upper() for word in args[2:]]
    return b"KEEPDOCS" not in options if spec.name == "ft.drop" else spec.name == "ft.dropindex" and b"DD" in options
