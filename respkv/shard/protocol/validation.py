"""Validates forwarded commands and replicated entries before they reach the Raft log.

The leader checks that the commands of a forwarded batch exist, run on a shard and have a valid number of arguments. A
follower checks that an entry can be decoded and that its columns are consistent. Records are not parsed, which would
be slow; their CRC is verified when they are read.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from respkv.keyspace.system import BUCKETS, client_key
from respkv.net.schema import BadMessage
from respkv.raft.chunking import LAST, LAST_HEAD_BYTES, pieces_before
from respkv.raft.log import ShardLog
from respkv.shard.protocol import legacy
from respkv.shard.protocol.entry import Entry, columns_of, decode_entry, is_entry
from respkv.shard.protocol.large_values import values_of
from respkv.shard.protocol.runs import Ops, Puts, Run, decode_runs
from respkv.shard.protocol.transaction import EXEC_OP
from respkv.storage.batch import CLEAR_FIELD

Possible = Callable[[list[bytes]], bool]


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
