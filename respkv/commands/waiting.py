"""Describes blocking commands, such as BLPOP, to the rest of the server.

The functions that implement those commands never block: they return null if there is no data, which is the final reply
in MULTI and in scripts. Otherwise the server blocks the client, and the Raft leader of the key's shard retries the
command when the key has data.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from typing import Final, NamedTuple

from respkv.commands.core.args import double, pop_count
from respkv.commands.core.table import resolve, spec_keys
from respkv.commands.streams.stream_groups import claimable, claimable_at_ms, find_group, note_poll
from respkv.commands.streams.stream_ids import after, format_id, parse_id
from respkv.commands.streams.streams import read_from, reading_of
from respkv.constants.version import version_number
from respkv.keyspace.collections.lists import ListValue
from respkv.keyspace.collections.sorted_sets import SortedSetValue
from respkv.keyspace.collections.streams import Group, StreamValue
from respkv.keyspace.db import Db
from respkv.keyspace.values import LIST, SORTED_SET, STREAM
from respkv.replies import errors
from respkv.replies.reply import PairMap, RespError

UNLIMITED: Final = 1 << 63
_CLAIMABLE_COUNTED_MAX: Final = 100  # each one is a lookup; claiming them causes the next count
_SECONDS_END: Final = (1 << 63) / 1000
_TIMEOUT_FIRST: Final = frozenset(("blmpop", "bzmpop"))  # their timeout is the first argument, not the last
_KEY_COUNT_AT: Final = {"lmpop": 1, "zmpop": 1, "blmpop": 2, "bzmpop": 2}  # the index of `numkeys`
_POPPED_TYPES: Final = {"list": LIST, "sorted-set": SORTED_SET}


class Wait(NamedTuple):
    """What a blocking command waits for: data at any of `keys`, for at most `timeout_s` (0 means forever).

    With `needs_group`, the command stops waiting if its stream or consumer group is gone.
    """

    keys: Sequence[bytes]
    timeout_s: float
    needs_group: bool = False


def wait_of(args: Sequence[bytes]) -> Wait | None:
    """Returns what the command waits for, or None if it never blocks. Raises RespError for invalid arguments."""
    spec = resolve(args)
    if "blocking" not in spec.flags:
        return None
    if spec.routing.reads_streams:
        reading = reading_of(args)
        if reading.block_ms is None:
            return None
        return Wait(reading.keys, reading.block_ms / 1000, needs_group=spec.name == "xreadgroup")
    keys = spec_keys(spec, args)
    if not keys:  # the key count is wrong, so the command fails immediately
        return None
    timeout_s = seconds(args[1 if spec.name in _TIMEOUT_FIRST else -1])
    return Wait(keys[:1] if spec.routing.moves_element else keys, timeout_s)


class Condition(NamedTuple):
    """What a blocked command needs from one key.

    If one command finds no data at the key, other commands with an equal condition would find none either.

    Attributes:
        type: the value type that the command reads.
        after_id: for XREAD, the ID that an entry must exceed.
        group: for XREADGROUP, the consumer group.
        claim_ms: for XREADGROUP with CLAIM, the minimum idle time.
    """

    type: int
    after_id: bytes = b""
    group: bytes | None = None
    claim_ms: int | None = None

    def may_hold(self, db: Db, key: bytes) -> bool:
        """Whether `key` may now have data for the blocked command. This is much cheaper than executing the command.

        It is also true for an XREADGROUP whose stream or group is gone, so that the command is retried and fails.
        """
        if db.type_of(key) != self.type:
            return self.group is not None
        if self.type != STREAM or self.claim_ms is not None:
            return True
        stream = db.collection(StreamValue, key)
        assert stream is not None
        if self.group is None:
            return stream.last_id > self.after_id
        group = stream.group(self.group)
        return group is None or stream.last_id > group.last_id

    def holds(self, db: Db, key: bytes) -> bool:
        """Whether the blocked command would get an element, a stream entry or an error from `key`."""
        found = db.type_of(key)
        if found != self.type:
            return bool(found) or self.group is not None
        stream = db.collection(StreamValue, key) if found == STREAM else None
        if stream is None:
            return True
        last_read = self.after_id
        if self.group is not None:
            group = stream.group(self.group)
            if group is None or self._count_claimable(db, stream, group, 1):
                return True
            last_read = group.last_id
        last = next(stream.entries_backwards(), None)
        return last is not None and last.id > last_read

    def supply(self, db: Db, key: bytes) -> int | None:
        """Returns how many elements or entries `key` has for a pop or XREADGROUP, or None if the group is gone."""
        if db.type_of(key) != self.type:
            return 0 if self.group is None else None
        if self.group is None:
            value = db.collection(ListValue, key) if self.type == LIST else db.collection(SortedSetValue, key)
            return len(value or ())
        stream = db.collection(StreamValue, key)
        assert stream is not None
        group = stream.group(self.group)
        if group is None:
            return None
        start = after(group.last_id) if stream.last_id > group.last_id else None
        new = 0 if start is None else len(stream) - stream.count_before(start)
        return new + self._count_claimable(db, stream, group, _CLAIMABLE_COUNTED_MAX)

    def _count_claimable(self, db: Db, stream: StreamValue, group: Group, count_max: int) -> int:
        if self.claim_ms is None:
            return 0
        return sum(1 for _ in islice(claimable(db, stream, group, self.claim_ms), count_max))

    def claim_time_ms(self, db: Db, key: bytes) -> int | None:
        """Returns when an XREADGROUP with CLAIM may find an idle entry at `key`, or None if that needs a write."""
        if self.claim_ms is None or db.type_of(key) != STREAM:
            return None
        stream = db.collection(StreamValue, key)
        assert stream is not None
        group = stream.group(self.group or b"")
        return None if group is None else claimable_at_ms(db, stream, group, self.claim_ms)


def demand_of(args: Sequence[bytes]) -> int:
    """Returns the most elements or entries that a blocking command consumes from one key. XREAD consumes none."""
    spec = resolve(args)
    if spec.routing.reads_streams:
        return (reading_of(args).limit or UNLIMITED) if spec.is_write else 0
    try:
        return pop_count(args[4 + int(args[2]) :]) if spec.name in _TIMEOUT_FIRST else 1
    except RespError:  # the command fails when it is executed
        return 0


def conditions_of(args: Sequence[bytes], wait: Wait) -> dict[bytes, Condition]:
    """Returns the condition for each key that the blocked command `args` waits for. `wait` is `wait_of(args)`.

    XREAD's `$` and `+` must already be replaced with explicit IDs (`resolve_stream_ids`).
    """
    spec = resolve(args)
    if not spec.routing.reads_streams:
        return dict.fromkeys(wait.keys, Condition(_POPPED_TYPES[spec.group]))
    reading = reading_of(args)
    if wait.needs_group:
        return dict.fromkeys(wait.keys, Condition(STREAM, group=reading.group, claim_ms=reading.claim_ms))
    starts = sorted(zip(map(parse_id, reading.ids), reading.keys, strict=True), reverse=True)
    return {key: Condition(STREAM, after_id) for after_id, key in starts}  # a repeated key keeps its lowest ID


def resolve_stream_ids(db: Db, args: list[bytes]) -> list[bytes]:
    """Replaces XREAD's `$` and `+` with the IDs that they denote now, so that a retry waits for the same entries."""
    if resolve(args).name != "xread":
        return args
    reading = reading_of(args)
    streams = (db.collection(StreamValue, key) for key in reading.keys)
    ids = list(map(format_id, map(read_from, streams, reading.ids)))
    return [*args[: -len(ids)], *ids]


