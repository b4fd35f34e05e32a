"""Runs: what clients write to one shard, as it is gathered and as it travels to the leader's node.

| run       | on the wire                           |                                                           |
| --------- | ------------------------------------- | --------------------------------------------------------- |
| `Puts`    | `[0, slots, keys, sizes, records]`    | plain SETs in columns, encoded as the data files hold them |
| `Ops`     | `[1, [[name, arg...], ...]]`          | other commands                                            |
| `LongPut` | `[2, slot, key, value_bytes]`         | a plain SET whose value travels beside the runs           |
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Annotated, ClassVar, Final

import msgspec

from respkv.keyspace.system import BUCKETS, DATABASES_MAX
from respkv.storage.record import OVERHEAD_BYTES

BY_OP: Final = b"\0by"
"""`BY_OP, who, command...`: a command of a client that is not in database 0, or that uses CLIENT TRACKING with NOLOOP;
or a script of one of the cluster view. `who` is a byte with the database's number and `CLUSTERED`, and the client's
mark or nothing."""
CLUSTERED: Final = 0x80


def sent_by(database: int, mark: bytes, args: list[bytes], *, clustered: bool = False) -> list[bytes]:
    """A client's command as its shard gets it. `clustered`: a script is to keep the rules of Redis Cluster."""
    number = database | (CLUSTERED if clustered else 0)
    return [BY_OP, bytes((number,)) + mark, *args] if number or mark else args


def database_of(who: bytes) -> int:
    return who[0] & ~CLUSTERED


def command_of(args: list[bytes]) -> tuple[int, list[bytes]]:
    """The inverse: the number of the database, and the command; that is empty if there is none."""
    if args[0] != BY_OP:
        return 0, args
    if len(args) < 3 or not args[1] or database_of(args[1]) >= DATABASES_MAX:
        return 0, []
    return database_of(args[1]), args[2:]


def sent_alike(sent: list[bytes], args: list[bytes]) -> list[bytes]:
    """`args` as the client would have sent them that has `sent` this."""
    return [*sent[:2], *args] if sent[0] == BY_OP else args


AS_OP: Final = b"\0as"
"""`AS_OP, user, command...`: a script, or a transaction with some, of a user who may not do everything."""


class Puts(msgspec.Struct, array_like=True, tag=0, gc=False):
    """`SET key value` without options, in columns. `sizes[i]` is the length of the i-th record in `records`."""

    slots: list[Annotated[int, msgspec.Meta(ge=0, lt=BUCKETS)]]  # checked while decoding, which is cheapest
    keys: list[bytes]
    sizes: list[Annotated[int, msgspec.Meta(ge=OVERHEAD_BYTES)]]
    records: bytes
    fields: ClassVar[Sequence[int]] = ()


class Ops(msgspec.Struct, array_like=True, tag=1, gc=False):
    """Commands in order, reads among them."""

    commands: list[list[bytes]]


class LongPut(msgspec.Struct, array_like=True, tag=2, gc=False):
    """`SET key value` without options; the value is beside the runs."""

    slot: int
    key: bytes
    value_bytes: int


Run = Puts | Ops | LongPut

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[Run]).decode


def encode_runs(runs: Sequence[Run]) -> bytes:
    """For the leader's node."""
    return _encode(runs)


def decode_runs(data: bytes) -> list[Run]:
    """The inverse of `encode_runs`. Raises msgspec.DecodeError."""
    return _decode(data)


def count_ops(runs: Iterable[Run]) -> int:
    """How many commands have replies of their own."""
    return sum(len(run.commands) for run in runs if isinstance(run, Ops))


def count_commands(runs: Iterable[Run]) -> int:
    """How many commands clients have sent."""
    count = 0
    for run in runs:
        count += len(run.keys) if isinstance(run, Puts) else len(run.commands) if isinstance(run, Ops) else 1
    return count
