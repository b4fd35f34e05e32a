"""Implements the commands whose keys are on several shards, in terms of commands on single shards.

A command that moves or pops elements becomes a few single-key commands, so its collections are not copied. Any other
command runs unchanged on one shard, with copies of its other keys (see `sources`).

A command must return the same errors as when all its keys are on one shard. Arguments are therefore validated by
executing the command, or a part of it, on a shard on which it can have no effect.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from respkv.commands.containers.lists import is_left
from respkv.commands.core.args import database
from respkv.commands.core.table import Spec
from respkv.commands.keys.transfer import check_swappable
from respkv.commands.streams.streams import read_reply, reading_of
from respkv.commands.waiting import wait_of, with_streams
from respkv.keyspace.suspension import in_chunks
from respkv.keyspace.values import LIST, SET
from respkv.replies import errors
from respkv.replies.reply import NULL_ARRAY, OK, PairMap, Reply, RespError
from respkv.scripting import Ended
from respkv.shard.cross_shard import sources
from respkv.shard.cross_shard.round import Deferred
from respkv.shard.cross_shard.shards import Shards, by_shard, reply_of, submit_for
from respkv.shard.cross_shard.steps import (
    NO_EFFECT,
    CheckGroupRead,
    CheckJsonMset,
    Drop,
    DropIndex,
    Types,
    step_args,
)
from respkv.shard.protocol.cross_shard import COORDINATOR_SHARD


def execute(shards: Shards, spec: Spec, args: list[bytes], keys: Sequence[bytes]) -> Deferred:
    """Executes the command `args`, whose key arguments `keys` may be on several shards. Raises RespError."""
    if spec.name in _COMMANDS:
        return _COMMANDS[spec.name](shards, spec, args, keys)
    if spec.routing.uses_indexes and spec.is_write:
        _drop_partial_indexes(shards)
    if spec.fan_out is not None:
        return shards.fan_out(spec, args)
    return sources.with_copies(shards, spec, args, keys)


def _types(shards: Shards, keys: Iterable[bytes]) -> dict[bytes, int]:
    """Returns each key's type code (such as `LIST`), or 0 if it is absent. Also waits for all submitted commands."""
    asked = [(own, shards.submit(shard, step_args(Types(own)))) for shard, own in by_shard(shards, keys).items()]
    shards.wait()
    return {key: kind for own, reply in asked for key, kind in zip(own, reply_of(reply), strict=True)}


# -- commands that rename a key


def _rename(shards: Shards, spec: Spec, args: list[bytes], keys: Sequence[bytes]) -> Deferred:
    renamed = sources.with_copies(shards, spec, args, keys)
    shards.wait()
    if renamed() in (OK, 1):
        submit_for(shards, keys[0], step_args(Drop(keys[0])))
    return renamed


# -- commands that move or pop elements


def _pop_first(shards: Shards, _spec: Spec, args: list[bytes], keys: Sequence[bytes]) -> Deferred:
    """Executes LMPOP, BLPOP or the like unchanged, on the shard of its first existing key.

    That shard finds none of the earlier keys, so it pops from the right one.
    """
    types = _types(shards, keys)
    key = next(filter(types.get, keys), None)
    if key is None:
        return _find_nothing(shards, args, keys)
    return sources.execute_on(shards, shards.shard_of(key), args, keys, [])


def _find_nothing(shards: Shards, args: list[bytes], keys: Sequence[bytes]) -> Deferred:
    """Executes a pop or move whose sources are absent. On a participant, it would make the round commit."""
    return sources.execute_on(shards, COORDINATOR_SHARD, args, keys, [])


def _check_move(shards: Shards, args: list[bytes], keys: Sequence[bytes], kind: int) -> Deferred | None:
    """Checks that the keys of LMOVE or SMOVE are of type `kind`. Raises RespError.

    Returns the command's reply if the source key is absent, or None if the move should proceed.
    """
    types = _types(shards, keys)
    if not types[keys[0]]:
        return _find_nothing(shards, args, keys)
    if not set(types.values()) <= {0, kind}:
        raise errors.wrong_type()
    return None


