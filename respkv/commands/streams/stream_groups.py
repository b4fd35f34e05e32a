"""The consumer group commands: XREADGROUP, XACK, XPENDING and XGROUP.

Stream entry IDs are passed in a 16-byte big-endian form, which compares in ID order. A `Pending` holds a pending
entry's ID, consumer, last delivery time and delivery count. A `Reading` holds the parsed arguments of XREADGROUP. A
`Meter` adds up the size of a reply, and raises RespError at the size limit.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import islice, takewhile
from typing import Final

from msgspec.structs import replace

from respkv.commands.core.args import INT_MAX, integer
from respkv.commands.core.context import Context
from respkv.commands.core.reads import LAST_ITEM
from respkv.commands.core.table import KeySpec, command, run_subcommand
from respkv.commands.streams.stream_ids import after, format_id, parse_bound, parse_end, parse_id, parse_start
from respkv.commands.streams.streams import Reading, entry_reply, first_id, metered, read_reply, reading_of
from respkv.keyspace.collections.rows import ID_MIN
from respkv.keyspace.collections.streams import ID_MAX, Consumer, Entry, Group, Pending, StreamValue
from respkv.keyspace.db import Db
from respkv.keyspace.events import STREAM
from respkv.keyspace.system import client_key
from respkv.replies import errors
from respkv.replies.errors import quoted
from respkv.replies.reply import NULL_ARRAY, OK, Reply, RespError
from respkv.replies.reply_limit import Meter

_CREATE_WORDS_MAX: Final = 8


def now_ms_of(db: Db) -> int:
    """Returns the Unix time up to which idle times count. A pending jump of the wall clocks makes nothing idle."""
    return db.now_ms - db.ahead_ms


def stamp_ms_of(db: Db) -> int:
    """Returns the Unix time from which a new idle time counts: while a jump is pending, the later of the two."""
    return now_ms_of(db) if db.pending_jump is None else max(db.pending_jump)


def _no_group(key: bytes, group: bytes, suffix: str = "") -> RespError:
    """Returns the NOGROUP error. The message shows `key` without the prefix that encodes its database in storage."""
    shown_key = quoted(client_key(key)[1])
    return RespError(f"NOGROUP No such key '{shown_key}' or consumer group '{quoted(group)}'{suffix}")


def find_group(db: Db, key: bytes, name: bytes, suffix: str = "") -> tuple[StreamValue, Group]:
    """Returns the stream at `key` and its consumer group `name`.

    Raises RespError: WRONGTYPE, or NOGROUP with `suffix` appended to the message.
    """
    stream = db.collection(StreamValue, key)
    group = None if stream is None else stream.group(name)
    if stream is None or group is None:
        raise _no_group(key, name, suffix)
    return stream, group


# --- the read position of a group ---


def has_gaps(stream: StreamValue, start: bytes) -> bool:
    """Whether an entry with an ID of `start` or higher may have been deleted (Redis: streamRangeHasTombstones)."""
    deleted = stream.max_deleted_id
    return len(stream) > 0 and deleted != ID_MIN and start <= deleted


def entries_up_to(stream: StreamValue, entry_id: bytes) -> int | None:
    """Returns the number of entries ever added with an ID up to `entry_id`, or None if it cannot be determined."""
    added, length = stream.entries_added, len(stream)
    if not added or (not length and entry_id <= stream.last_id):
        return added
    if ID_MIN != entry_id < stream.max_deleted_id:
        return None
    if entry_id == stream.last_id:
        return added
    first = first_id(stream)
    if entry_id > stream.last_id or entry_id > first or ID_MIN != stream.max_deleted_id >= first:
        return None
    return added - length + (entry_id == first)


def lag(stream: StreamValue, group: Group) -> int | None:
    """Returns the number of entries that the group has yet to read, or None if it cannot be determined."""
    if not stream.entries_added or not len(stream):
        return 0
    if max(group.last_id, stream.max_deleted_id) < first_id(stream):  # everything that it has read was trimmed
        return len(stream)
    read = group.entries_read
    if read is None or has_gaps(stream, group.last_id):
        read = entries_up_to(stream, group.last_id)
    return None if read is None else stream.entries_added - read


def _advance(stream: StreamValue, group: Group, entry_id: bytes, first: bytes) -> Group:
    """Returns `group` with its last-delivered ID and `entries-read` counter updated for one more delivered entry.

    `entry_id` is the ID of that entry, and `first` is the ID of the stream's first entry.
    """
    if group.entries_read is not None and group.last_id >= first and not has_gaps(stream, group.last_id):
        read: int | None = min(group.entries_read + 1, INT_MAX)
    else:
        read = entries_up_to(stream, entry_id)
    return Group(group.name, group.number, entry_id, read)


def touch_consumer(db: Db, stream: StreamValue, group: Group, name: bytes, key: bytes, *, active: bool = False) -> None:
    """Stores the current time as the `seen-time` (as in XINFO) of the consumer `name`, and creates it if necessary.

    `active` also updates its `active-time`. `key` is the stream's key.
    """
    now_ms, known = stamp_ms_of(db), stream.consumer(group, name)
    active_ms = now_ms if active else 0 if known is None else known.active_ms
    if (consumer := Consumer(name, now_ms, active_ms)) != known:
        stream.set_consumer(group, consumer)
    if known is None:
        db.notify(STREAM, b"xgroup-createconsumer", key)


def note_poll(db: Db, stream: StreamValue, group: Group, name: bytes, key: bytes) -> None:
    """Works like `touch_consumer` for a consumer that has found nothing, but writes only to create it."""
    if stream.consumer(group, name) is None:
        touch_consumer(db, stream, group, name, key)
    else:
        db.polls.note(db.stored(key), group.name, name, stamp_ms_of(db))


@command(
    "XREADGROUP",
    arity=-7,
    flags="write blocking movablekeys",
    reads=LAST_ITEM,
    group="stream",
    since="5.0.0",
    key_specs=(KeySpec(4, -1, 1, ("RO", "access"), keyword="STREAMS"),),
    routing="reads_streams",
    summary="Read stream entries as a member of a consumer group, optionally blocking",
    complexity="O(M) for M entries returned",
    syntax="GROUP (group_consumer: group consumer) [COUNT count:integer] [BLOCK milliseconds:integer] "
    "[CLAIM min-idle-time:integer@8.4.0] [noack=NOACK] STREAMS (streams: key... id...)",
)
def xreadgroup(db: Db, args: list[bytes], ctx: Context) -> Reply:
    reading = reading_of(args)
    if len(reading.keys) > 1:
        check_group_read(db, reading)
    found: list[tuple[bytes, list[Reply]]] = []
    meter = Meter(db.tunables)
    for at, key in enumerate(reading.keys):
        db.suspender.check()
        stream, group, last = _start_group_read(db, reading, key, reading.ids[at])
        if last is not None:
            history = _history(db, stream, group, reading, after(last), meter)
            (touch_consumer if history else note_poll)(db, stream, group, reading.consumer, key)
            found.append((key, history))
            continue
        limit = reading.limit or None
        claimed = [] if reading.claim_ms is None else _idle_entries(db, stream, group, reading.claim_ms, limit, meter)
        delivered = metered(islice(stream.entries_after(group.last_id), limit and limit - len(claimed)), meter)
        if not claimed and not delivered:
            note_poll(db, stream, group, reading.consumer, key)
            continue
        touch_consumer(db, stream, group, reading.consumer, key, active=True)
        replies: list[Reply] = []
        if reading.claim_ms is None:
            replies += map(entry_reply, delivered)
        else:
            replies += [_claim(db, stream, group, reading.consumer, *each) for each in claimed]
            replies += [[*entry_reply(entry), 0, 0] for entry in delivered]
        _deliver(db, stream, group, reading.consumer, delivered, acknowledged=reading.acknowledges)
        found.append((key, replies))
    return read_reply(found)


def check_group_read(db: Db, reading: Reading) -> None:
    """Raises RespError if a stream or group of an XREADGROUP does not exist, or if an ID is invalid."""
    for key, text in zip(reading.keys, reading.ids, strict=True):
        _start_group_read(db, reading, key, text)


def _start_group_read(db: Db, reading: Reading, key: bytes, text: bytes) -> tuple[StreamValue, Group, bytes | None]:
    """Returns one stream of an XREADGROUP, its group, and the ID `text` after which to read, or None for `>` (new
    entries). Raises RespError."""
    stream, group = find_group(db, key, reading.group or b"", " in XREADGROUP with GROUP option")
    if text in (b"$", b"+"):
        sign = text.decode()
        raise errors.generic(
            f"The {sign} ID is meaningless in the context of XREADGROUP: you want to read the history of this "
            f"consumer by specifying a proper ID, or use the > ID to get new messages. The {sign} ID would just "
            "return an empty result set."
        )
    start = ID_MAX if text == b">" else parse_id(text)
    return stream, group, None if start == ID_MAX else start


def claimable(db: Db, stream: StreamValue, group: Group, idle_ms: int) -> Iterator[tuple[Entry, Pending]]:
    """Yields the pending entries that still exist and have been idle for at least `idle_ms`, longest idle first."""
    latest_ms = now_ms_of(db) - idle_ms
    due = takewhile(lambda each: not idle_ms or each.delivered_ms <= latest_ms, stream.pending_by_delivery(group))
    entries = ((stream.entry(each.id), each) for each in due)
    return ((entry, pending) for entry, pending in entries if entry is not None)


def claimable_at_ms(db: Db, stream: StreamValue, group: Group, idle_ms: int) -> int | None:
    """Returns the earliest time (as in `now_ms_of`) at which `claimable` may yield an entry, or None if it never will.

    Only idle entries are checked for existence, so that a write does not scan all the deleted ones.
    """
    latest_ms = now_ms_of(db) - idle_ms
    for pending in stream.pending_by_delivery(group):
        if pending.delivered_ms > latest_ms or stream.entry(pending.id) is not None:
            return pending.delivered_ms + idle_ms
    return None


def _idle_entries(
    db: Db, stream: StreamValue, group: Group, idle_ms: int, limit: int | None, meter: Meter
) -> list[tuple[Entry, Pending]]:
    """Returns up to `limit` of the `claimable` entries, and adds their size to `meter`."""
    found = []
    for entry, pending in islice(claimable(db, stream, group, idle_ms), limit):
        meter.add(entry_reply(entry))
        found.append((entry, pending))
    return found


def _claim(db: Db, stream: StreamValue, group: Group, consumer: bytes, entry: Entry, pending: Pending) -> Reply:
    """Transfers a pending entry to `consumer`, for XREADGROUP's CLAIM option.

    Returns its part of the reply: its ID, fields, idle time and previous delivery count.
    """
    stream.set_pending(group, Pending(entry.id, consumer, stamp_ms_of(db), pending.deliveries + 1))
    return [*entry_reply(entry), max(0, now_ms_of(db) - pending.delivered_ms), pending.deliveries]


def _deliver(
    db: Db, stream: StreamValue, group: Group, consumer: bytes, entries: list[Entry], *, acknowledged: bool
) -> None:
    first, stamp_ms = first_id(stream), stamp_ms_of(db)
    for entry in entries:
        group = _advance(stream, group, entry.id, first)
        if not acknowledged:
            stream.set_pending(group, Pending(entry.id, consumer, stamp_ms, 1))
    stream.set_group(group)


def _history(
    db: Db, stream: StreamValue, group: Group, reading: Reading, start: bytes | None, meter: Meter
) -> list[Reply]:
    """Redelivers the consumer's pending entries from the ID `start` on, for an XREADGROUP with an explicit ID.

    Deleted entries have null instead of fields. `start` is None if the given ID was the maximum, so nothing follows it.
    """
    if start is None:
        return []
    consumer, limit = reading.consumer, reading.limit
    own = stream.pending_of(group, consumer, start)
    replies: list[Reply] = []
    for pending in list(islice(own, limit) if limit else own):
        entry = stream.entry(pending.id)
        if entry is None:
            replies.append(meter.add([format_id(pending.id), NULL_ARRAY]))
        else:
            stream.set_pending(group, Pending(entry.id, consumer, stamp_ms_of(db), pending.deliveries + 1))
            replies.append(meter.add(entry_reply(entry)))
    return replies


@command(
    "XACK",
    arity=-4,
    flags="write fast",
    keys=(1, 1, 1),
    access="RW update",
    group="stream",
    since="5.0.0",
    summary="Acknowledge pending entries of a consumer group",
    complexity="O(1) per entry",
    syntax="key group id...",
)
def xack(db: Db, args: list[bytes], ctx: Context) -> Reply:
    stream = db.collection(StreamValue, args[1])
    group = None if stream is None else stream.group(args[2])
    if stream is None or group is None:
        return 0
    return sum([stream.acknowledge(group, entry_id) for entry_id in list(map(parse_id, args[3:]))])


# --- pending entries ---


@command(
    "XPENDING",
    arity=-3,
    flags="readonly",
    keys=(1, 1, 1),
    access="RO access",
    group="stream",
    since="5.0.0",
    summary="List the delivered entries that a group has not acknowledged",
    tips="nondeterministic_output",
    complexity="O(N) for N entries returned or skipped by IDLE; the summary is O(C) for C consumers",
    syntax="key group [filters: [IDLE min-idle-time:integer@6.2.0] start end count:integer [consumer]]",
    history=("6.2.0 Accepts `IDLE`, and `(` for exclusive bounds",),
)
def xpending(db: Db, args: list[bytes], ctx: Context) -> Reply:
    if len(args) == 3:
        return _pending_summary(*find_group(db, args[1], args[2]))
    if not 6 <= len(args) <= 9:
        raise errors.syntax()
    rest, idle_ms = args[3:], 0
    if rest[0].upper() == b"IDLE":
        idle_ms, rest = integer(rest[1]), rest[2:]
        if len(rest) < 3:
            raise errors.syntax()
    count, start, end = max(0, integer(rest[2])), parse_start(rest[0]), parse_end(rest[1])
    stream, group = find_group(db, args[1], args[2])
    now_ms = now_ms_of(db)
    pending = stream.pending_of(group, rest[3], start, end) if len(rest) > 3 else stream.pending(group, start, end)
    found = (
        [format_id(each.id), each.consumer, -1 if each.is_free else max(0, now_ms - each.delivered_ms), each.deliveries]
        for each in pending
        if idle_ms <= 0 or now_ms - each.delivered_ms >= idle_ms
    )
    return list(islice(found, count))


def _pending_summary(stream: StreamValue, group: Group) -> Reply:
    summary = stream.pending_summary(group)
    if summary is None:
        return [0, None, None, NULL_ARRAY]
    consumers: list[Reply] = [[name, b"%d" % count] for name, count in sorted(summary.counts.items())]
    return [summary.count, format_id(summary.first_id), format_id(summary.last_id), consumers]


# --- XGROUP ---


command(
    "XGROUP",
    arity=-2,
    group="stream",
    group_category=False,
    since="5.0.0",
    summary="Manage consumer groups",
    complexity="Varies by subcommand",
)(run_subcommand)


def _stream_of(db: Db, key: bytes) -> StreamValue:
    """Returns the stream at `key`. Raises RespError if it does not exist."""
    stream = db.collection(StreamValue, key)
    if stream is None:
        raise errors.generic(
            "The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM "
            "option to create an empty stream automatically."
        )
    return stream


def _group_of(db: Db, args: Sequence[bytes]) -> tuple[StreamValue, Group]:
    """Returns the stream and group that an XGROUP subcommand names. Raises RespError."""
    stream = _stream_of(db, args[2])
    group = stream.group(args[3])
    if group is None:
        raise no_such_group(args[2], args[3])
    return stream, group


def no_such_group(key: bytes, name: bytes) -> RespError:
    return RespError(f"NOGROUP No such consumer group '{quoted(name)}' for key name '{quoted(key)}'")


def _entries_read(args: Sequence[bytes], *, may_create: bool) -> tuple[int | None, bool]:
    """Parses the options of XGROUP CREATE (`may_create`) or XGROUP SETID. Raises RespError.

    Returns the ENTRIESREAD value (None if it is absent or -1), and whether MKSTREAM is given.
    """
    read, creates, rest = None, False, iter(args[5:])
    for word in rest:
        number = None
        if may_create and word.upper() == b"MKSTREAM":
            creates = True
        elif word.upper() == b"ENTRIESREAD" and (number := next(rest, None)) is not None:
            read = integer(number)
            if read < -1:
                raise errors.generic("value for ENTRIESREAD must be positive or -1")
        else:
            raise errors.bad_subcommand_syntax(args[0], args[1])
    return None if read == -1 else read, creates


_xgroup_write = partial(command, flags="write", keys=(2, 2, 1), group="stream", since="5.0.0")


@_xgroup_write(
    "XGROUP|CREATE",
    arity=-5,
    flags="write denyoom",
    access="RW insert",
    summary="Add a consumer group to a stream",
    syntax="key groupname (id: id | new_id=$) [MKSTREAM] [ENTRIESREAD entries_read:integer]",
    history=("7.0.0 Accepts `ENTRIESREAD`",),
)
def xgroup_create(db: Db, args: list[bytes], ctx: Context) -> Reply:
    read, creates = _entries_read(args, may_create=True)
    stream = db.changing(StreamValue, args[2]) if creates else _stream_of(db, args[2])
    if len(args) > _CREATE_WORDS_MAX:
        raise errors.bad_subcommand_syntax(args[0], args[1])
    last_id = stream.last_id if args[4] == b"$" else parse_id(args[4])
    if stream.group(args[3]) is not None:
        raise RespError("BUSYGROUP Consumer Group name already exists")
    stream.make_group(args[3], last_id, read and min(read, stream.entries_added))
    db.notify(STREAM, b"xgroup-create", args[2])
    return OK


@_xgroup_write(
    "XGROUP|SETID",
    arity=-5,
    access="RW update",
    summary="Change the last delivered ID of a consumer group",
    syntax="key groupname (id: id | new_id=$) [ENTRIESREAD entries_read:integer]",
    history=("7.0.0 Accepts `ENTRIESREAD`",),
)
def xgroup_setid(db: Db, args: list[bytes], ctx: Context) -> Reply:
    read, _ = _entries_read(args, may_create=False)
    stream, group = _group_of(db, args)
    last_id = stream.last_id if args[4] == b"$" else parse_bound(args[4])
    stream.set_group(replace(group, last_id=last_id, entries_read=read and min(read, stream.entries_added)))
    db.notify(STREAM, b"xgroup-setid", args[2])
    return OK


@_xgroup_write(
    "XGROUP|DESTROY",
    arity=4,
    access="RW delete",
    summary="Delete a consumer group",
    complexity="O(N) for N pending entries",
    syntax="key groupname",
)
def xgroup_destroy(db: Db, args: list[bytes], ctx: Context) -> Reply:
    stream = _stream_of(db, args[2])
    group = stream.group(args[3])
    if group is None:
        return 0
    stream.delete_group(group)
    db.notify(STREAM, b"xgroup-destroy", args[2])
    return 1


@_xgroup_write(
    "XGROUP|CREATECONSUMER",
    arity=5,
    flags="write denyoom",
    access="RW insert",
    since="6.2.0",
    summary="Add a consumer to a group",
    syntax="key groupname consumername",
)
def xgroup_createconsumer(db: Db, args: list[bytes], ctx: Context) -> Reply:
    stream, group = _group_of(db, args)
    if stream.consumer(group, args[4]) is not None:
        return 0
    touch_consumer(db, stream, group, args[4], args[2])
    return 1


@_xgroup_write(
    "XGROUP|DELCONSUMER",
    arity=5,
    access="RW delete",
    summary="Remove a consumer and its pending entries from a group",
    syntax="key groupname consumername",
)
def xgroup_delconsumer(db: Db, args: list[bytes], ctx: Context) -> Reply:
    stream, group = _group_of(db, args)
    if stream.consumer(group, args[4]) is None:
        return 0
    pending = stream.delete_consumer(group, args[4])
    db.notify(STREAM, b"xgroup-delconsumer", args[2])
    return pending
