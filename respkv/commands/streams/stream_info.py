"""XINFO, which describes streams, consumer groups and consumers."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import islice

from msgspec.structs import replace

from respkv.commands.core.args import integer
from respkv.commands.core.context import Context
from respkv.commands.core.table import command, run_subcommand
from respkv.commands.streams.stream_groups import lag, no_such_group
from respkv.commands.streams.stream_ids import format_id
from respkv.commands.streams.streams import entry_replies, entry_reply, first_id
from respkv.constants.version import version_number
from respkv.keyspace.collections.streams import Consumer, Group, Pending, StreamValue
from respkv.keyspace.db import Db
from respkv.replies import errors
from respkv.replies.reply import Reply
from respkv.replies.reply_limit import Meter

_DEFAULT_COUNT = 10
_NACKED_COUNT_SINCE = version_number("8.8.0")  # some clients of earlier versions reject a field that they do not know

_xinfo_read = partial(command, flags="readonly", keys=(2, 2, 1), access="RO access", group="stream", since="5.0.0")


command(
    "XINFO",
    arity=-2,
    group="stream",
    group_category=False,
    since="5.0.0",
    summary="Inspect streams and consumer groups",
    complexity="Varies by subcommand",
)(run_subcommand)


def _stream_of(db: Db, key: bytes) -> StreamValue:
    """Returns the stream at `key`. Raises RespError if it does not exist."""
    stream = db.collection(StreamValue, key)
    if stream is None:
        raise errors.no_such_key()
    return stream


@_xinfo_read(
    "XINFO|STREAM",
    arity=-3,
    summary="Describe a stream",
    complexity="O(1), and with FULL O(N) for N entries shown",
    syntax="key [FULL (full: [COUNT count:integer])]",
    history=(
        "6.0.0 Accepts `FULL`",
        "7.0.0 Reports `max-deleted-entry-id`, `entries-added`, `recorded-first-entry-id`, `lag` and more",
        "7.2.0 Reports `active-time`",
        "8.8.0 Reports `nacked-count`",
    ),
)
def xinfo_stream(db: Db, args: list[bytes], ctx: Context) -> Reply:
    stream = _stream_of(db, args[2])
    count = _full_count(args)
    pages = sum(map(len, stream.root.tops[:1]))
    found: dict[bytes, Reply] = {
        b"length": len(stream),
        b"radix-tree-keys": pages,
        b"radix-tree-nodes": pages + 1,
        b"last-generated-id": format_id(stream.last_id),
        b"max-deleted-entry-id": format_id(stream.max_deleted_id),
        b"entries-added": stream.entries_added,
        b"recorded-first-entry-id": format_id(first_id(stream)),
    }
    if count is None:
        found[b"groups"] = stream.group_count()
        found[b"first-entry"] = next(map(entry_reply, stream.entries()), None)
        found[b"last-entry"] = next(map(entry_reply, stream.entries_backwards()), None)
        return found
    found[b"entries"] = entry_replies(islice(stream.entries(), count or None), Meter(db.tunables))
    found[b"groups"] = [_full_group(db, ctx, args[2], stream, group, count or None) for group in stream.groups()]
    return found


def _full_count(args: Sequence[bytes]) -> int | None:
    """Parses `FULL [COUNT count]`. Returns the count (0 means all), or None without FULL. Raises RespError."""
    options = args[3:]
    if not options:
        return None
    if len(options) not in (1, 3) or options[0].upper() != b"FULL":
        raise errors.bad_subcommand_syntax(args[0], args[1])
    if len(options) == 1:
        return _DEFAULT_COUNT
    if options[1].upper() != b"COUNT":
        raise errors.bad_subcommand_syntax(args[0], args[1])
    count = integer(options[2])
    return _DEFAULT_COUNT if count < 0 else count


def _consumers(db: Db, key: bytes, stream: StreamValue, group: Group) -> Iterator[Consumer]:
    """Yields the consumers of a group, each with the time of its last poll if that is later than the stored one."""
    for each in stream.consumers(group):
        yield replace(each, seen_ms=max(each.seen_ms, db.polls.last_ms(db.stored(key), group.name, each.name)))


def _full_group(db: Db, ctx: Context, key: bytes, stream: StreamValue, group: Group, count: int | None) -> Reply:
    pending, owned = islice(stream.pending(group), count), stream.pending_by_consumer(group, count)
    total = stream.pending_count(group)
    shows_nacked = version_number(ctx.redis_version()) >= _NACKED_COUNT_SINCE
    return {
        b"name": group.name,
        b"last-delivered-id": format_id(group.last_id),
        b"entries-read": group.entries_read,
        b"lag": lag(stream, group),
        b"pel-count": total,
        **({b"nacked-count": total - sum(own for own, _ in owned.values())} if shows_nacked else {}),
        b"pending": [[format_id(each.id), each.consumer, each.delivered_ms, each.deliveries] for each in pending],
        b"consumers": [
            _full_consumer(each, *owned.get(each.name, (0, []))) for each in _consumers(db, key, stream, group)
        ],
    }


def _full_consumer(consumer: Consumer, pending_count: int, shown: Iterable[Pending]) -> Reply:
    return {
        b"name": consumer.name,
        b"seen-time": consumer.seen_ms,
        b"active-time": consumer.active_ms or -1,
        b"pel-count": pending_count,
        b"pending": [[format_id(each.id), each.delivered_ms, each.deliveries] for each in shown],
    }


@_xinfo_read(
    "XINFO|GROUPS",
    arity=3,
    summary="List the groups of a stream",
    syntax="key",
    history=("7.0.0 Reports `entries-read` and `lag`",),
)
def xinfo_groups(db: Db, args: list[bytes], ctx: Context) -> Reply:
    stream = _stream_of(db, args[2])
    return [
        {
            b"name": group.name,
            b"consumers": stream.consumer_count(group),
            b"pending": stream.pending_count(group),
            b"last-delivered-id": format_id(group.last_id),
            b"entries-read": group.entries_read,
            b"lag": lag(stream, group),
        }
        for group in stream.groups()
    ]


@_xinfo_read(
    "XINFO|CONSUMERS",
    arity=4,
    summary="List the consumers of a group",
    tips="nondeterministic_output",
    syntax="key groupname",
    history=("7.2.0 Reports `inactive`",),
)
def xinfo_consumers(db: Db, args: list[bytes], ctx: Context) -> Reply:
    stream = _stream_of(db, args[2])
    group = stream.group(args[3])
    if group is None:
        raise no_such_group(args[2], args[3])
    counts = stream.pending_counts(group)
    now_ms = db.now_ms - db.ahead_ms
    return [
        {
            b"name": each.name,
            b"pending": counts.get(each.name, 0),
            b"idle": max(0, now_ms - each.seen_ms),
            b"inactive": max(0, now_ms - each.active_ms) if each.active_ms else -1,
        }
        for each in _consumers(db, args[2], stream, group)
    ]
