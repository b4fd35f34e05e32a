"""Validates forwarded commands and replicated entries before they reach the Raft log.

The leader checks that the commands of a forwarded batch exist, run on a shard and have a valid number of arguments. A
follower checks that an entry can be decoded and that its columns are consistent. The records are not parsed, which
would be slow. Bitcask verifies their CRCs when it reads them; RocksDB relies on its own block checksums. Entries
written by respkv 0.1.0 hold commands instead of records, and are checked like forwarded commands.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from respkv.keyspace.system import BUCKETS, client_key
from respkv.net.schema import BadMessage
from respkv.raft.chunking import LAST, LAST_HEAD_BYTES, chunks_before
from respkv.raft.log import ShardLog
from respkv.shard.protocol import legacy
from respkv.shard.protocol.entry import Entry, columns_of, decode_entry, decode_replies, is_entry
from respkv.shard.protocol.large_values import values_of
from respkv.shard.protocol.messages import check_replies, require_count
from respkv.shard.protocol.runs import Ops, Puts, Run, decode_runs
from respkv.shard.protocol.transaction import EXEC_OP
from respkv.storage.batch import CLEAR_FIELD, Columns

CommandCheck = Callable[[list[bytes]], bool]
_HEAD_COST = 8  # a head holds only keys and numbers, which take longer to decode than records of the same size


def check_commands(commands: list[list[bytes]], is_allowed: CommandCheck) -> None:
    """Raises BadMessage unless `is_allowed` accepts every command."""
    for args in commands:
        if not args or not is_allowed(args):
            raise BadMessage(f"invalid command {args[:1]!r:.60} with {len(args)} arguments")


def check_append(
    log: ShardLog,
    message: Sequence[Any],
    is_allowed: CommandCheck,
    decoded: Callable[[int, bytes, Entry], None],
    before_decoding: Callable[[int], None] = lambda _size: None,
) -> None:
    """Raises BadMessage if an `APPEND` (Raft AppendEntries) message holds an entry that could not be applied here.

    `is_allowed` checks the commands in entries written by respkv 0.1.0. For an entry in the current format,
    `decoded` is called with its index, its bytes and the decoded entry, unless it is so large that it is replicated in
    chunks. A message that does not continue the local log is not checked, because the Raft group rejects it.
    `before_decoding` is called for a chunked entry, with its size or an equivalent for its head.
    """
    _, _, _, _, prev, prev_term, _, entries = message
    last = log.last_index
    if prev > last or log.term_at(prev) not in {None, prev_term} or (log.missing and log.lacks_any_to(prev)):
        return
    new_from = None  # position of the first entry that is not in the log
    for position, (command, index, term) in enumerate(entries):
        if new_from is None:
            if index <= last and (index <= log.base_index or (log.term_at(index) == term and index not in log.missing)):
                continue
            new_from = position
        try:
            if command[0] == 0:
                entry = _checked_command(command, is_allowed)
                if entry is not None:
                    decoded(index, command, entry)
            elif command[0] == LAST:
                pieces = chunks_before(log, entries, position, new_from)
                if pieces is None:
                    raise BadMessage(f"Append: entry {index} ends a chunked command whose chunks are missing")
                head = command[LAST_HEAD_BYTES:]
                before_decoding(_HEAD_COST * len(head) or sum(map(len, pieces)))
                _check_large(head, pieces, is_allowed)
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            raise BadMessage(f"Append: entry {index}: {error}") from None


def _checked_command(command: bytes, is_allowed: CommandCheck) -> Entry | None:
    """Decodes a log entry, or returns None for the 0.1.0 format. Raises BadMessage or ValueError if it is invalid."""
    if is_entry(command):
        entry = decode_entry(command)
        columns = columns_of(entry.writes)
        _check_columns(columns, len(columns.records))
        return entry
    _check_runs(legacy.decode(memoryview(command)[1:]).runs, is_allowed)
    return None


def _check_large(head: bytes, pieces: list[memoryview], is_allowed: CommandCheck) -> None:
    """Raises BadMessage or ValueError if a large entry that was replicated in chunks is invalid.

    `pieces` are the chunks, which hold its large data, and `head` is the rest of the entry. If `head` is empty, the
    chunks hold the whole entry.
    """
    if not head:
        command = b"".join(pieces)
        if not command:
            raise BadMessage("Append: an empty command")
        if command[0] == 0:
            _checked_command(command, is_allowed)
    elif legacy.is_legacy(head):
        runs = legacy.decode(head).runs
        for _ in values_of(runs, pieces):
            pass
        _check_runs(runs, is_allowed)
    else:
        _check_columns(columns_of(decode_entry(b"\0" + head).writes), sum(map(len, pieces)))


def _check_columns(columns: Columns, records_bytes: int) -> None:
    """Raises BadMessage if the columns of an entry are inconsistent."""
    count = len(columns.keys)
    if not len(columns.buckets) == len(columns.sizes) == count or len(columns.fields) not in {0, count}:
        raise BadMessage("columns of different lengths")
    clears = columns.fields.count(CLEAR_FIELD)
    if clears and any(client_key(key)[0] < 0 for key in columns.keys[:clears]):
        raise BadMessage("a clear record that does not name a database")
    if sum(columns.sizes) != records_bytes or CLEAR_FIELD in columns.fields[clears:]:
        raise BadMessage("the records do not match their columns")


def checked_runs(encoded: bytes, body: list[bytes], is_allowed: CommandCheck) -> list[Run]:
    """Decodes a forwarded batch's commands, whose large values are in `body`. Raises BadMessage if invalid."""
    try:
        runs = decode_runs(encoded)
        for _ in values_of(runs, [memoryview(part) for part in body]):
            pass
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise BadMessage(f"Forward: {error}") from None
    _check_runs(runs, is_allowed)
    return runs


def checked_replies(encoded: bytes, count: int, least: int | None = None) -> list[Any] | None:
    """Decodes the replies to `count` commands that a peer has copied from a log entry. Raises BadMessage if invalid.

    Returns None if they were too large for the entry. `least` is as for `require_count`.
    """
    try:
        replies = decode_replies(encoded, count)
    except (TypeError, ValueError, RecursionError) as error:
        raise BadMessage(f"OutcomeReport: {error}") from None
    if replies is not None:
        if type(replies) is not list:
            raise BadMessage("OutcomeReport: the replies are not a list")
        require_count(replies, count, least)
        check_replies(replies)
    return replies


def _check_runs(runs: Sequence[Run | legacy.Guarded], is_allowed: CommandCheck) -> None:
    for run in runs:
        if isinstance(run, Puts):
            _check_puts(run)
        elif type(run) is legacy.Guarded:
            if run.commands != [[EXEC_OP]]:
                check_commands(run.commands, is_allowed)
        elif isinstance(run, Ops):
            check_commands(run.commands, is_allowed)
        elif not (0 <= run.slot < BUCKETS and run.value_bytes >= 0):
            raise BadMessage("a large value with an invalid slot or size")


def _check_puts(puts: Puts) -> None:
    if not len(puts.slots) == len(puts.keys) == len(puts.sizes) or sum(puts.sizes) != len(puts.records):
        raise BadMessage("columns of different lengths")
