"""XCLAIM, XAUTOCLAIM and XNACK, which change the consumer that owns a pending stream entry."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

from msgspec.structs import replace

from respkv.commands.core.args import INT_MAX, at_least, integer, integer_or_error
from respkv.commands.core.context import Context
from respkv.commands.core.table import command
from respkv.commands.streams.stream_groups import find_group, note_poll, now_ms_of, stamp_ms_of, touch_consumer
from respkv.commands.streams.stream_ids import format_id, parse_id, parse_start
from respkv.commands.streams.streams import entry_reply
from respkv.keyspace.collections.rows import ID_MIN
from respkv.keyspace.collections.streams import Pending
from respkv.keyspace.db import Db
from respkv.replies import errors
from respkv.replies.errors import quoted
from respkv.replies.reply import Reply, RespError
from respkv.replies.reply_limit import Meter

_ATTEMPTS: Final = 10  # XAUTOCLAIM examines up to this many pending entries per entry that it may claim
_DEFAULT_COUNT: Final = 100

_pending_write = partial(command, flags="write fast", keys=(1, 1, 1), group="stream")


class _Claim(NamedTuple):
    """The IDs and options of XCLAIM.

    `delivered_ms` is the new delivery time (IDLE or TIME), or None for now. `deliveries` is the new delivery count
    (RETRYCOUNT), or None to increment the count unless JUSTID is given.
    """

    ids: list[bytes]
    delivered_ms: int | None = None
    deliveries: int | None = None
    force: bool = False
    only_ids: bool = False
    last_id: bytes = ID_MIN

    @classmethod
    def parse(cls, words: Sequence[bytes], now_ms: int) -> _Claim:
        """Parses the arguments after `min-idle-time`. Raises RespError."""
        found = cls([])
        at = 0
        while at < len(words):
            try:
                found.ids.append(parse_id(words[at]))
            except RespError:
                break
            at += 1
        while at < len(words):
            name = words[at].upper()
            if name == b"FORCE":
                found = found._replace(force=True)
            elif name == b"JUSTID":
                found = found._replace(only_ids=True)
            elif name in (b"IDLE", b"TIME", b"RETRYCOUNT", b"LASTID") and at + 1 < len(words):
                at += 1
                found = found._with(name.decode(), words[at], now_ms)
            else:
                raise errors.generic(f"Unrecognized XCLAIM option '{quoted(words[at])}'")
            at += 1
        return found

    def _with(self, name: str, text: bytes, now_ms: int) -> _Claim:
        if name == "LASTID":
            return self._replace(last_id=parse_id(text))
        number = integer_or_error(text, f"Invalid {name} option argument for XCLAIM")
        if name == "RETRYCOUNT":
            return self._replace(deliveries=number if number >= 0 else None)
        at_ms = now_ms - number if name == "IDLE" else number
        return self._replace(delivered_ms=at_ms if 0 <= at_ms <= now_ms else None)


@_pending_write(
    "XCLAIM",
    arity=-6,
    access="RW update",
    since="5.0.0",
    summary="Transfer pending entries to another consumer",
    tips="nondeterministic_output",
    complexity="O(log N) for N pending entries",
    syntax="key group consumer min-idle-time id... [IDLE ms:integer] [TIME unix-time-milliseconds:unix-time] "
    "[RETRYCOUNT count:integer] [force=FORCE] [justid=JUSTID] [LASTID id]",
)
def xclaim(db: Db, args: list[bytes], ctx: Context) -> Reply:
    stream, group = find_group(db, args[1], args[2])
    idle_ms = integer_or_error(args[4], "Invalid min-idle-time argument for XCLAIM")
    now_ms, stamp_ms = now_ms_of(db), stamp_ms_of(db)
    claim = _Claim.parse(args[5:], stamp_ms)
    if claim.last_id > group.last_id:
        group = replace(group, last_id=claim.last_id)
        stream.set_group(group)
    found: list[Reply] = []
    meter = Meter(db.tunables)
    for entry_id in claim.ids:
        entry, pending = stream.entry(entry_id), stream.pending_entry(group, entry_id)
        if entry is None:
            stream.acknowledge(group, entry_id)
            continue
        if pending is None:
            if not claim.force:
                continue
            pending = Pending(entry_id, args[3], 0, 1)  # counts as delivered once before this claim
        elif idle_ms > 0 and now_ms - pending.delivered_ms < idle_ms:
            continue
        if not found:
            touch_consumer(db, stream, group, args[3], args[1], active=True)
        deliveries = pending.deliveries + (not claim.only_ids) if claim.deliveries is None else claim.deliveries
        delivered_ms = stamp_ms if claim.delivered_ms is None else claim.delivered_ms
        stream.set_pending(group, Pending(entry_id, args[3], delivered_ms, deliveries))
        found.append(format_id(entry_id) if claim.only_ids else meter.add(entry_reply(entry)))
    if not found:
        note_poll(db, stream, group, args[3], args[1])
    return found


@_pending_write(
    "XAUTOCLAIM",
    arity=-6,
    access="RW delete",
    since="6.2.0",
    summary="Transfer idle pending entries to another consumer",
    tips="nondeterministic_output",
    complexity="O(1) if COUNT is small",
    syntax="key group consumer min-idle-time start [COUNT count:integer] [justid=JUSTID]",
    history=("7.0.0 Reports the pending entries that were deleted",),
)
def xautoclaim(db: Db, args: list[bytes], ctx: Context) -> Reply:
    idle_ms = integer_or_error(args[4], "Invalid min-idle-time argument for XAUTOCLAIM")
    start, count, only_ids = parse_start(args[5]), _DEFAULT_COUNT, False
    words = iter(args[6:])
    for word in words:
        number = None
        if word.upper() == b"JUSTID":
            only_ids = True
        elif word.upper() == b"COUNT" and (number := next(words, None)) is not None:
            count = integer_or_error(number, "COUNT must be > 0")
            if not 0 < count < 1 << 59:
                raise errors.generic("COUNT must be > 0")
        else:
            raise errors.syntax()
    stream, group = find_group(db, args[1], args[2])
    now_ms = now_ms_of(db)
    claimed: list[Reply] = []
    deleted: list[Reply] = []
    examined = list(islice(stream.pending(group, start), count * _ATTEMPTS + 1))
    next_id, meter = b"0-0", Meter(db.tunables)
    for index, pending in enumerate(examined):
        if index == count * _ATTEMPTS or len(claimed) + len(deleted) == count:
            next_id = format_id(pending.id)
            break
        entry = stream.entry(pending.id)
        if entry is None:
            stream.acknowledge(group, pending.id)
            deleted.append(format_id(pending.id))
        elif idle_ms <= 0 or now_ms - pending.delivered_ms >= idle_ms:
            if not claimed:
                touch_consumer(db, stream, group, args[3], args[1], active=True)
            deliveries = pending.deliveries + (not only_ids)
            stream.set_pending(group, Pending(pending.id, args[3], stamp_ms_of(db), deliveries))
            claimed.append(format_id(pending.id) if only_ids else meter.add(entry_reply(entry)))
    if not claimed:
        note_poll(db, stream, group, args[3], args[1])
    return [next_id, claimed, deleted]


# --- XNACK ---


class _Release(NamedTuple):
    """The arguments of XNACK: the entry IDs, the new delivery count (RETRYCOUNT, or None if absent), and FORCE."""

    ids: list[bytes]
    deliveries: int | None
    force: bool


def _release_of(words: Sequence[bytes]) -> _Release:
    """Parses the arguments of XNACK that follow its mode (SILENT, FAIL or FATAL). Raises RespError."""
    ids: Sequence[bytes] = ()
    deliveries, force, at = None, False, 0
    while at < len(words):
        name, left = words[at].upper(), len(words) - at - 1
        if name == b"IDS" and left:
            count = at_least(1, words[at + 1], "numids must be a positive integer")
            ids = words[at + 2 : at + 2 + count]
            if len(ids) < count:
                raise errors.generic("number of IDs doesn't match numids")
            at += 2 + count
        elif name == b"RETRYCOUNT" and left:
            deliveries = integer(words[at + 1])
            if deliveries < 0:
                raise errors.generic("Invalid RETRYCOUNT value, must be >= 0")
            at += 2
        elif name == b"FORCE":
            force = True
            at += 1
        else:
            raise errors.generic(f"Unrecognized XNACK option '{quoted(words[at])}'")
    return _Release(list(map(parse_id, ids)), deliveries, force)


@_pending_write(
    "XNACK",
    arity=-7,
    access="RW update",
    since="8.8.0",
    summary="Release pending entries so that any consumer can claim them",
    complexity="O(1) per entry",
    syntax="key group (mode: SILENT | FAIL | FATAL) IDS (ids: numids:integer id...) [RETRYCOUNT count:integer] "
    "[force=FORCE]",
)
def xnack(db: Db, args: list[bytes], ctx: Context) -> Reply:
    """Removes the owner of pending entries, so that any consumer can claim them.

    SILENT decrements their delivery count, FAIL keeps it, and FATAL sets it to the maximum.
    """
    stream, group = find_group(db, args[1], args[2])
    mode = args[3].upper()
    if mode not in (b"SILENT", b"FAIL", b"FATAL"):
        raise errors.generic("mode must be SILENT, FAIL, or FATAL")
    release, released = _release_of(args[4:]), 0
    for entry_id in release.ids:
        pending = stream.pending_entry(group, entry_id)
        if pending is None:
            if not release.force or stream.entry(entry_id) is None:
                continue
            pending = Pending(entry_id, b"", 0, 0)
        deliveries = {b"SILENT": max(0, pending.deliveries - 1), b"FATAL": INT_MAX}.get(mode, pending.deliveries)
        deliveries = deliveries if release.deliveries is None else release.deliveries
        stream.set_pending(group, Pending(entry_id, b"", 0, deliveries))
        released += 1
    return released
