"""Describes blocking commands, such as BLPOP, to the rest of the server.

The command functions never block: they return null if there is no data, which is the final reply in MULTI and in
scripts. Otherwise the server blocks the client, and the shard's leader retries the command when a key has data.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from respkv import errors
from respkv.commands.core.args import double
from respkv.commands.core.table import resolve, spec_keys
from respkv.commands.streams.stream_ids import format_id
from respkv.commands.streams.streams import read_from, reading_of
from respkv.keyspace.db import Db
from respkv.reply import RespError

_SECONDS_END: Final = (1 << 63) / 1000
_TIMEOUT_FIRST: Final = frozenset(("blmpop", "bzmpop"))  # their timeout is the first argument, not the last
_MOVES: Final = frozenset(("blmove", "brpoplpush"))  # these wait for the source key only
_READS: Final = frozenset(("xread", "xreadgroup"))  # these read all their keys, and wait only with BLOCK


class Wait(NamedTuple):
    """A blocking condition: wait until any of `keys` has data, for at most `timeout_s` (0 means forever).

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
    if spec.name in _READS:
        reading = reading_of(args)
        if reading.block_ms is None:
            return None
        return Wait(reading.keys, reading.block_ms / 1000, needs_group=spec.name == "xreadgroup")
    keys = spec_keys(spec, args)
    if not keys:  # the key count is wrong, so the command fails immediately
        return None
    return Wait(keys[:1] if spec.name in _MOVES else keys, seconds(args[1 if spec.name in _TIMEOUT_FIRST else -1]))


def resolve_stream_ids(db: Db, args: list[bytes]) -> list[bytes]:
    """Replaces XREAD's `$` and `+` with the IDs that they denote now, so that a retry waits for the same entries."""
    if resolve(args).name != "xread":
        return args
    reading = reading_of(args)
    ids = [format_id(read_from(db, key, text)) for key, text in zip(reading.keys, reading.ids, strict=True)]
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


def group_deleted_error(has_stream: bool) -> RespError:
    """Returns the error for a blocked XREADGROUP whose group, or whole stream, has been deleted."""
    if has_stream:
        return RespError("NOGROUP the consumer group this client was blocked on no longer exists")
    return RespError("UNBLOCKED the stream key no longer exists")


def for_key(args: Sequence[bytes], key: bytes) -> list[bytes]:
    """Rewrites a blocking pop so that it names only `key`. Moves and stream reads are returned unchanged."""
    name = resolve(args).name
    if name in _MOVES or name in _READS:
        return list(args)
    if name in _TIMEOUT_FIRST:
        return [*args[:2], b"1", key, *args[3 + int(args[2]) :]]
    return [args[0], key, args[-1]]


def undo_pop_command(args: Sequence[bytes], reply: object) -> list[bytes] | None:
    """Returns the command that restores what was popped for a disconnected client, or None if nothing was popped."""
    name = resolve(args).name
    if name in _MOVES or name in _READS or isinstance(reply, RespError) or not isinstance(reply, list):
        return None
    key, found, *score = reply
    if name in {"blpop", "brpop"}:
        return [b"LPUSH" if name == "blpop" else b"RPUSH", key, found]
    if name == "blmpop":
        side = args[3 + int(args[2])].upper()
        return [b"LPUSH" if side == b"LEFT" else b"RPUSH", key, *reversed(found)]
    pairs = found if name == "bzmpop" else [[found, *score]]
    return [b"ZADD", key, *[word for member, value in pairs for word in (b"%.17g" % value, member)]]
