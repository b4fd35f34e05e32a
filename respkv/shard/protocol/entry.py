"""A Raft entry of a shard: the records that its leader's run of commands has written.

One byte 0 and a MessagePack array `[now_ms, origins, writes]`:

- `now_ms`: the shard's time as its leader has stamped it, Unix time in milliseconds.
- `origins`: the requests of other nodes that it carries out, `[node, request, replies]`. So a node learns from its own
  log what became of its request, even if the leader is gone. `replies` are encoded by `respkv.cluster.codec`, and empty
  if they would take more than `REPLIES_BYTES_MAX`.
- `writes`: records in columns, `[0, buckets, keys, sizes, records, fields]` (`storage.batch.Columns`). Plain SETs
  are there as the node that read them has encoded them, without fields.

Long records go into the log in pieces before the entry (`respkv.raft.chunking`); its `records` are empty then.

Entries of version 0.1.0 hold commands: see `respkv.shard.state.legacy`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, Final

import msgspec

from respkv.cluster import codec
from respkv.keyspace.system import BUCKETS
from respkv.reply_limit import ELEMENT_BYTES, size_of
from respkv.shard.protocol.runs import Puts
from respkv.storage.batch import Columns
from respkv.storage.record import OVERHEAD_BYTES

FORMAT: Final = 2
"""Nodes with different formats cannot be replicas of each other."""
REPLIES_BYTES_MAX: Final = 64 << 10
_MARK: Final = b"\0\x93"  # of an array of three


class Written(msgspec.Struct, array_like=True, tag=0, gc=False):
    """`Columns` in an entry."""

    slots: list[Annotated[int, msgspec.Meta(ge=0, lt=BUCKETS)]]
    keys: list[bytes]
    sizes: list[Annotated[int, msgspec.Meta(ge=OVERHEAD_BYTES)]]
    records: bytes
    fields: list[int] = []


class Origin(msgspec.Struct, array_like=True, gc=False):
    """A request of another node, and its replies."""

    node: str
    request: int
    replies: bytes


class Entry(msgspec.Struct, array_like=True, gc=False):
    now_ms: int
    origins: list[Origin]
    writes: list[Written]


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Entry).decode


def encode_entry(now_ms: int, origins: Sequence[Origin], writes: Sequence[Any]) -> bytes:
    """The command for the Raft log. Its first byte marks a regular entry for PySyncObj. `writes`: `Written`, or `Puts`,
    encoded or not."""
    return b"\0" + _encode((now_ms, origins, writes))


def is_entry(command: bytes) -> bool:
    """Whether `command` is an entry, and not of version 0.1.0."""
    return command.startswith(_MARK)


def decode_entry(command: bytes) -> Entry:
    """The inverse of `encode_entry`. Raises msgspec.DecodeError."""
    return _decode(memoryview(command)[1:])


def written(columns: Columns) -> Written:
    """The inverse of `columns_of`."""
    return Written(columns.buckets, columns.keys, columns.sizes, columns.records, list(columns.fields))


def columns_of(writes: Sequence[Written | Puts]) -> Columns:
    """All that an entry writes, for the Bitcask log."""
    if len(writes) == 1:
        only = writes[0]
        return Columns(only.slots, only.keys, only.sizes, only.records, only.fields)
    fields: list[int] = []
    if any(each.fields for each in writes):
        fields = [field for each in writes for field in (each.fields or [0] * len(each.keys))]
    return Columns(
        [slot for each in writes for slot in each.slots],
        [key for each in writes for key in each.keys],
        [size for each in writes for size in each.sizes],
        b"".join([each.records for each in writes]),
        fields,
    )


def encode_replies(replies: list[Any]) -> bytes:
    """For `Origin.replies`."""
    if not replies or size_of(replies) > (1 + ELEMENT_BYTES) * REPLIES_BYTES_MAX:  # an element takes a byte or more
        return b""
    encoded = codec.encode(replies)
    return encoded if len(encoded) <= REPLIES_BYTES_MAX else b""


def decode_replies(encoded: bytes, count: int) -> list[Any] | None:
    """The replies to a request with so many commands; None if they were too long. Raises msgspec.DecodeError."""
    if not count:
        return []
    return codec.decode(encoded) if encoded else None
