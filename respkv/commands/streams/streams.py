"""The commands that add, trim and read stream entries, and the argument parser that XREADGROUP shares with XREAD."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from itertools import islice
from typing import Final

import msgspec

from respkv.commands.core.args import integer, integer_or_error, parse_timeout_ms
from respkv.commands.core.context import Context
from respkv.commands.core.reads import LAST_ITEM, ItemRanges
from respkv.commands.core.table import KeySpec, command
from respkv.commands.streams.stream_deletes import REFERENCES, REFERENCES_SYNTAX
from respkv.commands.streams.stream_ids import (
    AUTOMATIC,
    NewId,
    before,
    format_id,
    parse_end,
    parse_id,
    parse_start,
)
from respkv.keyspace.collections.rows import ID_MIN
from respkv.keyspace.collections.streams import ID_MAX, Entry, StreamValue
from respkv.keyspace.db import Db
from respkv.keyspace.events import STREAM
from respkv.replies import errors
from respkv.replies.reply import NULL_ARRAY, OK, PairMap, Reply
from respkv.replies.reply_limit import ELEMENT_BYTES, Meter, check_readable

_NODES_MAX: Final = 100
_ENTRY_BYTES: Final = 3 * ELEMENT_BYTES  # an entry in a reply: its array, its id and the array of its fields

_TRIM_SYNTAX: Final = (
    "(strategy: MAXLEN | MINID@6.2.0) [operator: equal==|approximately=~] threshold [LIMIT count:integer@6.2.0]"
)
_REFERENCES_HISTORY: Final = "8.2.0 Accepts `KEEPREF`, `DELREF` and `ACKED`"

_stream_write = partial(command, flags="write denyoom fast", keys=(1, 1, 1), group="stream", since="5.0.0")
_stream_read = partial(command, flags="readonly", keys=(1, 1, 1), access="RO access", group="stream", since="5.0.0")


def entry_reply(entry: Entry) -> list[Reply]:
    return [format_id(entry.id), entry.fields]


def metered(entries: Iterable[Entry], meter: Meter) -> list[Entry]:
    """Collects `entries`, adding the size of each to the reply size in `meter`. Raises RespError at the size limit."""
    found = []
    for entry in entries:
        meter.add_strings(entry.fields, _ENTRY_BYTES)
        found.append(entry)
    return found


def entry_replies(entries: Iterable[Entry], meter: Meter) -> list[Reply]:
    """Returns the `entry_reply` of each of the `metered` entries, without holding those."""
    replies: list[Reply] = []
    for entry_id, fields in entries:
        meter.add_strings(fields, _ENTRY_BYTES)
        replies.append([format_id(entry_id), fields])
    return replies


def first_id(stream: StreamValue) -> bytes:
    """Returns the ID of the first entry, or the minimum ID if the stream is empty."""
    return stream.id_at(0) if len(stream) else ID_MIN


# --- adding and trimming ---


class _Trim(msgspec.Struct, frozen=True, gc=False):
    """The trimming options of XADD or XTRIM.

    Attributes:
        length_max: the number of entries to keep (MAXLEN), or None for MINID.
        least_id: the lowest ID to keep (MINID).
        is_approximate: `~` is given, so entries are removed only in whole *stream nodes*: blocks of
            `stream-node-max-entries` entries that emulate Redis's radix tree nodes.
        limit: with `~`, the most entries to remove (LIMIT). 0 means no limit, and None means `_NODES_MAX` stream nodes.
        references: the policy for entries that consumer groups still reference: KEEPREF, DELREF, ACKED or empty.
    """

    length_max: int | None
    least_id: bytes
    is_approximate: bool
    limit: int | None
    references: bytes

    def run(self, stream: StreamValue, node_entries: int) -> int:
        """Trims `stream` and returns the number of entries removed. `node_entries` is `stream-node-max-entries`."""
        length = len(stream)
        excess = stream.count_before(self.least_id) if self.length_max is None else length - self.length_max
        if excess <= 0:
            return 0
        if self.is_approximate:
            excess = min(excess, (_NODES_MAX * node_entries if self.limit is None else self.limit) or excess)
            if excess < length:  # assumes that every `node_entries`-th entry ever added starts a stream node
                removed_before = stream.entries_added - length
                excess -= (removed_before + excess) % (node_entries or length)
        if self.references == b"ACKED":
            return stream.trim_done(excess, excess if self.length_max is None else length)
        if self.references == b"DELREF" and excess > 0:
            stream.forget_oldest(excess)
        return stream.trim(excess)


def _threshold(strategy: bytes, text: bytes) -> tuple[int | None, bytes]:
    """Parses the threshold of MAXLEN or MINID into the `length_max` and `least_id` of a `_Trim`. Raises RespError."""
    if strategy == b"MINID":
        return None, parse_id(text)
    length_max = integer(text)
    if length_max < 0:
        raise errors.generic("The MAXLEN argument must be >= 0.")
    return length_max, ID_MIN


def _options(args: Sequence[bytes], *, adds: bool) -> tuple[int, _Trim | None, bool]:
    """Parses the options of XADD (if `adds` is set) or XTRIM. Raises RespError.

    Returns the index of the first argument after the options, the trimming options (None if there are none), and
    whether NOMKSTREAM is given.
    """
    at, must_exist = 2, False
    strategy, is_approximate, limit, references = b"", False, None, b""
    length_max, least_id = None, ID_MIN
    while at < len(args) and not (adds and args[at] == b"*"):
        name, left = args[at].upper(), len(args) - at - 1
        if name in (b"MAXLEN", b"MINID") and left:
            if strategy:
                raise errors.generic("syntax error, MAXLEN and MINID options at the same time are not compatible")
            strategy, is_approximate = name, args[at + 1] == b"~" and left > 1
            at += 1 + (args[at + 1] in (b"~", b"=") and left > 1)
            length_max, least_id = _threshold(strategy, args[at])
        elif name == b"LIMIT" and left:
            at += 1
            limit = integer(args[at])
            if limit < 0:
                raise errors.generic("The LIMIT argument must be >= 0.")
        elif adds and name == b"NOMKSTREAM":
            must_exist = True
        elif name in REFERENCES and not references:
            references = name
        elif adds:
            break
        else:
            raise errors.syntax()
        at += 1
    if not strategy:
        if limit:
            raise errors.generic("syntax error, LIMIT cannot be used without specifying a trimming strategy")
        if not adds:
            raise errors.generic("syntax error, XTRIM must be called with a trimming strategy")
        return at, None, must_exist
    if limit is not None and not is_approximate:
        raise errors.generic("syntax error, LIMIT cannot be used without the special ~ option")
    return at, _Trim(length_max, least_id, is_approximate, limit, references), must_exist


@_stream_write(
    "XADD",
    arity=-5,
    access="RW update",
    reads=LAST_ITEM,
    summary="Add an entry to a stream",
    tips="nondeterministic_output",
    key_notes="UPDATE rather than INSERT, because it can also trim",
    complexity="O(1), and O(N) to trim N entries",
    syntax=f"key [NOMKSTREAM@6.2.0] {REFERENCES_SYNTAX} [trim: {_TRIM_SYNTAX}] (id_or_auto: auto_id=* | id) "
    "(field_value: field value)...",
    history=(
        "6.2.0 Accepts `NOMKSTREAM`, `MINID` and `LIMIT`",
        "7.0.0 Accepts IDs of the form `<ms>-*`",
        _REFERENCES_HISTORY,
    ),
)
def xadd(db: Db, args: list[bytes], ctx: Context) -> Reply:
    at, trim, must_exist = _options(args, adds=True)
    new_id = NewId.parse(args[at]) if at < len(args) else AUTOMATIC
    fields = args[at + 1 :]
    if not fields or len(fields) % 2:
        raise errors.arity("xadd")
    check_readable(fields, db.tunables)
    if new_id.ms == 0 and new_id.sequence == 0:
        raise errors.generic("The ID specified in XADD must be greater than 0-0")
    if must_exist and not db.exists(args[1]):
        return None
    stream = db.changing(StreamValue, args[1])
    last_id = stream.last_id
    if last_id == ID_MAX:
        raise errors.generic("The stream has exhausted the last possible ID, unable to add more items")
    jump = db.pending_jump
    entry_id = new_id.following(last_id, db.now_ms - db.ahead_ms if jump is None else jump.corrected_ms)
    if entry_id is None:
        raise errors.generic("The ID specified in XADD is equal or smaller than the target stream top item")
    stream.add(entry_id, [*fields])
    db.notify(STREAM, b"xadd", args[1])
    if trim is not None and trim.run(stream, db.encodings.stream_entries):
        db.notify(STREAM, b"xtrim", args[1])
    return format_id(entry_id)


@_stream_write(
    "XTRIM",
    arity=-4,
    flags="write",
    access="RW delete",
    summary="Remove the oldest entries of a stream",
    complexity="O(N) for N entries removed",
    tips="nondeterministic_output",
    syntax=f"key (trim: {_TRIM_SYNTAX} {REFERENCES_SYNTAX})",
    history=("6.2.0 Accepts `MINID` and `LIMIT`", _REFERENCES_HISTORY),
)
def xtrim(db: Db, args: list[bytes], ctx: Context) -> Reply:
    _, trim, _ = _options(args, adds=False)
    stream = db.collection(StreamValue, args[1])
    if stream is None or trim is None:
        return 0
    removed = trim.run(stream, db.encodings.stream_entries)
    if removed:
        db.notify(STREAM, b"xtrim", args[1])
    return removed


@_stream_write(
    "XSETID",
    arity=-3,
    access="RW update",
    summary="Set the last ID of a stream",
    syntax="key last-id [ENTRIESADDED entries_added:integer@7.0.0] [MAXDELETEDID max_deleted_entry_id@7.0.0]",
    history=("7.0.0 Accepts `ENTRIESADDED` and `MAXDELETEDID`",),
)
def xsetid(db: Db, args: list[bytes], ctx: Context) -> Reply:
    last_id, added, deleted = parse_id(args[2]), None, ID_MIN
    for at in range(3, len(args), 2):
        name = args[at].upper()
        if at + 1 == len(args) or name not in (b"ENTRIESADDED", b"MAXDELETEDID"):
            raise errors.syntax()
        if name == b"ENTRIESADDED":
            added = integer(args[at + 1])
            if added < 0:
                raise errors.generic("entries_added must be positive")
        else:
            deleted = parse_id(args[at + 1])
            if last_id < deleted:
                raise errors.generic("The ID specified in XSETID is smaller than the provided max_deleted_entry_id")
    stream = db.collection(StreamValue, args[1])
    if stream is None:
        raise errors.no_such_key()
    if len(stream):
        if last_id < next(stream.entries_backwards()).id:
            raise errors.generic("The ID specified in XSETID is smaller than the target stream top item")
        if added is not None and added < len(stream):
            raise errors.generic("The entries_added specified in XSETID is smaller than the target stream length")
    deleted = stream.max_deleted_id if deleted == ID_MIN else deleted
    stream.set_head(last_id, deleted, stream.entries_added if added is None else added)
    db.notify(STREAM, b"xsetid", args[1])
    return OK


# --- reading ---


@_stream_read(
    "XLEN", arity=2, flags="readonly fast", access="RO", summary="Count the entries of a stream", syntax="key"
)
def xlen(db: Db, args: list[bytes], ctx: Context) -> Reply:
    stream = db.collection(StreamValue, args[1])
    return 0 if stream is None else len(stream)


def _range(db: Db, args: list[bytes], start: bytes, end: bytes, *, backwards: bool) -> Reply:
    first, last = parse_start(start), parse_end(end)
    count = -1
    for at in range(4, len(args), 2):
        if args[at].upper() != b"COUNT" or at + 1 == len(args):
            raise errors.syntax()
        count = max(0, integer(args[at + 1]))
    stream = db.collection(StreamValue, args[1])
    if stream is None:
        return []
    if not count:
        return NULL_ARRAY
    entries = stream.entries_backwards(first, last) if backwards else stream.entries(first, last)
    return entry_replies(entries if count < 0 else islice(entries, count), Meter(db.tunables))


_RANGE_COMPLEXITY: Final = "O(N) for N entries returned"


@_stream_read(
    "XRANGE",
    arity=-4,
    reads=ItemRanges(lambda args, length: [(0, length)] if args[2:] == [b"-", b"+"] else []),
    summary="Read the entries between two IDs",
    complexity=_RANGE_COMPLEXITY,
    syntax="key start end [COUNT count:integer]",
    history=("6.2.0 Accepts `(` for exclusive bounds",),
)
def xrange_(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _range(db, args, args[2], args[3], backwards=False)


@_stream_read(
    "XREVRANGE",
    arity=-4,
    summary="Read the entries between two IDs, in reverse order",
    complexity=_RANGE_COMPLEXITY,
    syntax="key end start [COUNT count:integer]",
    history=("6.2.0 Accepts `(` for exclusive bounds",),
)
def xrevrange(db: Db, args: list[bytes], ctx: Context) -> Reply:
    return _range(db, args, args[3], args[2], backwards=True)


class Reading(msgspec.Struct, frozen=True):
    """The arguments of XREAD and XREADGROUP.

    `block_ms` is None without BLOCK, `claim_ms` is None without CLAIM, and `limit` is COUNT, or 0 if there is no limit.
    `acknowledges` is set by NOACK, which treats entries as acknowledged on delivery.
    """

    keys: Sequence[bytes]
    ids: Sequence[bytes]
    limit: int
    block_ms: int | None
    group: bytes | None
    consumer: bytes
    acknowledges: bool
    claim_ms: int | None


_GROUP_OPTIONS: Final = {b"GROUP": 2, b"CLAIM": 1, b"NOACK": 0}
"""The options that only XREADGROUP accepts, with the number of arguments of each."""


def reading_of(args: Sequence[bytes]) -> Reading:
    """Parses the arguments of XREAD or XREADGROUP. Raises RespError."""
    is_group_read, end = args[0].upper() == b"XREADGROUP", len(args)
    count, block_ms, group, consumer, acknowledges, claim_ms = 0, None, None, b"", False, None
    at = 1
    while at < end:
        word, left = args[at].upper(), end - at - 1
        if word == b"BLOCK" and left:
            at += 1
            block_ms = parse_timeout_ms(args[at])
        elif word == b"COUNT" and left:
            at += 1
            count = max(0, integer(args[at]))
        elif word == b"STREAMS" and left:
            if left % 2:
                raise errors.generic(
                    "Unbalanced XREAD list of streams: for each stream key an ID or '$' must be specified."
                )
            if is_group_read and group is None:
                raise errors.generic("Missing GROUP option for XREADGROUP")
            ids_at = end - left // 2
            return Reading(
                args[at + 1 : ids_at], args[ids_at:], count, block_ms, group, consumer, acknowledges, claim_ms
            )
        elif word in _GROUP_OPTIONS and left >= _GROUP_OPTIONS[word]:
            if not is_group_read:
                option = word.decode()
                raise errors.generic(f"The {option} option is only supported by XREADGROUP. You called XREAD instead.")
            if word == b"NOACK":
                acknowledges = True
            elif word == b"CLAIM":
                claim_ms = integer_or_error(args[at + 1], "min-idle-time is not an integer or out of range")
                if claim_ms < 0:
                    raise errors.generic("min-idle-time must be a positive integer")
                at += 1
            else:
                group, consumer = args[at + 1 : at + 3]
                at += 2
        else:
            raise errors.syntax()
        at += 1
    raise errors.syntax()


def read_reply(found: list[tuple[bytes, list[Reply]]]) -> Reply:
    """Builds the reply of XREAD or XREADGROUP from (key, entries) pairs. It is null if there are no pairs."""
    return PairMap(found) if found else NULL_ARRAY


@command(
    "XREAD",
    arity=-4,
    flags="readonly blocking movablekeys",
    group="stream",
    since="5.0.0",
    key_specs=(KeySpec(1, -1, 1, ("RO", "access"), keyword="STREAMS"),),
    routing="reads_streams",
    summary="Read the stream entries after given IDs, optionally blocking",
    complexity=_RANGE_COMPLEXITY,
    syntax="[COUNT count:integer] [BLOCK milliseconds:integer] STREAMS (streams: key... id...)",
    history=("7.4.0 Accepts `+` for the last entry",),
)
def xread(db: Db, args: list[bytes], ctx: Context) -> Reply:
    reading = reading_of(args)
    found: list[tuple[bytes, list[Reply]]] = []
    meter = Meter(db.tunables)
    for at, key in enumerate(reading.keys):
        stream = db.collection(StreamValue, key)
        last = read_from(stream, reading.ids[at])
        if stream is not None and last < stream.last_id:
            db.suspender.check()
            if replies := entry_replies(islice(stream.entries_after(last), reading.limit or None), meter):
                found.append((key, replies))
    return read_reply(found)


def read_from(stream: StreamValue | None, text: bytes) -> bytes:
    """Returns the ID after which XREAD reads `stream`, given its ID argument `text`, which may be `$` or `+`.

    Raises RespError.
    """
    if text in (b"$", b"+"):
        last = None if stream is None or text == b"$" else next(stream.entries_backwards(), None)
        if last is not None:
            return before(last.id) or ID_MIN
        return ID_MIN if stream is None else stream.last_id
    if text == b">":
        raise errors.generic(
            "The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option."
        )
    return parse_id(text)
