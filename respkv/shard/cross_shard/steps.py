"""*Command steps*: the internal operations that a cross-shard command executes on a single shard.

A step is sent to its shard as the argument list that `step_args` builds. The keys in a step belong to the database in
which it executes. A *key copy* is a temporary duplicate of another shard's key. It exists on this shard only while one
command runs, so that the command needs no cross-shard implementation of its own.

A step that *counts no lookups* leaves `keyspace_hits` and `keyspace_misses` unchanged.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import msgspec

from respkv import errors
from respkv.commands.core.context import VALUE_BYTES_MAX
from respkv.commands.documents.writes import plan_mset
from respkv.commands.keys.sort import indirect_keys
from respkv.commands.keys.transfer import payload_of, store_value
from respkv.commands.streams.stream_groups import check_group_read
from respkv.commands.streams.stream_ids import format_id
from respkv.commands.streams.streams import read_from, reading_of
from respkv.keyspace import rdb
from respkv.keyspace.db import NO_EXPIRY, Db
from respkv.keyspace.suspension import map_in_chunks
from respkv.keyspace.values import STRING
from respkv.reply import Reply, RespError
from respkv.reply_limit import SCALARS, Meter
from respkv.scripting import Ended
from respkv.search import catalog
from respkv.shard.cross_shard.messages import CHUNK_ARGUMENTS
from respkv.shard.protocol.cross_shard import STEP_OP
from respkv.shard.protocol.operations import can_read, keys_of
from respkv.shard.protocol.runs import command_of, sent_by
from respkv.shard.protocol.transaction import EXEC_OP, transaction_of
from respkv.shard.state.cross_shard_hooks import LocalShard

_MANY_KEYS_BYTES: Final = 32 << 10  # a smaller request is not examined by `names_many_keys`

Copy = tuple[bytes, bytes, int]
"""A key, its DUMP payload, and its expiry in Unix milliseconds or `NO_EXPIRY`."""


class _Step(msgspec.Struct, array_like=True, tag=True, gc=False):
    pass


class Types(_Step):
    """Replies with each key's type code (such as `STRING`), or 0 if it is absent. It counts no lookups."""

    keys: list[bytes]


class CopyOut(_Step):
    """Replies with the key, DUMP payload and expiry of each of the keys that exist."""

    keys: list[bytes]


class WithCopies(_Step):
    """Executes the command that `step_args` appended, and returns its reply.

    Meanwhile `copies` exist and the keys `absent` do not, whatever a slot migration has stored here under their names.
    """

    copies: list[Copy]
    absent: list[bytes]


class Drop(_Step):
    """Deletes a key without a keyspace event, after it has been renamed to a key of another shard."""

    key: bytes


class DropIndex(_Step):
    """Drops a search index that some other shard lacks, whichever permissions the client has."""

    name: bytes


class IndirectKeys(_Step):
    """Replies with the keys that the BY and GET patterns of the SORT `command` refer to. It counts no lookups."""

    command: list[bytes]


class CheckGroupRead(_Step):
    """Replies with the error that the XREADGROUP `command` would get, or null. It changes nothing."""

    command: list[bytes]


class CheckJsonMset(_Step):
    """Replies with the error that the JSON.MSET `command` would get, or null. It changes nothing."""

    command: list[bytes]


class StreamStart(_Step):
    """Replies with the ID after which XREAD reads the stream `key`, given `entry_id`, which may be `$` or `+`."""

    key: bytes
    entry_id: bytes


class TakeSnapshot(_Step):
    """Takes a snapshot of the shard for `respkv export`. Replies with this node's id and a token for fetching it."""


class SplitEffects(_Step):
    """Calls `SequenceHooks.split`. It needs protocol revision 1."""

    rank: int


class SendEffects(_Step):
    """Calls `SequenceHooks.send`. It needs protocol revision 1."""

    sequence: int


class EndRead(_Step):
    """Ends the last request of a read-only round, and does nothing itself. It needs protocol revision 3."""


NodeStep = TakeSnapshot | SplitEffects | SendEffects
"""The steps that need more of the node than the shard's data."""
Step = (
    Types
    | CopyOut
    | WithCopies
    | Drop
    | DropIndex
    | IndirectKeys
    | CheckGroupRead
    | CheckJsonMset
    | StreamStart
    | EndRead
    | NodeStep
)
_READING_STEPS: Final = (Types, CopyOut, IndirectKeys, CheckGroupRead, CheckJsonMset, StreamStart)

_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final[Callable[[bytes], Step]] = msgspec.msgpack.Decoder(Step).decode


def step_args(step: Step, command: Sequence[bytes] = ()) -> list[bytes]:
    """Builds the operation that executes `step`. `command` is the command for a `WithCopies` step to execute."""
    return [STEP_OP, _encode(step), *command]


def step_of(args: list[bytes]) -> Step:
    """Decodes the step in the operation `args`. Raises msgspec.DecodeError."""
    return _decode(args[1])


END_READ: Final = step_args(EndRead())
END_READ_SINCE_PROTOCOL: Final = 3


def only_reads(command: list[bytes]) -> bool:
    """Whether a command or step leaves the data unchanged, except that it may remove what has expired."""
    args = command_of(command)[1]
    if args[0] == EXEC_OP:  # it may only check watched keys
        return all(map(only_reads, transaction_of(args).commands))
    if args[0] != STEP_OP:
        return can_read(args)
    return can_read(args[2:]) if len(args) > 2 else isinstance(step_of(args), _READING_STEPS)


