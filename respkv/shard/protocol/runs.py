"""The format of a batch of client commands: a list of runs.

A node builds its batches in this format, and forwards them in it to the shard's leader.

| run        | on the wire                        | content                                             |
| ---------- | ---------------------------------- | --------------------------------------------------- |
| `Puts`     | `[0, slots, keys, sizes, records]` | plain SETs in columns, encoded as in the data files |
| `Ops`      | `[1, [[name, arg...], ...]]`       | other commands                                      |
| `LargePut` | `[2, slot, key, value_bytes]`      | a plain SET whose large value travels in the body   |

A plain SET is encoded as a record on arrival and needs no execution. The columns list each SET's hash slot, key and
record size; `records` is the concatenation of the records. The batch body is sent next to the runs
(`respkv.shard.protocol.large_values`).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Annotated, ClassVar, Final

import msgspec

from respkv.keyspace.system import BUCKETS, DATABASES_MAX
from respkv.replies.reply import RespError
from respkv.storage.record import OVERHEAD_BYTES

BY_OP: Final = b"\0by"
"""`BY_OP, who, command...` wraps a command with information about its client.

`who` is one byte with the database number and the flags `CLUSTERED` and `TENTATIVE`, followed by the tag that
identifies the client for CLIENT TRACKING's NOLOOP, if any.
"""
CLUSTERED: Final = 0x80
"""A flag of `BY_OP`: the command's scripts obey the rules of Redis Cluster."""
TENTATIVE: Final = 0x40
"""A flag of `BY_OP`: if one of the command's scripts needs another shard, the command is rolled back.

The client's node then resubmits it as a cross-shard transaction.
"""


def sent_by(database: int, mark: bytes, args: list[bytes], flags: int = 0) -> list[bytes]:
    """Wraps a client's command in `BY_OP`, which carries its database and client options, if any is not the default.

    `mark` is the tag that identifies the client for CLIENT TRACKING's NOLOOP, or empty. `flags` is `CLUSTERED`,
    `TENTATIVE` or 0.
    """
    number = database | flags
    return [BY_OP, bytes((number,)) + mark, *args] if number or mark else args


def database_of(who: bytes) -> int:
    return who[0] & ~(CLUSTERED | TENTATIVE)


def command_of(args: list[bytes]) -> tuple[int, list[bytes]]:
    """Removes a `BY_OP` wrapper. Returns the database number and the command (empty if the wrapper is invalid)."""
    if args[0] != BY_OP:
        return 0, args
    if len(args) < 3 or not args[1] or database_of(args[1]) >= DATABASES_MAX:
        return 0, []
    return database_of(args[1]), args[2:]


def wrap_like(sent: list[bytes], args: list[bytes]) -> list[bytes]:
    """Wraps `args` in the same `BY_OP` wrapper as the command `sent`, if that has one."""
    return [*sent[:2], *args] if sent[0] == BY_OP else args


AS_OP: Final = b"\0as"
"""`AS_OP, user, command...` wraps a script or FT command, or a transaction with one, of a restricted ACL user."""


def without_user(args: list[bytes]) -> list[bytes]:
    """Removes an `AS_OP` wrapper, and keeps the `BY_OP` around it."""
    words = command_of(args)[1]
    return wrap_like(args, words[2:]) if words[0] == AS_OP else args


QUERY_OP: Final = b"\0query"
"""`QUERY_OP, ticket, command...` wraps a read of a search index (`respkv.shard.state.slow_queries`), or its `AS_OP`."""
QUERY_RUNNING: Final = RespError("TRYAGAIN the query is still running")
"""The reply to `QUERY_OP` that asks for a poll. No client sees it. Released nodes compare its bytes."""


def query_args(ticket: bytes, sent: list[bytes]) -> list[bytes]:
    """Wraps a read of a search index in `QUERY_OP`, inside the wrapping that `sent` has from `sent_by`."""
    return wrap_like(sent, [QUERY_OP, ticket, *command_of(sent)[1]])


class Puts(msgspec.Struct, array_like=True, tag=0, gc=False):
    """Plain SETs (without options) in columns. `sizes[i]` is the length of the i-th record in `records`."""

    slots: list[Annotated[int, msgspec.Meta(ge=0, lt=BUCKETS)]]  # checked while decoding, which is cheapest
    keys: list[bytes]
    sizes: list[Annotated[int, msgspec.Meta(ge=OVERHEAD_BYTES)]]
    records: bytes
    fields: ClassVar[Sequence[int]] = ()


class Ops(msgspec.Struct, array_like=True, tag=1, gc=False):
    """A sequence of commands, which may include reads."""

    commands: list[list[bytes]]


class LargePut(msgspec.Struct, array_like=True, tag=2, gc=False):
    """A plain SET whose large value travels in the batch's body."""

    slot: int
    key: bytes
    value_bytes: int


Run = Puts | Ops | LargePut

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[Run]).decode


def encode_runs(runs: Sequence[Run]) -> bytes:
    """Encodes runs for forwarding to the leader."""
    return _encode(runs)


def decode_runs(data: bytes) -> list[Run]:
    """Decodes the output of `encode_runs`. Raises msgspec.DecodeError."""
    return _decode(data)


def count_ops(runs: Iterable[Run]) -> int:
    """Counts the commands in the `Ops` runs, that is, all commands except plain SETs."""
    return sum(len(run.commands) for run in runs if isinstance(run, Ops))


def count_commands(runs: Iterable[Run]) -> int:
    """Counts all client commands, including plain SETs."""
    count = 0
    for run in runs:
        count += len(run.keys) if isinstance(run, Puts) else len(run.commands) if isinstance(run, Ops) else 1
    return count
