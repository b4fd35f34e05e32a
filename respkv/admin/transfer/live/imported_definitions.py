"""Replays changes to function libraries, search indexes and aliases, and spares the target's own.

A definition that the target already had exactly as the source has it remains the target's own.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, Final

import hiredis

from respkv.admin.transfer.declarations import ALIAS_ADD, CREATE
from respkv.admin.transfer.definitions import Indexes, by_name, libraries_in, read_indexes, read_libraries
from respkv.admin.transfer.files import Declaration, Library
from respkv.admin.transfer.live.protocol import BadReplication
from respkv.admin.transfer.source import RESOLVE_CONFLICT, CannotContinue
from respkv.admin.transfer.target.connection import Target
from respkv.admin.transfer.target.indexes import replay_index_change
from respkv.keyspace import rdb
from respkv.replies.errors import KnownError
from respkv.text.printable import printable

_DROP: Final = b"FT.DROPINDEX"
_ALIAS_DELETE: Final = b"FT.ALIASDEL"
_CREATING: Final = (CREATE, ALIAS_ADD, b"FT.ALIASUPDATE")


class ImportedDefinitions:
    """The names of the imported definitions. Every method may raise ClientError."""

    def __init__(self, *, replaces: bool) -> None:
        self._replaces = replaces
        self._libraries: set[bytes] = set()
        self._index_names: set[bytes] = set()  # indexes and aliases share their names

    def add(self, item: Library | Declaration) -> None:
        """Adds a definition of a snapshot."""
        if isinstance(item, Library):
            self._libraries.update(by_name(_libraries_in(item.payload)))
        else:
            self._index_names.add(item.command[1])

    def replay_function(self, target: Target[Any], command: Sequence[bytes]) -> None:
        """Executes a FUNCTION command, in the form of `for_client`."""
        match command[1:]:
            case [b"FLUSH", *_]:
                self._delete_libraries(target, sorted(self._libraries))
            case [b"DELETE", name]:
                self._delete_libraries(target, [name] if name in self._libraries else [])
            case [b"LOAD", _, code]:
                self._claim_libraries(target, [code])
                _execute(target, command)
            case [b"RESTORE", payload, policy]:
                self._claim_libraries(target, codes := _libraries_in(payload))
                if policy == b"FLUSH":
                    self._delete_libraries(target, sorted(self._libraries - by_name(codes).keys()))
                _execute(target, (b"FUNCTION", b"RESTORE", payload, b"REPLACE"))
            case _:
                raise BadReplication("a malformed command", b" ".join(command[:2]))

    def _claim_libraries(self, target: Target[Any], codes: list[bytes]) -> None:
        existing = target.repeating(partial(read_libraries, partial(target.call_all, 0, tag=None)))
        for name, code in by_name(codes).items():
            if self._replaces or name not in existing:
                self._libraries.add(name)
            elif name not in self._libraries and existing[name] != code:
                raise _conflict("function library", name)

    def _delete_libraries(self, target: Target[Any], names: list[bytes]) -> None:
        for name in names:
            _execute(target, (b"FUNCTION", b"DELETE", name))
            self._libraries.remove(name)

    def replay_search(self, target: Target[Any], command: Sequence[bytes]) -> str:
        """Works like `replay_index_change`."""
        verb, name, existing = command[0], b"".join(command[1:2]), self._read_indexes(target)
        if verb not in (*_CREATING, _ALIAS_DELETE):
            name = existing.aliases.get(name, name)
        if name not in self._index_names and (name in existing.commands or name in existing.aliases):
            if verb in (_DROP, _ALIAS_DELETE):
                return ""
            if not self._replaces:
                raise _conflict("search index or alias", name)
            if verb in _CREATING:
                replay_index_change(target, (_DROP if name in existing.commands else _ALIAS_DELETE, name))
        unsupported = replay_index_change(target, command)
        if verb in _CREATING and not unsupported:
            self._index_names.add(name)
        self._read_indexes(target)
        return unsupported

    def drop_indexes(self, target: Target[Any]) -> None:
        """Deletes the imported indexes and aliases, as a flush of database 0 does."""
        if self._index_names:
            existing = self._read_indexes(target)
            for name in sorted(self._index_names):
                replay_index_change(target, (_DROP if name in existing.commands else _ALIAS_DELETE, name))
            self._index_names.clear()

    def _read_indexes(self, target: Target[Any]) -> Indexes:
        """Returns the target's indexes, and forgets the imported names that it no longer has."""
        existing = target.repeating(partial(read_indexes, partial(target.call_all, 0, tag=None)))
        self._index_names &= {*existing.commands, *existing.aliases}
        return existing


def _execute(target: Target[Any], command: Sequence[bytes]) -> None:
    """Repeats a FUNCTION command until its outcome is known, so an earlier attempt may have deleted the library."""

    def is_done(reply: object) -> bool:
        return not isinstance(reply, hiredis.ReplyError) or KnownError.of(reply) is KnownError.NO_SUCH_LIBRARY

    target.repeating(lambda: target.call(0, command, None, is_done))


def _libraries_in(payload: bytes) -> list[bytes]:
    try:
        return libraries_in(payload)
    except (rdb.BadFormat, rdb.BadChecksum):
        raise BadReplication("malformed function libraries", payload) from None


def _conflict(kind: str, name: bytes) -> CannotContinue:
    problem = f"the source changed the {kind} '{printable(name)}', which the target has as its own"
    return CannotContinue(problem, remedy=RESOLVE_CONFLICT)
