"""Turns the commands of a replication stream into commands that a client may send.

A master sends its replicas some commands and options that no server accepts from a client, and some that concern only
state which respkv does not have.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile
from typing import Final

import respkv.commands  # noqa: F401 - fills the table
from respkv.commands.core.missing_types import missing_type_of
from respkv.commands.core.table import resolve, spec_keys
from respkv.keyspace.rdb import with_known_version
from respkv.replies.errors import KnownError
from respkv.replies.reply import RespError

EXPIRY_COMMANDS: Final = (b"EXPIRE", b"PEXPIRE", b"EXPIREAT", b"PEXPIREAT", b"PERSIST")
MOVING_COMMANDS: Final = (b"RENAME", b"RENAMENX", b"MOVE", b"COPY")
_DROPPED: Final = frozenset(
    (
        *(b"PING", b"REPLCONF", b"PUBLISH", b"SPUBLISH"),
        *(b"MULTI", b"EXEC"),  # the callers delimit transactions themselves
        *(b"XCFGSET", b"XIDMPRECORD"),  # the deduplication state of idempotent stream producers (Redis 8.6)
        b"TRIMSLOTS",  # removes keys that another master has taken over (Redis 8.4)
    )
)
_SLOT_MOVES: Final = (b"SETSLOT", b"SYNCSLOTS")  # the keys that move have commands of their own
_SEARCH_NAMES: Final = {
    b"FT._CREATEIFNX": b"FT.CREATE",
    b"FT._ALTERIFNX": b"FT.ALTER",
    b"FT._ALIASADDIFNX": b"FT.ALIASADD",
    b"FT._ALIASDELIFX": b"FT.ALIASDEL",
    **dict.fromkeys((b"FT.DROP", b"FT._DROPIFX", b"FT._DROPINDEXIFX"), b"FT.DROPINDEX"),
}
"""The client commands for the other forms in which Redis replicates changes to search indexes."""
_STREAM_FLAGS: Final = frozenset((b"NOMKSTREAM", b"KEEPREF", b"DELREF", b"ACKED"))
_DROPPED_STREAM_OPTIONS: Final = {b"LIMIT": 2, b"IDMPAUTO": 2, b"IDMP": 3}
"""The dropped options of XADD and XTRIM, each with its length in words.

