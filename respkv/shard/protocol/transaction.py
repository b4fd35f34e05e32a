"""The internal operations for MULTI/EXEC and WATCH. A transaction reaches the leader as a single operation.

| operation  | arguments                                         | reply                                       |
| ---------- | ------------------------------------------------- | ------------------------------------------- |
| `EXEC_OP`  | MessagePack `[watched, commands]` (`Transaction`) | the commands' replies, or a null array      |
| `WATCH_OP` | keys                                              | for each key, its fingerprint and a version |

All writes of a transaction are in one entry, so no read sees an intermediate state. As in Redis, a command's error is
an element of the reply, and nothing is rolled back.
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
    """A key's state at the time of WATCH: its `Db.fingerprint`, and the version that the leader issued."""

    key: bytes
    fingerprint: bytes
    version: int


class Transaction(msgspec.Struct, array_like=True, gc=False):
    """The commands to execute if no watched key has changed. Command names are upper case."""

    watched: list[Watched]
    commands: list[list[bytes]]


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Transaction).decode


def exec_args(watched: Sequence[Watched], commands: list[list[bytes]]) -> list[bytes]:
    """Builds the `EXEC_OP` operation for a transaction."""
    return [EXEC_OP, _encode(Transaction(list(watched), commands))]


def transaction_of(args: Sequence[bytes]) -> Transaction:
    """Decodes the transaction in an `EXEC_OP`. Raises msgspec.DecodeError."""
    return _decode(args[1])


def is_valid(args: list[bytes], is_allowed: Callable[[list[bytes]], bool]) -> bool:
    """Whether an `EXEC_OP` is well-formed, and holds only client commands that `is_allowed` accepts."""
    if len(args) != 2:
        return False
    try:
        transaction = transaction_of(args)
    except (msgspec.DecodeError, RecursionError):
        return False
    return all(args and is_allowed(args) and command_of(args)[1][0] in COMMANDS for args in transaction.commands)


def is_read(args: list[bytes], readable: Callable[[list[bytes]], bool]) -> bool:
    """Whether an `EXEC_OP` watches no keys, and holds only commands that `readable` accepts."""
    return is_valid(args, readable) and not transaction_of(args).watched
