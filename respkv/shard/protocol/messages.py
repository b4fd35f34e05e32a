"""Checks what proposers and leaders of other nodes send, before it gets into the log or to a client.

The leader checks a forwarded batch: its commands exist, belong to a shard and have a right number of arguments. A
follower checks that an entry can be decoded and that its columns belong together. Records are not parsed, which would
take long: their CRC is verified when they are read.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Annotated, Any, Final, Literal

import msgspec

from respkv.keyspace.system import BUCKETS, client_key
from respkv.net.schema import BadMessage, Count, Shape, require
from respkv.raft.chunking import LAST, LAST_HEAD_BYTES, pieces_before
from respkv.raft.log import ShardLog
from respkv.reply import (
    BigNumber,
    Decimal,
    LongBulk,
    NullArray,
    OrderedSet,
    PairMap,
    Pairs,
    RespError,
    Simple,
    Verbatim,
)
from respkv.shard.protocol.entry import Entry, columns_of, decode_entry, is_entry
from respkv.shard.protocol.large_values import values_of
from respkv.shard.protocol.runs import Ops, Puts, Run, decode_runs
from respkv.shard.protocol.transaction import EXEC_OP
from respkv.shard.state import legacy
from respkv.storage.batch import CLEAR_FIELD

FORWARD = 20  # shard, request, term or -1, runs
FORWARDED = 21  # shard, request, status, values or (leader, term)
READ = 22  # shard, request, term or -1, commands
READ_DONE = 23  # shard, request, status, values or (leader, term), parts of the long values if there are any
FORWARD_LONG = 24  # shard, request, term or -1, runs, body; answered by FORWARDED
LATER = 25  # shard, request, bytes that will take their time
SERVED = 26  # shard, number of a client that waits (`respkv.shard.pipeline.blocked`), its reply

APPLIED, REFUSED, FAILED = 0, 1, 2

Possible = Callable[[list[bytes]], bool]

_Term = Annotated[int, msgspec.Meta(ge=-1, lt=1 << 62)]
_Args = Annotated[list[bytes], msgspec.Meta(min_length=1)]
Hint = tuple[str, int] | None

_LINES: Final = frozenset((Simple, BigNumber, Decimal))
_PLAIN_REPLIES: Final = frozenset((bytes, int, type(None), bool, float, RespError, NullArray, LongBulk))


class Forward(Shape):
    request: Count
    term: _Term
    runs: bytes


class ForwardLong(Forward):
    body: list[bytes]


class Outcome(Shape):
    request: Count
    status: Literal[0, 1, 2]
    content: Any
    parts: list[bytes] = msgspec.field(default_factory=list)


class Later(Shape):
    request: Count
    value_bytes: Count


class ServedClient(Shape):
    number: Count
    reply: Any


class Reads(Shape):
    request: Count
    term: _Term
    commands: list[_Args]


SHAPES: Final[dict[int, type[Shape]]] = {
    FORWARD: Forward,
    FORWARDED: Outcome,
    READ: Reads,
    READ_DONE: Outcome,
    FORWARD_LONG: ForwardLong,
    LATER: Later,
    SERVED: ServedClient,
}


def check(message: Any) -> None:
    """Raises BadMessage unless `message` has the shape of a proposer's. Its commands are for `checked_runs` and
    `check_commands`."""
    require(message, SHAPES)
    if message[0] == SERVED:
        check_replies([message[3]])
    if message[0] in (FORWARDED, READ_DONE):
        _check_outcome(message[3], message[4])
        if message[3] == APPLIED:
            _check_parts(message[4], message[5] if len(message) > 5 else [])


def check_commands(commands: list[list[bytes]], possible: Possible) -> None:
    """Raises BadMessage unless the machine can run each."""
    for args in commands:
        if not args or not possible(args):
            raise BadMessage(f"a command that cannot be: {args[:1]!r:.60} with {len(args)} words")


def check_append(
    log: ShardLog, message: Sequence[Any], possible: Possible, decoded: Callable[[int, bytes, Entry], None]
) -> None:
    """Raises BadMessage for entries that could not be applied here. Calls `decoded(index, command, entry)` for those
    that it has decoded.

    An `APPEND` that does not follow what is in the log is left to the group, which refuses it."""
    _, _, _, _, prev, prev_term, _, entries = message
    if prev > log.last_index or log.term_at(prev) not in {None, prev_term}:
        return
    new_from = None  # position of the first entry that is not in the log
    for position, (command, index, term) in enumerate(entries):
        if new_from is None:
            if index <= log.base_index or log.term_at(index) == term:
                continue
            new_from = position
        try:
            if command[0] == 0:
                entry = _checked_command(command, possible)
                if entry is not None:
                    decoded(index, command, entry)
            elif command[0] == LAST:
                pieces = pieces_before(log, entries, position, new_from)
                if pieces is None:
                    raise BadMessage(f"Append: entry {index} ends a long command that is not there")
                _check_long(command[LAST_HEAD_BYTES:], pieces, possible)
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            raise BadMessage(f"Append: entry {index}: {error}") from None


def _checked_command(command: bytes, possible: Possible) -> Entry | None:
    """The decoded entry; None for one of version 0.1.0. Raises BadMessage or ValueError if it cannot be applied."""
    if is_entry(command):
        entry = decode_entry(command)
        _check_writes(entry, sum(len(each.records) for each in entry.writes))
        return entry
    _check_runs(legacy.decode(memoryview(command)[1:]).runs, possible)
    return None


def _check_long(head: bytes, pieces: list[memoryview], possible: Possible) -> None:
    """Raises BadMessage or ValueError for a long command that cannot be applied."""
    if not head:
        command = b"".join(pieces)
        if not command:
            raise BadMessage("Append: a command without a byte")
        if command[0] == 0:
            _checked_command(command, possible)
    elif legacy.is_old(head):
        runs = legacy.decode(head).runs
        for _ in values_of(runs, pieces):
            pass
        _check_runs(runs, possible)
    else:
        _check_writes(decode_entry(b"\0" + head), sum(map(len, pieces)))


def _check_writes(entry: Entry, records_bytes: int) -> None:
    """Raises BadMessage for columns that do not belong together."""
    columns = columns_of(entry.writes)
    count = len(columns.keys)
    if not len(columns.buckets) == len(columns.sizes) == count or len(columns.fields) not in {0, count}:
        raise BadMessage("columns of different lengths")
    clears = columns.fields.count(CLEAR_FIELD)
    if any(client_key(key)[0] < 0 for key in columns.keys[:clears]):
        raise BadMessage("a clear of what is no database")
    if sum(columns.sizes) != records_bytes or CLEAR_FIELD in columns.fields[clears:]:
        raise BadMessage("records that are not those of their columns")


def checked_runs(encoded: bytes, body: list[bytes], possible: Possible) -> list[Run]:
    """The runs of a forwarded batch, whose long values are in `body`. Raises BadMessage for what cannot be run."""
    try:
        runs = decode_runs(encoded)
        for _ in values_of(runs, [memoryview(part) for part in body]):
            pass
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise BadMessage(f"Forward: {error}") from None
    _check_runs(runs, possible)
    return runs


def _check_runs(runs: Sequence[Run | legacy.Guarded], possible: Possible) -> None:
    for run in runs:
        if isinstance(run, Puts):
            _check_puts(run)
        elif type(run) is legacy.Guarded:
            if run.commands != [[EXEC_OP]]:
                check_commands(run.commands, possible)
        elif isinstance(run, Ops):
            check_commands(run.commands, possible)
        elif not (0 <= run.slot < BUCKETS and run.value_bytes >= 0):
            raise BadMessage("a long value in a slot, or of a size, that cannot be")


def _check_puts(puts: Puts) -> None:
    if not len(puts.slots) == len(puts.keys) == len(puts.sizes) or sum(puts.sizes) != len(puts.records):
        raise BadMessage("columns of different lengths")


def _check_outcome(status: int, content: Any) -> None:
    if status == APPLIED:
        if type(content) is not list:
            raise BadMessage("Outcome: the replies are no list")
        check_replies(content)
    elif status == FAILED:
        if type(content) is not RespError:
            raise BadMessage("Outcome: the failure is no error")
    else:
        try:
            msgspec.convert(content, Hint)
        except msgspec.ValidationError as error:
            raise BadMessage(f"Outcome: {error}") from None


def _check_parts(values: list[Any], parts: list[bytes]) -> None:
    """Raises BadMessage unless the parts are those of the long values."""
    long = [value for value in values if type(value) is LongBulk]
    if sum(value.value_bytes for value in long) != sum(map(len, parts)) or any(value.parts for value in long):
        raise BadMessage("Outcome: the parts are not those of the long values")


def check_replies(replies: Iterable[Any]) -> None:
    """Raises BadMessage unless each can be written to a client as it is."""
    others = set(map(type, replies)) - _PLAIN_REPLIES
    if not others:
        return
    for reply in replies:
        kind = type(reply)
        if kind is list:
            check_replies(reply)
        elif kind is dict:
            check_replies(reply)
            check_replies(reply.values())
        elif kind is Pairs:
            check_replies(reply.words)
        elif kind is PairMap:
            for pair in reply.pairs:
                check_replies(pair)
        elif kind is OrderedSet:
            check_replies(reply.items)
        elif kind in _LINES:
            if b"\r" in reply.text or b"\n" in reply.text:
                raise BadMessage(f"Outcome: a line break in a {kind.__name__}")
        elif kind is Verbatim:
            if len(reply.format) != 3:
                raise BadMessage("Outcome: a verbatim string without its format")
        elif kind not in _PLAIN_REPLIES:
            raise BadMessage(f"Outcome: {kind.__name__} is no reply")


def require_count(values: Sequence[Any], count: int, least: int | None = None) -> None:
    """Raises BadMessage unless there are as many replies as commands were sent (or from `least` up to as many)."""
    if not (count if least is None else least) <= len(values) <= count:
        raise BadMessage(f"Outcome: {len(values)} replies to {count} commands")