def seconds(text: bytes) -> float:
    """Parses a timeout in seconds. Raises RespError."""
    try:
        timeout_s = double(text)
    except RespError:
        raise errors.generic("timeout is not a float or out of range") from None
    if not -0.001 < timeout_s < _SECONDS_END:  # Redis rounds up to ms, and huge values overflow
        raise errors.generic("timeout is negative")
    return max(timeout_s, 0.0)


def group_deleted_error(error: RespError, redis_version: str, *, has_stream: bool) -> RespError:
    """Returns the reply to a blocked XREADGROUP whose group, or whole stream, has been deleted.

    `error` is the result of executing it again, which is what Redis does from 7.2 on.
    """
    if version_number(redis_version) >= 0x07_02_00:
        return error
    if has_stream:
        return RespError("NOGROUP the consumer group this client was blocked on no longer exists")
    return RespError("UNBLOCKED the stream key no longer exists")


def for_key(args: Sequence[bytes], key: bytes) -> list[bytes]:
    """Rewrites a blocking pop so that it names only `key`. BLMOVE, BRPOPLPUSH, XREAD and XREADGROUP are unchanged."""
    routing = resolve(args).routing
    return list(args) if routing.moves_element or routing.reads_streams else with_keys(args, [key])


def with_keys(args: Sequence[bytes], keys: Sequence[bytes]) -> list[bytes]:
    """Rewrites a command that pops from the first non-empty key, such as BLPOP or ZMPOP, to name only `keys`."""
    count_at = _KEY_COUNT_AT.get(resolve(args).name)
    if count_at is None:
        return [args[0], *keys, args[-1]]
    return [*args[:count_at], b"%d" % len(keys), *keys, *args[count_at + 1 + int(args[count_at]) :]]


