"""Implements the commands whose keys are on several shards, in terms of commands on single shards.

A command that moves or pops elements becomes a few single-key commands, so its collections are not copied. Any other
command runs unchanged on the shard of its destination key, with temporary copies of its other keys.

A command must return the same errors as when all its keys are on one shard. Arguments are therefore validated by
executing the command, or a part of it, on a shard on which it can have no effect.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, Protocol

from respkv import errors
from respkv.commands.access import keys_and_access
from respkv.commands.containers.lists import is_left
from respkv.commands.core.args import database
from respkv.commands.core.table import Spec
from respkv.commands.keys.sort import indirect_key_option
from respkv.commands.keys.transfer import check_swappable
from respkv.commands.streams.streams import read_reply, reading_of
from respkv.commands.waiting import with_streams
from respkv.keyspace.suspension import in_chunks
from respkv.keyspace.values import LIST, SET
from respkv.reply import OK, PairMap, Reply, RespError
from respkv.scripting import Ended
from respkv.shard.cross_shard.round import Deferred
from respkv.shard.cross_shard.steps import (
    CheckGroupRead,
    CheckJsonMset,
    Copy,
    CopyOut,
    Drop,
    DropIndex,
    IndirectKeys,
    Types,
    WithCopies,
    check_copied,
    step_args,
)


class Shards(Protocol):
    """Executes the single-shard commands into which one cross-shard command is split, in the client's database."""

    def shard_of(self, key: bytes) -> int: ...

    def submit(self, shard: int, args: list[bytes]) -> Deferred:
        """Executes `args` on `shard`, now or later, after the commands submitted to that shard before."""

    def fan_out(self, spec: Spec, args: list[bytes]) -> Deferred:
        """Executes a command with independent per-shard parts, such as MSET or DBSIZE, and merges their replies."""

    def in_database(self, number: int) -> Shards:
        """Returns the same interface for another database."""

    @property
    def owning(self) -> Sequence[int]:
        """The shards that own slots."""

    @property
    def copied_bytes_max(self) -> int:
        """The limit on the values that the command may copy from other shards."""

    def wait(self) -> None:
        """Waits until every submitted command has its reply."""

    def check(self) -> None:
        """Lets the event loop run if the command has used up its time slice."""


def execute(shards: Shards, spec: Spec, args: list[bytes], keys: Sequence[bytes]) -> Deferred:
    """Executes the command `args`, whose key arguments `keys` may be on several shards. Raises RespError."""
    if spec.name in _COMMANDS:
        return _COMMANDS[spec.name](shards, spec, args, keys)
    if spec.routing.uses_indexes and spec.is_write:
        _drop_partial_indexes(shards)
    if spec.fan_out is not None:
        return shards.fan_out(spec, args)
    return _with_copies(shards, spec, args, keys)


def _on(shards: Shards, key: bytes, args: list[bytes]) -> Deferred:
    return shards.submit(shards.shard_of(key), args)


def _checked(deferred: Deferred) -> Any:
    """Returns the reply to a submitted command, after `Shards.wait`. Raises it if it is an error."""
    reply = deferred()
    if isinstance(reply, RespError):
        raise reply
    return reply


def _by_shard(shards: Shards, keys: Iterable[bytes]) -> dict[int, list[bytes]]:
    found: dict[int, list[bytes]] = {}
    for chunk in in_chunks(dict.fromkeys(keys), shards.check):
        for key in chunk:
            found.setdefault(shards.shard_of(key), []).append(key)
    return found


def _types(shards: Shards, keys: Iterable[bytes]) -> dict[bytes, int]:
    """Returns each key's type code (such as `LIST`), or 0 if it is absent. Also waits for all submitted commands."""
    asked = [(own, shards.submit(shard, step_args(Types(own)))) for shard, own in _by_shard(shards, keys).items()]
    shards.wait()
    return {key: kind for own, reply in asked for key, kind in zip(own, _checked(reply), strict=True)}


# -- commands that run with copies of their source keys


def _with_copies(shards: Shards, spec: Spec, args: list[bytes], keys: Sequence[bytes]) -> Deferred:
    """Executes a command on the shard of the key that it writes, or else of its first key.

    Those of `keys` that belong to other shards are copied to that shard for the duration of the command.
    """
    destinations = [args[at] for at, access in keys_and_access(spec, args) if access[0] != "RO"]
    home = shards.shard_of(destinations[-1] if destinations else keys[0])
    sources = _by_shard(shards, keys)
    copied = [shards.submit(shard, step_args(CopyOut(own))) for shard, own in sources.items() if shard != home]
    shards.wait()
    copies = [(key, payload, at_ms) for reply in copied for key, payload, at_ms in _checked(reply)]
    check_copied(sum(len(payload) for _, payload, _ in copies), shards.copied_bytes_max)
    return _execute_on(shards, home, args, keys, copies)


def _execute_on(shards: Shards, home: int, args: list[bytes], keys: Sequence[bytes], copies: list[Copy]) -> Deferred:
    """Executes a command on the shard `home`, where its `keys` of other shards are absent unless they have a copy."""
    copied = {key for key, _, _ in copies}
    others = _by_shard(shards, (key for key in keys if key not in copied))
    absent = [key for shard, own in others.items() if shard != home for key in own]
    return shards.submit(home, step_args(WithCopies(copies, absent), args))