def _move_item(shards: Shards, spec: Spec, args: list[bytes], keys: Sequence[bytes]) -> Deferred:
    from_left, to_left = (False, True) if spec.name.endswith("rpoplpush") else map(is_left, args[3:5])
    wait_of(args)  # raises for an invalid timeout
    if (nothing := _check_move(shards, args, keys, LIST)) is not None:
        return nothing
    popped = submit_for(shards, keys[0], [b"LPOP" if from_left else b"RPOP", keys[0]])
    shards.wait()
    pushed = submit_for(shards, keys[1], [b"LPUSH" if to_left else b"RPUSH", keys[1], reply_of(popped)])
    return lambda: _unless_failed(pushed, popped())


def _move_member(shards: Shards, _spec: Spec, args: list[bytes], keys: Sequence[bytes]) -> Deferred:
    if (nothing := _check_move(shards, args, keys, SET)) is not None:
        return nothing
    removed = submit_for(shards, keys[0], [b"SREM", keys[0], args[3]])
    shards.wait()
    if not reply_of(removed):
        return removed
    added = submit_for(shards, keys[1], [b"SADD", keys[1], args[3]])
    return lambda: _unless_failed(added, 1)


def _unless_failed(last_part: Deferred, reply: Reply) -> Reply:
    """Returns `reply` if the last part of a command has succeeded. Otherwise aborts the whole transaction."""
    if isinstance(error := last_part(), RespError):
        raise Ended(error)
    return reply


# -- commands that write all their keys or none


def _set_all(
    shards: Shards, pairs: list[bytes], must_exist: bool | None, command_for: Callable[[list[bytes]], list[bytes]]
) -> Deferred:
    """Sets all of `pairs` (alternating keys and values), or none if a key fails the condition `must_exist`.

    `must_exist` is True for XX, False for NX, and None for no condition. `command_for` builds the command that sets the
    given pairs on one shard.
    """
    rows = list(zip(pairs[::2], pairs[1::2], strict=True))
    if must_exist is not None:
        types = _types(shards, pairs[::2])
        for key, value in rows:
            if bool(types[key]) != must_exist:
                return submit_for(shards, key, command_for([key, value]))
    own: dict[int, list[bytes]] = {}
    for key, value in rows:
        own.setdefault(shards.shard_of(key), []).extend((key, value))
    parts = [shards.submit(shard, command_for(words)) for shard, words in own.items()]
    return lambda: all_or_nothing([part() for part in parts])[0]


def all_or_nothing(replies: list[Reply]) -> list[Reply]:
    """Returns the replies to the parts of a write. Aborts the whole transaction if only some of them are errors."""
    failed = [reply for reply in replies if isinstance(reply, RespError)]
    if 0 < len(failed) < len(replies):
        raise Ended(failed[0])
    return replies


def _msetnx(shards: Shards, _spec: Spec, args: list[bytes], _keys: Sequence[bytes]) -> Deferred:
    if len(args) % 2 == 0:
        raise errors.arity("msetnx")
    return _set_all(shards, args[1:], False, lambda pairs: [args[0], *pairs])


