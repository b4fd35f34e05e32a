"""Transactions as a shard's leader gets them: one operation, whose commands run one after the other.

| operation  | arguments                                         | reply                                    |
| ---------- | ------------------------------------------------- | ---------------------------------------- |
| `EXEC_OP`  | MessagePack `[watched, commands]` (`Transaction`) | the commands' replies, or a null array   |
| `WATCH_OP` | keys                                              | for each key its fingerprint and a stamp |

What the commands write is one entry, and nobody reads a state in between. As in Redis, errors of commands are elements
of the reply, and nothing is undone.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from respkv.commands.core.table import COMMANDS
from respkv.shard.protocol.runs import command_of

EXEC_OP: Final = b"\0exec"
WATCH_OP: Final = b"\0watch"


class Watched(msgspec.Struct, array_like=True, gc=False, frozen=True):
    """A key as it was when it was watched: `Db.fingerprint`, and the stamp that its leader gave for it."""

    key: bytes
    fingerprint: bytes
    stamp: int


class Transaction(msgspec.Struct, array_like=True, gc=False):
    """What is to be run if the watched keys are as they were. Names of commands are upper case."""

    watched: list[Watched]
    commands: list[list[bytes]]


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Transaction).decode


def exec_args(watched: Sequence[Watched], commands: list[list[bytes]]) -> list[bytes]:
    """The operation."""
    return [EXEC_OP, _encode(Transaction(list(watched), commands))]


def transaction_of(args: Sequence[bytes]) -> Transaction:
    """The transaction in an `EXEC_OP`. Raises msgspec.DecodeError."""
    return _decode(args[1])


def is_possible(args: list[bytes], possible: Callable[[list[bytes]], bool]) -> bool:
    """Whether this `EXEC_OP` can be run, given `possible` for commands."""
    if len(args) != 2:
        return False
    try:
        transaction = transaction_of(args)
    except (msgspec.DecodeError, RecursionError):
        return False
    return all(args and possible(args) and command_of(args)[1][0] in COMMANDS for args in transaction.commands)


def is_read(args: list[bytes], readable: Callable[[list[bytes]], bool]) -> bool:
    """Whether this `EXEC_OP` watches nothing and has only reads, given `readable` for commands."""
    return is_possible(args, readable) and not transaction_of(args).watched