def _rename(shards: Shards, spec: Spec, args: list[bytes], keys: Sequence[bytes]) -> Deferred:
    renamed = _with_copies(shards, spec, args, keys)
    shards.wait()
    if renamed() in (OK, 1):
        _on(shards, keys[0], step_args(Drop(keys[0])))
    return renamed


def _sort(shards: Shards, spec: Spec, args: list[bytes], keys: Sequence[bytes]) -> Deferred:
    if indirect_key_option(spec, args) is None:
        return _with_copies(shards, spec, args, keys)
    derived = _on(shards, keys[0], step_args(IndirectKeys(args)))
    shards.wait()
    return _with_copies(shards, spec, args, [*keys, *_checked(derived)])


# -- commands that move or pop elements


def _pop_first(shards: Shards, _spec: Spec, args: list[bytes], keys: Sequence[bytes]) -> Deferred:
    """Executes LMPOP, BLPOP or the like unchanged, on the shard of its first existing key.

    That shard finds none of the earlier keys, so it pops from the right one.
    """
    types = _types(shards, keys)
    key = next(filter(types.get, keys), keys[0])
    return _execute_on(shards, shards.shard_of(key), args, keys, [])


def _check_move(shards: Shards, args: list[bytes], keys: Sequence[bytes], kind: int) -> Deferred | None:
    """Validates LMOVE or SMOVE, whose keys must be of type `kind`. Raises RespError.

    Returns the command's reply if the source key is absent, or None if the move should proceed.
    """
    without_source = _execute_on(shards, shards.shard_of(keys[1]), args, keys, [])
    types = _types(shards, keys)
    _checked(without_source)
    if not types[keys[0]]:
        return without_source
    if not set(types.values()) <= {0, kind}:
        raise errors.wrong_type()
    return None


def _move_item(shards: Shards, spec: Spec, args: list[bytes], keys: Sequence[bytes]) -> Deferred:
    if (nothing := _check_move(shards, args, keys, LIST)) is not None:
        return nothing
    from_left, to_left = (False, True) if spec.name.endswith("rpoplpush") else map(is_left, args[3:5])
    popped = _on(shards, keys[0], [b"LPOP" if from_left else b"RPOP", keys[0]])
    shards.wait()
    pushed = _on(shards, keys[1], [b"LPUSH" if to_left else b"RPUSH", keys[1], _checked(popped)])
    return lambda: _unless_failed(pushed, popped())


def _move_member(shards: Shards, _spec: Spec, args: list[bytes], keys: Sequence[bytes]) -> Deferred:
    if (nothing := _check_move(shards, args, keys, SET)) is not None:
        return nothing
    removed = _on(shards, keys[0], [b"SREM", keys[0], args[3]])
    shards.wait()
    if not _checked(removed):
        return removed
    added = _on(shards, keys[1], [b"SADD", keys[1], args[3]])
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
                return _on(shards, key, command_for([key, value]))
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
        _checked(check)
    return shards.fan_out(spec, args)


def _swapdb(shards: Shards, spec: Spec, args: list[bytes], _keys: Sequence[bytes]) -> Deferred:
    """Swaps two databases on every shard. This rewrites their keys, so it fails if any shard has too many."""
    databases = [shards.in_database(number) for number in dict.fromkeys(map(database, args[1:]))]
    sizes = [[each.submit(shard, [b"DBSIZE"]) for each in databases] for shard in shards.owning]
    shards.wait()
    for own in sizes if len(databases) > 1 else ():
        check_swappable(sum(map(_checked, own)))
    return shards.fan_out(spec, args)


def _drop_partial_indexes(shards: Shards) -> None:
    """Drops the search indexes that some shard lacks, which clients already see as absent.

    In the cluster view, FLUSHALL drops the indexes of only some shards.
    """
    listed = [shards.submit(shard, [b"FT._LIST"]) for shard in shards.owning]
    shards.wait()
    names = [set(_checked(each).items) for each in listed]
    complete = set.intersection(*names)
    for shard, own in zip(shards.owning, names, strict=True):
        for name in sorted(own - complete):
            shards.submit(shard, step_args(DropIndex(name)))


# -- streams


def _read_streams(shards: Shards, spec: Spec, args: list[bytes], _keys: Sequence[bytes]) -> Deferred:
    """Executes XREAD or XREADGROUP per stream. No consumer group advances unless all streams are valid."""
    reads = split_stream_read(args)
    if spec.is_write:
        checks = [_on(shards, key, step_args(CheckGroupRead(read))) for key, read in reads]
        shards.wait()
        for check in checks:
            _checked(check)
    parts = [_on(shards, key, read) for key, read in reads]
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
    **dict.fromkeys(("sort", "sort_ro"), _sort),
    **dict.fromkeys(("lmpop", "blmpop", "blpop", "brpop", "zmpop", "bzmpop", "bzpopmin", "bzpopmax"), _pop_first),
    **dict.fromkeys(("lmove", "blmove", "rpoplpush", "brpoplpush"), _move_item),
    **dict.fromkeys(("xread", "xreadgroup"), _read_streams),
    "smove": _move_member,
    "msetnx": _msetnx,
    "msetex": _msetex,
    "json.mset": _json_mset,
    "swapdb": _swapdb,
}