def with_streams(args: Sequence[bytes], streams: Sequence[tuple[bytes, bytes]]) -> list[bytes]:
    """Rewrites a valid XREAD or XREADGROUP so that it reads only `streams`, which are (key, ID) pairs."""
    options = args[: -2 * len(reading_of(args).keys)]
    return [*options, *(key for key, _ in streams), *(entry_id for _, entry_id in streams)]


def has_effect(db: Db, args: Sequence[bytes]) -> bool:
    """Whether a blocking command would return data or an error, or create a consumer. It writes nothing.

    An XREADGROUP without an effect is not executed, so it counts as its consumer's poll here.
    """
    wait = wait_of(args)
    if wait is None or any(each.holds(db, key) for key, each in conditions_of(args, wait).items()):
        return True
    db.note_uses(wait.keys)
    if not wait.needs_group:
        return False
    reading = reading_of(args)
    for key in wait.keys:
        stream, group = find_group(db, key, reading.group or b"")
        if stream.consumer(group, reading.consumer) is None:
            return True
        note_poll(db, stream, group, reading.consumer, key)
    return False


def noack_ids(args: Sequence[bytes], reply: object) -> list[tuple[bytes, list[bytes]]]:
    """Returns each stream with the IDs that an XREADGROUP with NOACK has consumed. No pending entry records them."""
    if resolve(args).name != "xreadgroup" or not isinstance(reply, PairMap) or not reading_of(args).acknowledges:
        return []
    return [(key, [entry[0] for entry in entries]) for key, entries in reply.pairs]


def undo_pop_command(args: Sequence[bytes], reply: object) -> list[bytes] | None:
    """Returns the command that undoes a blocking pop whose client disconnected before it received `reply`.

    Returns None if nothing was popped, or if the command moves an element or reads a stream.
    """
    spec = resolve(args)
    if spec.routing.moves_element or spec.routing.reads_streams or not isinstance(reply, list):
        return None
    name, (key, found, *score) = spec.name, reply
    if name in {"blpop", "brpop"}:
        return [b"LPUSH" if name == "blpop" else b"RPUSH", key, found]
    if name == "blmpop":
        side = args[3 + int(args[2])].upper()
        return [b"LPUSH" if side == b"LEFT" else b"RPUSH", key, *reversed(found)]
    pairs = found if name == "bzmpop" else [[found, *score]]
    return [b"ZADD", key, *[word for member, value in pairs for word in (b"%.17g" % value, member)]]