def names_many_keys(commands: list[list[bytes]], size: int) -> bool:
    """Whether a request of `size` bytes has a step with so many keys that handling them may block the event loop."""
    for command in commands if size >= _MANY_KEYS_BYTES else ():
        args = command_of(command)[1]
        match step_of(args) if args[0] == STEP_OP else None:
            case CopyOut(keys) | Types(keys) if len(keys) >= CHUNK_ARGUMENTS:
                return True
            case WithCopies(copies, absent) if len(copies) + len(absent) >= CHUNK_ARGUMENTS:
                return True
    return False


def metered(reply: Reply, meter: Meter) -> Reply:
    """Adds the size of `reply` to the total in `meter`, and returns `reply`. Raises `Ended` at the reply size limit."""
    if type(reply) in SCALARS:
        return reply
    if type(reply) is RespError and reply.is_oversize:
        raise Ended(RespError(reply.text))
    try:
        return meter.add(reply)
    except RespError as oversize:
        raise Ended(RespError(oversize.text)) from None


def note_use(db: Db, args: list[bytes], reply: Reply = None) -> None:
    """Counts the command or step `args` as a use of its keys for LRU and LFU eviction.

    For LFU that waits until it is applied, because an aborted round is executed again.
    """
    if db.usage is None:
        return
    number, command = command_of(args)
    if command[0] == STEP_OP:
        step, command = step_of(command), command[2:]
        if isinstance(step, CopyOut):
            command = [b"TOUCH", *step.keys]
    if command:
        keys = keys_of(sent_by(number, b"", command), accessed=True)
        if db.usage.lfu:
            db.when_applied(partial(db.usage.note_all, keys))
        else:
            db.usage.note_all(keys)


def run_step(local: LocalShard, db: Db, args: list[bytes], run_on_node: Callable[[NodeStep], Reply]) -> Reply:
    """Executes the step in the operation `args`, in the database `db`, and returns its reply.

    `local` executes ordinary commands on this shard. Raises `Ended` to abort the transaction.
    """
    try:
        match step := step_of(args):
            case Types():
                return map_in_chunks(db.type_of, step.keys, db.suspender.check)
            case CopyOut():
                return _copy_out(db, step.keys)
            case WithCopies():
                return _with_copies(local, db, step, args[2:])
            case Drop():
                return int(db.delete(step.key))
            case DropIndex():
                catalog.remove(db, catalog.find(db, step.name))
                return None
            case IndirectKeys():
                return list(indirect_keys(db, step.command))
            case CheckGroupRead():
                check_group_read(db, reading_of(step.command))
                return None
            case CheckJsonMset():
                plan_mset(db, step.command)
                return None
            case StreamStart():
                return format_id(read_from(db, step.key, step.entry_id))
            case EndRead():
                return None
            case _:
                return run_on_node(step)
    except RespError as error:
        return error.with_traceback(None)


def check_copied(size: int, bytes_max: int) -> None:
    """Raises `Ended` if the `size` bytes that a command copies from other shards exceed `bytes_max`."""
    if size > bytes_max:
        raise Ended(errors.copy_too_large(bytes_max))


def _copy_out(db: Db, keys: list[bytes]) -> list[Reply]:
    copies: list[Reply] = []
    size, bytes_max = 0, db.tunables.cross_shard_copy_bytes_max
    for key in keys:
        db.suspender.check()
        if not db.exists(key):
            continue
        if db.type_of(key) == STRING:
            check_copied(size + (db.string_length(key) or 0), bytes_max)
        elif (value := db.any_collection(key)) is not None and value.is_larger_than(bytes_max - size):
            check_copied(bytes_max + 1, bytes_max)
        payload, at_ms = payload_of(db, key), db.expire_at_ms(key)
        if payload is not None:  # otherwise all fields of the hash have expired
            size += len(payload)
            copies.append([key, payload, NO_EXPIRY if at_ms == NO_EXPIRY else at_ms - db.ahead_ms])
    return copies


def _with_copies(local: LocalShard, db: Db, step: WithCopies, command: list[bytes]) -> Reply:
    """Executes `command` while the step's copies exist. They cause no keyspace events."""
    root = local.db
    with root.masking(map_in_chunks(db.stored, [*step.absent, *(copy[0] for copy in step.copies)], db.suspender.check)):
        observer, root.observer = root.observer, None
        try:
            for copy in step.copies:
                db.suspender.check()
                _store_copy(db, *copy)
        finally:
            root.observer = observer
        return local.run(sent_by(db.number, b"", command))


def _store_copy(db: Db, key: bytes, payload: bytes, at_ms: int) -> None:
    """Creates the copy `key` from its DUMP payload and its expiry `at_ms`, a Unix time.

    A key or hash field that had not expired on its own shard does not expire here, even if the shards' clocks differ.
    """
    value = rdb.load(payload, VALUE_BYTES_MAX, check=db.suspender.check, before_parsing=db.before_parsing)
    earliest_ms = db.now_ms - db.ahead_ms + 1
    expiries = {field: max(field_ms, earliest_ms) for field, field_ms in value.expiries.items()}
    expire_at_ms = NO_EXPIRY if at_ms == NO_EXPIRY else max(at_ms, earliest_ms) + db.ahead_ms
    store_value(db, key, value._replace(expiries=expiries), expire_at_ms)
