"""Carries search index definitions and aliases through exports, imports and restores.

A *declaration* is the FT.CREATE command that recreates an index, or the FT.ALIASADD command that recreates an alias.
An RDB file holds each in an auxiliary field, as a MessagePack array. Redis and Valkey ignore these fields. They store
their own *foreign indexes* in private formats (`respkv.admin.transfer.foreign`).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from respkv.keyspace.db import Db
from respkv.keyspace.rdb import BadFormat
from respkv.search import catalog
from respkv.search.declaring import create_command
from respkv.text.printable import printable

Command = tuple[bytes, ...]

AUX_FIELD: Final = b"respkv-search"
CONVERTED_AUX_FIELD: Final = b"respkv-search-converted"
CREATE: Final = b"FT.CREATE"
ALIAS_ADD: Final = b"FT.ALIASADD"
FOREIGN_INDEXES: Final = (
    "search indexes in a format that respkv cannot read. FT._LIST at the source names them. After the import, create "
    "them with FT.CREATE and FT.ALIASADD, or if redis-om created an index, delete the key '<index>:hash' at the target"
)


class Converted(tuple[bytes, ...]):
    """The declaration of a foreign index or alias, which the target may not support."""

    __slots__ = ()


def describe_refused(name: bytes, reason: str, aliases: Sequence[bytes] = ()) -> str:
    """Names an index that the target cannot have. redis-om creates no index while its marker key exists."""
    shown = printable(name)
    with_aliases = f" (with the aliases {printable(b', '.join(aliases))})" if aliases else ""
    return (
        f"the search index '{shown}'{with_aliases}: {printable(reason)}. After the import, "
        f"create it with FT.CREATE, or if redis-om created it, delete the key '{shown}:hash' at the target"
    )


def declarations_of(db: Db) -> list[Command]:
    """The declarations of a shard's indexes, followed by those of its aliases."""
    indexes = [tuple(create_command(definition)) for definition in catalog.definitions(db)]
    return indexes + [(ALIAS_ADD, alias, name) for alias, name in catalog.aliases(db).items()]


def encode(command: Command) -> bytes:
    return msgspec.msgpack.encode(command)


def decode(value: bytes) -> Command:
    """Decodes an auxiliary field. Raises BadFormat unless it is a declaration, so a file can run no other command."""
    try:
        command = msgspec.msgpack.decode(value, type=tuple[bytes, ...])
    except msgspec.DecodeError:
        raise BadFormat from None
    if len(command) < 3 or command[0] not in (CREATE, ALIAS_ADD):
        raise BadFormat
    return command