def _msetex(shards: Shards, _spec: Spec, args: list[bytes], keys: Sequence[bytes]) -> Deferred:
    end = 2 + 2 * len(keys)
    options = args[end:]
    words = {option.upper() for option in options}
    must_exist = None if words.isdisjoint((b"NX", b"XX")) else b"XX" in words
    return _set_all(
        shards, args[2:end], must_exist, lambda pairs: [args[0], b"%d" % (len(pairs) // 2), *pairs, *options]
    )


def _json_mset(shards: Shards, spec: Spec, args: list[bytes], _keys: Sequence[bytes]) -> Deferred:
    """Validates every shard's part first, so that an error fails only this command and not its whole transaction."""
    if len(args) % 3 != 1:
        raise errors.arity(spec.name)
    parts: dict[int, list[bytes]] = {}
    for chunk in in_chunks(range(1, len(args), 3), shards.check):
        for at in chunk:
            parts.setdefault(shards.shard_of(args[at]), [args[0]]).extend(args[at : at + 3])
    checks = [shards.submit(shard, step_args(CheckJsonMset(part))) for shard, part in parts.items()]
    shards.wait()
    for check in checks:
        reply_of(check)
    return shards.fan_out(spec, args)


def _swapdb(shards: Shards, spec: Spec, args: list[bytes], _keys: Sequence[bytes]) -> Deferred:
    """Swaps two databases on every shard. This rewrites their keys, so it fails if any shard has too many."""
    databases = [shards.in_database(number) for number in dict.fromkeys(map(database, args[1:]))]
    sizes = [[each.submit(shard, [b"DBSIZE"]) for each in databases] for shard in shards.owning]
    shards.wait()
    for own in sizes if len(databases) > 1 else ():
        check_swappable(sum(map(reply_of, own)))
    return shards.fan_out(spec, args)


def _drop_partial_indexes(shards: Shards) -> None:
    """Drops the search indexes that some shard lacks, which clients already see as absent.

    In the cluster view, FLUSHALL drops the indexes of only some shards.
    """
    listed = [shards.submit(shard, [b"FT._LIST"]) for shard in shards.owning]
    shards.wait()
    names = [set(reply_of(each).items) for each in listed]
    complete = set.intersection(*names)
    for shard, own in zip(shards.owning, names, strict=True):
        for name in sorted(own - complete):
            shards.submit(shard, step_args(DropIndex(name)))


# -- streams


def _read_streams(shards: Shards, spec: Spec, args: list[bytes], _keys: Sequence[bytes]) -> Deferred:
    """Executes XREAD or XREADGROUP per stream. No consumer group advances unless all streams are valid."""
    reads = split_stream_read(args)
    if spec.is_write:
        checks = [submit_for(shards, key, step_args(CheckGroupRead(read))) for key, read in reads]
        shards.wait()
        if set(map(reply_of, checks)) == {NO_EFFECT}:  # on a participant, the command would make the round commit
            return lambda: NULL_ARRAY
    parts = [submit_for(shards, key, read) for key, read in reads]
    return lambda: join_stream_reads([part() for part in parts])


def split_stream_read(args: list[bytes]) -> list[tuple[bytes, list[bytes]]]:
    """Splits XREAD or XREADGROUP into one command per stream, and returns each with its key. Raises RespError."""
    reading = reading_of(args)
    return [(stream[0], with_streams(args, [stream])) for stream in zip(reading.keys, reading.ids, strict=True)]


def join_stream_reads(replies: list[Reply]) -> Reply:
    """Combines the replies to the commands from `split_stream_read`. The first error, if any, replaces them all."""
    pairs = [pair for reply in replies if isinstance(reply, PairMap) for pair in reply.pairs]
    return next((reply for reply in replies if isinstance(reply, RespError)), read_reply(pairs))


_COMMANDS: Final[dict[str, Callable[[Shards, Spec, list[bytes], Sequence[bytes]], Deferred]]] = {
    **dict.fromkeys(("rename", "renamenx"), _rename),
    **dict.fromkeys(("sort", "sort_ro"), sources.sort),
    **dict.fromkeys(("sinter", "sintercard", "sdiff", "zinter", "zintercard", "zdiff"), sources.at_largest_source),
    **dict.fromkeys(sources.STORE_EVENTS.keys() - {"sort"}, sources.at_largest_source),
    **dict.fromkeys(("lmpop", "blmpop", "blpop", "brpop", "zmpop", "bzmpop", "bzpopmin", "bzpopmax"), _pop_first),
    **dict.fromkeys(("lmove", "blmove", "rpoplpush", "brpoplpush"), _move_item),
    **dict.fromkeys(("xread", "xreadgroup"), _read_streams),
    "smove": _move_member,
    "msetnx": _msetnx,
    "msetex": _msetex,
    "json.mset": _json_mset,
    "swapdb": _swapdb,
}
