"""Streams in the RDB format.

| section         | contents                                                                                     |
| --------------- | -------------------------------------------------------------------------------------------- |
| nodes           | count; for each, its first id and a listpack of entries                                      |
| metadata        | length, last id; since 7.0 also first id, greatest deleted id, entries ever added            |
| groups          | count; for each, name, last id, entries read (since 7.0), pending entries, consumers         |
| pending entries | count; for each, id, delivery time (ms), delivery count                                      |
| consumers       | count; for each, name, seen time (ms), active time (ms, since 7.2), count, pending ids       |
| released        | since 8.8: count, ids that are pending in the group but have no consumer (XNACK)             |
| producers       | since 8.6, after all groups: the state of XADD's idempotent producers                        |

In the metadata and a group's header, an id is two integers in RDB's length encoding; elsewhere it is 16 bytes. Times
are 64 bits, little endian. An unknown number has all 64 bits set.

A listpack starts with a master entry: the number of entries, the number of deleted entries, the number of fields, the
field names, and 0. Each entry then has flags (1: deleted, 2: same fields as the master entry), the differences of its
milliseconds and its sequence number from the first id (64 bits each), either its values alone or a count followed by
names and values, and finally its number of listpack elements.

In memory, a stream's *content* is `[metadata, entries, consumer group state]`. The metadata is the last id, the
greatest deleted id, the number of entries ever added and the highest group number. An entry is (id, alternating fields
and values). The group state is a sorted list of (sort key, attributes) pairs, one per group, consumer and pending
entry. A `version` argument is the version of the stream encoding, from 1 to 5 (`CODES`).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any, Final

from respkv.keyspace.collections.rows import ID_MIN
from respkv.keyspace.collections.streams import CONSUMER, COUNT_MAX, GROUP, PENDING, Pending
from respkv.keyspace.rdb.packed import listpack, pack_listpack, reserve
from respkv.keyspace.rdb.strings import BadFormat, Reader, encode_length, encode_string

CODE: Final = 19
"""The RDB type code that we write (Redis 7.0), unless the stream needs `CODE_WITH_RELEASED` (Redis 8.8)."""
CODE_WITH_RELEASED: Final = 27
CODES: Final = {15: 1, 19: 2, 21: 3, 26: 4, CODE_WITH_RELEASED: 5}
"""The version of the stream encoding for each code that we read."""

_DELETED, _SAME_FIELDS = 1, 2
_NODE_ENTRIES: Final = 100
_NO_PRODUCERS: Final = encode_length(100) * 2 + bytes(3)  # duration and size limit, then three zero counts
_UNKNOWN: Final = (1 << 64) - 1
_Rows = Sequence[Sequence[Any]]


# --- writing ---


def encode_stream(content: Sequence[Any]) -> tuple[int, bytes]:
    """Returns the RDB type code and the encoding of a stream whose `content` is
    `[metadata, entries, consumer group state]`."""
    (last_id, deleted_id, added, _), entries, rows = content
    members: defaultdict[bytes, list[tuple[bytes, Any]]] = defaultdict(list)  # by kind of row and group number
    for key, row in rows:
        if key[:1] != GROUP:
            members[key[:5]].append((key[5:], row))
    has_released = any(key[:1] == PENDING and Pending(key[5:], *row).is_free for key, row in rows)
    nodes = [entries[start : start + _NODE_ENTRIES] for start in range(0, len(entries), _NODE_ENTRIES)]
    parts = [encode_length(len(nodes)), *(_node(node, padded=not has_released) for node in nodes)]
    first_id = entries[0][0] if entries else ID_MIN
    parts += [encode_length(len(entries)), _pair(last_id), _pair(first_id), _pair(deleted_id), encode_length(added)]
    groups = [(key[1:], row) for key, row in rows if key[:1] == GROUP]
    parts.append(encode_length(len(groups)))
    for name, (number, group_last_id, read) in groups:
        prefix = number.to_bytes(4, "big")
        pending = [Pending(entry_id, *row) for entry_id, row in members[PENDING + prefix]]
        parts += [encode_string(name), _pair(group_last_id), encode_length(_UNKNOWN if read is None else read)]
        parts += _encode_members(pending, members[CONSUMER + prefix], has_released=has_released)
    if has_released:
        return CODE_WITH_RELEASED, b"".join((*parts, _NO_PRODUCERS))
    return CODE, b"".join(parts)


def _encode_members(pending: list[Pending], consumers: _Rows, *, has_released: bool) -> list[bytes]:
    """Encodes the pending entries and the consumers of one group."""
    parts = [encode_length(len(pending))]
    owned: defaultdict[bytes | None, list[bytes]] = defaultdict(list)
    for each in pending:
        parts.append(each.id + _time(each.delivered_ms) + encode_length(each.deliveries))
        owned[each.owner].append(each.id)
    parts.append(encode_length(len(consumers)))
    for consumer, (seen_ms, active_ms) in consumers:
        parts += [encode_string(consumer), _time(seen_ms)]
        if has_released:
            parts.append(_time(active_ms or _UNKNOWN))
        parts += [encode_length(len(owned[consumer])), *owned[consumer]]
    if has_released:
        parts += [encode_length(len(owned[None])), *owned[None]]
    return parts


def _pair(entry_id: bytes) -> bytes:
    return b"".join(encode_length(int.from_bytes(half, "big")) for half in (entry_id[:8], entry_id[8:]))


def _time(ms: int) -> bytes:
    return ms.to_bytes(8, "little")


def _node(entries: _Rows, *, padded: bool = True) -> bytes:
    """Encodes `entries` as one node: its first id and its listpack. `padded` selects Redis 7.0's encoding of listpack
    back-lengths rather than that of Redis 8.8."""
    first_id, names = entries[0][0], entries[0][1][::2]
    ms, sequence = _halves(first_id)
    items = [len(entries), 0, len(names), *names, 0]
    for entry_id, fields in entries:
        entry_ms, entry_sequence = _halves(entry_id)
        is_same = fields[::2] == names
        body = fields[1::2] if is_same else [len(fields) // 2, *fields]
        head = _SAME_FIELDS * is_same, _signed(entry_ms - ms), _signed(entry_sequence - sequence)
        items += [*head, *body, len(head) + len(body)]
    packed = pack_listpack([b"%d" % item if isinstance(item, int) else item for item in items], padded=padded)
    return encode_string(first_id) + encode_string(packed)


def _signed(difference: int) -> int:
    """Wraps `difference` to a signed 64-bit integer."""
    return (difference + (1 << 63) & _UNKNOWN) - (1 << 63)


def _halves(entry_id: bytes) -> tuple[int, int]:
    return int.from_bytes(entry_id[:8], "big"), int.from_bytes(entry_id[8:], "big")


# --- reading ---


def decode_stream(source: Reader, version: int) -> list[Any]:
    """Decodes a stream to `[metadata, entries, consumer group state]`. Raises `BadFormat`."""
    nodes = [(source.string(), reserve(source, listpack)) for _ in range(source.length())]
    entries = [entry for first_id, elements in nodes for entry in _entries(source, first_id, iter(elements()))]
    count, last_id = source.length(), _id(source)
    deleted_id, added = ID_MIN, count
    if version > 1:
        source.length(), source.length()  # the first id
        deleted_id, added = _id(source), min(source.length(), COUNT_MAX)
    ids = [entry_id for entry_id, _ in entries]
    if count != len(entries) or any(map(bytes.__ge__, ids, islice(ids, 1, None))) or ids[-1:] > [last_id]:
        raise BadFormat
    groups = source.length()
    rows: list[tuple[bytes, list[Any]]] = []
    for number in range(1, groups + 1):
        rows += _group(source, number, version)
    if version == 1:
        for _, row in (each for each in rows if each[0][:1] == GROUP):
            row[2] = _read_up_to(row[1], ids, last_id)
    if version > 3:
        _skip_producers(source)
    rows.sort(key=lambda row: row[0])
    keys = [key for key, _ in rows]
    if len(set(keys)) != len(keys):
        raise BadFormat
    return [[last_id, deleted_id, added, groups], entries, rows]


def skip_stream(source: Reader, version: int) -> None:
    """Skips a stream without decoding its entries."""
    source.skip_strings(2 * source.length())
    for _ in range(3 if version == 1 else 8):  # the metadata
        source.length()
    for number in range(source.length()):
        _group(source, number, version)
    if version > 3:
        _skip_producers(source)


def _id(source: Reader) -> bytes:
    return source.length().to_bytes(8, "big") + source.length().to_bytes(8, "big")


def _read_time(source: Reader) -> int:
    """Reads a Unix time in milliseconds. Redis writes -1 for "never", which is stored as 0."""
    return max(0, int.from_bytes(source.take(8), "little", signed=True))


def _read_up_to(entry_id: bytes, ids: list[bytes], last_id: bytes) -> int | None:
    """Derives a group's `entries_read`, which stream encoding 1 (before Redis 7.0) does not store. It is known only if
    the group's last id, `entry_id`, is at most the first of the entry `ids` or equals the stream's `last_id`."""
    if not ids or entry_id == last_id:
        return len(ids)
    return int(entry_id == ids[0]) if entry_id <= ids[0] else None


def _group(source: Reader, number: int, version: int) -> list[tuple[bytes, list[Any]]]:
    """Decodes one consumer group to (sort key, attributes) pairs: for the group, each consumer and each pending entry.
    `number` identifies the group in the sort keys of its consumers and pending entries."""
    prefix = number.to_bytes(4, "big")
    name, last_id = source.string(), _id(source)
    read = source.length() if version > 1 else _UNKNOWN
    given = {}
    for _ in range(source.length()):
        entry_id = source.take(16)
        given[entry_id] = _read_time(source), min(source.length(), COUNT_MAX)
    rows = [(GROUP + name, [number, last_id, None if read > COUNT_MAX else read])]
    for _ in range(source.length()):
        consumer, seen_ms = source.string(), _read_time(source)
        active_ms = _read_time(source) if version > 2 else seen_ms
        rows.append((CONSUMER + prefix + consumer, [seen_ms, active_ms]))
        for _ in range(source.length()):
            entry_id = source.take(16)
            if entry_id not in given:
                raise BadFormat
            delivered_ms, deliveries = given.pop(entry_id)
            source.spend(len(consumer))  # every pending entry is stored with its consumer's name
            if not consumer:  # with time 0 the entry would count as released
                delivered_ms = delivered_ms or 1
            rows.append((PENDING + prefix + entry_id, [consumer, delivered_ms, deliveries]))
    for _ in range(source.length() if version > 4 else 0):
        entry_id = source.take(16)
        if entry_id not in given:
            raise BadFormat
        rows.append((PENDING + prefix + entry_id, [b"", 0, given.pop(entry_id)[1]]))
    if given:
        raise BadFormat
    return rows


def _skip_producers(source: Reader) -> None:
    source.length(), source.length()  # duration and size limit of the idempotency window
    for _ in range(source.length()):
        source.string()
        for _ in range(source.length()):
            source.string()
            _id(source)
    source.length(), source.length()  # counts of idempotent adds and of duplicates


def _entries(source: Reader, first_id: bytes, items: Iterator[bytes]) -> list[tuple[bytes, list[bytes]]]:
    """Decodes the entries of one node from the `items` of its listpack."""
    if len(first_id) != 16:
        raise BadFormat
    ms, sequence = _halves(first_id)
    found = []
    try:
        count, deleted = int(next(items)), int(next(items))
        names = [next(items) for _ in range(int(next(items)))]
        names_bytes = sum(map(len, names))
        if next(items) != b"0":
            raise BadFormat
        for _ in range(count + deleted):
            flags, entry_ms, entry_sequence = int(next(items)), ms + int(next(items)), sequence + int(next(items))
            if flags & _SAME_FIELDS:
                source.spend(names_bytes)  # every entry is stored with its field names
                fields = [word for name in names for word in (name, next(items))]
            else:
                fields = [next(items) for _ in range(2 * int(next(items)))]
            next(items)  # the entry's number of elements
            if not flags & _DELETED:
                if not fields:
                    raise BadFormat
                halves = [(half & _UNKNOWN).to_bytes(8, "big") for half in (entry_ms, entry_sequence)]
                found.append((b"".join(halves), fields))
    except (StopIteration, ValueError, OverflowError, RuntimeError):
        raise BadFormat from None
    if len(found) != count or next(items, None) is not None:
        raise BadFormat
    return found