A master replicates a trim with its exact result, so a replica ignores LIMIT.
"""


def for_client(command: list[bytes]) -> list[bytes] | None:
    """Returns the client form of a replicated command, its name in upper case; None if it changes no data."""
    name = command[0].upper()
    if name in _DROPPED or (name == b"CLUSTER" and command[1].upper() in _SLOT_MOVES):
        return None
    if name in (b"XADD", b"XTRIM"):
        return [name, command[1], *_stream_arguments(command[2:])]
    if name == b"FUNCTION":
        return [name, *_repeatable_function(command[1].upper(), command[2:])]
    if name.startswith((b"FT.", b"_FT.")):
        name = _SEARCH_NAMES.get(name := name.removeprefix(b"_"), name)
        # A master replicates the deletion of each document by itself.
        return [name, command[1]] if name == b"FT.DROPINDEX" else [name, *command[1:]]
    if name in (b"RESTORE", b"RESTORE-ASKING"):
        return [b"RESTORE", *command[1:3], with_known_version(command[3]), *command[4:]]
    return [name, *command[1:]]


def _repeatable_function(subcommand: bytes, words: list[bytes]) -> list[bytes]:
    """Adds REPLACE to FUNCTION LOAD or RESTORE, because the same library arrives from every master of a cluster."""
    if subcommand == b"LOAD":
        return [subcommand, b"REPLACE", words[-1]]
    if subcommand == b"RESTORE":
        return [subcommand, with_known_version(words[0]), b"FLUSH" if words[-1].upper() == b"FLUSH" else b"REPLACE"]
    return [subcommand, *words]


def _stream_arguments(words: list[bytes]) -> list[bytes]:
    """The arguments after the key of XADD or XTRIM, without those in `_DROPPED_STREAM_OPTIONS`."""
    kept: list[bytes] = []
    at = 0
    while at < len(words):
        option = words[at].upper()
        if option in _DROPPED_STREAM_OPTIONS:
            at += _DROPPED_STREAM_OPTIONS[option]
            continue
        if option in (b"MAXLEN", b"MINID"):
            length = 3 if words[at + 1] in (b"=", b"~") else 2
        elif option in _STREAM_FLAGS:
            length = 1
        else:
            break  # the entry ID
        kept += words[at : at + length]
        at += length
    return kept + words[at:]


def keys_of(command: Sequence[bytes]) -> Sequence[bytes]:
    """The keys that the command names; none if respkv does not know the command."""
    try:
        return spec_keys(resolve(command), command)
    except RespError:
        return ()


def writes_unsupported_type(command: Sequence[bytes]) -> bool:
    """Whether the command is known to write only keys of an unsupported type, and to create at most its first."""
    if command[0] == b"BF.INSERT":  # valkey-bloom replicates the creation of a filter with its seed
        return b"SEED" in _insert_options(command)
    return bool(missing_type_of(command[0])) or command[0].startswith(b"FT.SUG") or command[0] == b"BF.LOAD"  # Valkey's


def _insert_options(command: Sequence[bytes]) -> list[bytes]:
    """The arguments of BF.INSERT between the key and ITEMS, in upper case."""
    return list(takewhile(lambda word: word != b"ITEMS", map(bytes.upper, command[2:])))


def is_replayable(command: Sequence[bytes]) -> bool:
    """Whether the command has the same effect on any server on which the keys that it names have the same values.

    False for SORT, which also reads the keys that match its patterns, and whose order depends on the server. Also false
    for XADD and XTRIM with MINID and either DELREF or ACKED: with those options, Redis 8.8 replicates `MINID ~` as
    `MINID =` with a wrong threshold. And false for BF.RESERVE, which may use the source's default expansion.
    """
    if command[0] in (b"XADD", b"XTRIM"):
        options = set(map(bytes.upper, command[2:8]))
        return b"MINID" not in options or options.isdisjoint((b"DELREF", b"ACKED"))
    return command[0] not in (b"SORT", b"BF.RESERVE")


def without_filter_creation(command: list[bytes]) -> list[bytes]:
    """Makes an addition to a Bloom filter fail if the filter is missing. Other commands are returned unchanged.

    A new filter depends on the source's module and its defaults, such as `bf-error-rate`, so it has to be copied.
    """
    if command[0] not in (b"BF.ADD", b"BF.MADD", b"BF.INSERT"):
        return command
    first = 3 + len(_insert_options(command)) if command[0] == b"BF.INSERT" else 2
    return [b"BF.INSERT", command[1], b"NOCREATE", b"ITEMS", *command[first:]]


def error_in(reply: object) -> Exception | None:
    """The error in the reply to a replayed write, unless the write had the same error at the source.

    An addition to a Bloom filter that cannot grow ends its array with an error. A full filter was full there too.
    """
    last = reply[-1] if isinstance(reply, list) and reply else reply
    return last if isinstance(last, Exception) and KnownError.of(last) is not KnownError.FILTER_FULL else None


def other_databases(command: Sequence[bytes]) -> list[int]:
    """The databases that the command names in its arguments."""
    if command[0] == b"MOVE":
        return [int(command[2])]
    if command[0] == b"SWAPDB":
        return [int(command[1]), int(command[2])]
    if command[0] == b"COPY":
        return [int(command[at + 1]) for at in range(3, len(command) - 1) if command[at].upper() == b"DB"][-1:]
    return []


def with_other_database(command: list[bytes], database: int) -> list[bytes]:
    """Returns a MOVE or COPY whose destination is `database`."""
    if command[0] == b"MOVE":
        return [*command[:2], b"%d" % database]
    return [*command, b"DB", b"%d" % database]  # the last DB option counts
