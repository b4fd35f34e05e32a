"""The format of a shard's Raft entries, which hold the records that the leader's execution of commands wrote.

An entry is a zero byte followed by the MessagePack array `[now_ms, origins, writes]`:

- `now_ms`: the timestamp that the leader gave the entry, in Unix milliseconds. Key expiry is judged by it.
- `origins`: the forwarded requests that the entry executes, as `[node, request, replies]`. A node thus learns the
  outcome of its request from its own log, even if the leader fails. `replies` is encoded by `respkv.peers.codec`, or
  is empty if they were left out. An error may replace a large reply whose data can be read again
  (`respkv.shard.pipeline.leading.logged_replies`). `request` is the number that `node` gave the request. If the entry
  completes a blocking command such as BLPOP, `request` is instead the negated number of the blocked client. Clients in
  XREAD are not listed. If the last origin has an empty `node`, it has the messages that the execution has published
  (`respkv.server.events.replay`). Versions up to 0.10.0 ignore it, as they do any origin of another node.
- `writes`: records in columns, as `[0, buckets, keys, sizes, records, fields]` (`storage.batch.Columns`). `records` is
  the concatenation of the records, and `sizes` has their lengths. `fields` has each record's expiry time, or a marker
  for a deletion or a flush. Plain SETs appear as the client's node encoded them, without `fields`.

Large records go into the log in chunks before the entry (`respkv.raft.chunking`), whose `records` is then empty.

Entries of version 0.1.0 hold commands instead; see `respkv.shard.protocol.legacy`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Annotated, Any, Final, NamedTuple

import msgspec

from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.keyspace.system import BUCKETS
from respkv.peers import codec
from respkv.raft import chunking
from respkv.replies import errors
from respkv.replies.reply_limit import ELEMENT_BYTES, size_of
from respkv.shard.protocol.runs import Puts
from respkv.storage.batch import Columns
from respkv.storage.record import DELETING_TYPES, HEADER_BYTES, MARKER, OVERHEAD_BYTES, TRAILER_BYTES, Record

FORMAT: Final = 2
"""The version of the entry format. All replicas of a shard must use the same one."""
_MARK: Final = b"\0\x93"  # the zero byte, and MessagePack's header for an array of three
MESSAGES_NODE: Final = ""
OMITTED_REPLY: Final = errors.timeout("the reply to this read was lost")
"""What an entry holds in place of an omitted reply. Other nodes recognize it by its text, so that never changes."""
_OMITTED: Final = codec.encode(OMITTED_REPLY)


class Written(msgspec.Struct, array_like=True, tag=0, gc=False):
    """Storage records as parallel lists, in the form in which an entry holds them. `slots` has their buckets."""

    slots: list[Annotated[int, msgspec.Meta(ge=0, lt=BUCKETS)]]
    keys: list[bytes]
    sizes: list[Annotated[int, msgspec.Meta(ge=OVERHEAD_BYTES)]]
    records: bytes
    fields: list[int] = []


class Origin(msgspec.Struct, array_like=True, gc=False):
    """A request that another node forwarded, with its encoded replies."""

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
    """Encodes an entry. The leading zero byte marks a regular entry for PySyncObj, the Raft library.

    `writes` holds `Written`, or `Puts`: SETs without options that the client's node has encoded as records.
    """
    return b"\0" + _encode((now_ms, origins, writes))


def is_entry(command: bytes) -> bool:
    """Whether `command`, the payload of a Raft entry, is in the current format rather than that of version 0.1.0."""
    return command.startswith(_MARK)


def decode_entry(command: bytes) -> Entry:
    """Decodes the output of `encode_entry`. Raises msgspec.DecodeError."""
    return _decode(memoryview(command)[1:])


def entry_at(log: list[tuple[bytes, int, int]], index: int) -> tuple[int, Columns] | None:
    """Returns the timestamp and records of entry `index` of a Raft log, or None if it is not in the current format.

    The chunks of a large entry are joined. Raises ValueError if they are missing.
    """
    command, records = log[index - log[0][1]][0], None
    if command[0] == chunking.LAST:
        head, chunks = chunking.collect(log, index)
        command, records = (b"\0" + head, b"".join(chunks)) if head else (b"".join(chunks), None)
    if not is_entry(command):
        return None
    entry = decode_entry(command)
    columns = columns_of(entry.writes)
    return entry.now_ms, columns if records is None else columns._replace(records=records)


def written(columns: Columns) -> Written:
    """Converts columns to their wire form."""
    return Written(columns.buckets, columns.keys, columns.sizes, columns.records, list(columns.fields))


def columns_of(writes: Sequence[Written | Puts]) -> Columns:
    """Concatenates the writes of an entry into the columns that the storage engine appends."""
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


class Row(NamedTuple):
    """One record of a log entry or an intent."""

    bucket: int
    key: bytes
    field: int
    encoded: memoryview

    @property
    def value(self) -> bytes:
        return bytes(self.encoded[HEADER_BYTES + len(self.key) : -TRAILER_BYTES])


def rows_of(columns: Columns) -> Iterator[Row]:
    records, start = memoryview(columns.records), 0
    fields = columns.fields or [0] * len(columns.keys)
    for bucket, key, size, field in zip(columns.buckets, columns.keys, columns.sizes, fields, strict=True):
        yield Row(bucket, key, field, records[start : start + size])
        start += size


def records_in_log(log: list[tuple[bytes, int, int]], applied: int, key: bytes) -> list[Record]:
    """Returns the base and the deltas that the stored `key` has at index `applied`, if a Raft log has all of them."""
    found: list[Record] = []
    for index in range(applied, log[0][1], -1):
        command = log[index - log[0][1]][0]
        if command[0] == 0 and not is_entry(command):  # an entry of version 0.1.0 does not name the keys that it writes
            break
        if command[0] != chunking.LAST and key not in command:
            continue
        try:
            entry = entry_at(log, index)
        except ValueError:
            break
        for row in reversed([] if entry is None else [row for row in rows_of(entry[1]) if row.key == key]):
            if row.field in DELETING_TYPES:
                return []
            found.append(Record(row.encoded[0], row.field, row.value))
            if row.field >= 0:
                return [] if found[-1].type == MARKER else found[::-1]
    return []


def encode_replies(replies: list[Any], bytes_max: int = DEFAULT_TUNABLES.entry_replies_bytes_max) -> bytes:
    """Encodes replies for `Origin.replies`. Returns empty bytes if there are no replies or they exceed `bytes_max`."""
    if not replies or size_of(replies) > (1 + ELEMENT_BYTES) * bytes_max:  # an element needs at least a byte
        return b""
    encoded = codec.encode(replies)
    return encoded if len(encoded) <= bytes_max else b""


def has_omitted_reply(encoded: bytes) -> bool:
    """Whether encoded replies contain `OMITTED_REPLY`, or a value with its bytes, which is harmless."""
    return _OMITTED in encoded


def decode_replies(encoded: bytes, count: int) -> list[Any] | None:
    """Decodes the replies to `count` commands. Returns None if they were too large. Raises msgspec.DecodeError."""
    if not count:
        return []
    return codec.decode(encoded) if encoded else None
