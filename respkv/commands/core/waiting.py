"""Commands that wait for a key to have something (BLPOP and the like), as the rest of the server sees them.

Their functions never wait: they answer null where there is nothing. So it is in MULTI and in scripts. Elsewhere
`respkv.server.dispatch.blocking` has them wait, and `respkv.shard.pipeline.blocked` serves them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from respkv import errors
from respkv.commands.core.args import double
from respkv.commands.core.table import resolve, spec_keys
from respkv.commands.streams.stream_ids import shown
from respkv.commands.streams.streams import read_from, reading_of
from respkv.keyspace.db import Db
from respkv.reply import RespError

_SECONDS_END: Final = (1 << 63) / 1000
_FIRST: Final = frozenset(("blmpop", "bzmpop"))  # those with the time behind their name; all others end with it
_MOVES: Final = frozenset(("blmove", "brpoplpush"))  # they wait for the first key only
_READS: Final = frozenset(("xread", "xreadgroup"))  # they read all of their keys, and wait only with BLOCK


class Wait(NamedTuple):
    """What a command waits for: any of `keys` to have something, `timeout_s` at the most (0: for ever).

    `needs_group`: it does not wait for keys that cannot have anything for it.
    """

    keys: Sequence[bytes]
    timeout_s: float
    needs_group: bool = False


def wait_of(args: Sequence[bytes]) -> Wait | None:
    """None if this command never waits. Raises RespError: the time is none, or the command cannot be."""
    spec = resolve(args)
    if "blocking" not in spec.flags:
        return None
    if spec.name in _READS:
        reading = reading_of(args)
        if reading.block_ms is None:
            return None
        return Wait(reading.keys, reading.block_ms / 1000, needs_group=spec.name == "xreadgroup")
    keys = spec_keys(spec, args)
    if not keys:  # there are not as many as it says: it is refused at once
        return None
    return Wait(keys[:1] if spec.name in _MOVES else keys, seconds(args[1 if spec.name in _FIRST else -1]))


def from_now_on(db: Db, args: list[bytes]) -> list[bytes]:
    """The command that waits for what this one would have waited for if it had been run now: `$` is an id."""
    if resolve(args).name != "xread":
        return args
    reading = reading_of(args)
    ids = [shown(read_from(db, key, text)) for key, text in zip(reading.keys, reading.ids, strict=True)]
    return [*args[: -len(ids)], *ids]


def seconds(text: bytes) -> float:
    """A time in seconds. Raises RespError."""
    try:
        timeout_s = double(text)
    except RespError:
        raise errors.generic("timeout is not a float or out of range") from None
    if not -0.001 < timeout_s < _SECONDS_END:  # Redis rounds up to milliseconds, and has what is too large overflow
        raise errors.generic("timeout is negative")
    return max(timeout_s, 0.0)


def without_group(has_stream: bool) -> RespError:
    """What XREADGROUP answers when the group is gone for which it waits, with the stream or without it."""
    if has_stream:
        return RespError("NOGROUP the consumer group this client was blocked on no longer exists")
    return RespError("UNBLOCKED the stream key no longer exists")


def for_key(args: Sequence[bytes], key: bytes) -> list[bytes]:
    """The command as if it waited for `key` alone."""
    name = resolve(args).name
    if name in _MOVES or name in _READS:
        return list(args)
    if name in _FIRST:
        return [*args[:2], b"1", key, *args[3 + int(args[2]) :]]
    return [args[0], key, args[-1]]


def gives_back(args: Sequence[bytes], reply: object) -> list[bytes] | None:
    """The command that puts back what was taken for a client that has gone; None if nothing was taken for it."""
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
