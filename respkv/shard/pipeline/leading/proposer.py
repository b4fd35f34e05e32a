"""Builds the leader's log entries, and proposes them. The caller decides when that is safe.

An entry holds records, not commands, and the replies and published messages that other nodes may have to find in the
log. An execution that changes nothing needs no entry (`respkv.shard.pipeline.leading.unlogged`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from respkv.constants.tunables import Tunables
from respkv.keyspace.changes import Changes
from respkv.peers import codec
from respkv.raft.chunking import Body
from respkv.raft.group import Group
from respkv.replies.reply_limit import size_of
from respkv.shard.pipeline.batching.batcher import TRANSFER_BYTES_PER_S, Batcher, ClientBatch
from respkv.shard.pipeline.batching.inflight import InFlightBatches, Proposal
from respkv.shard.pipeline.hooks import ServerHooks
from respkv.shard.pipeline.leading.batch_runner import BatchRunner
from respkv.shard.pipeline.leading.execution import Execution
from respkv.shard.pipeline.leading.logged_replies import encode_logged
from respkv.shard.pipeline.leading.unlogged import UnloggedBatches, UnloggedReplies
from respkv.shard.protocol.entry import MESSAGES_NODE, Origin, columns_of, encode_entry, written
from respkv.shard.protocol.large_values import in_chunks
from respkv.shard.state.executor import Result
from respkv.shard.state.local import LocalState
from respkv.shard.state.machine import Machine
from respkv.storage.batch import Columns
from respkv.storage.errors import Damaged


def served_origins(result: Result, tunables: Tunables, logs_reply_to: Callable[[str], bool]) -> list[Origin]:
    """Returns the replies that an execution produced for blocked clients, encoded for its log entry.

    A client of this node normally gets its reply from the proposal, so a large one is left out.
    """
    origins = []
    for (node, number), reply in result.served:
        bytes_max = tunables.entry_replies_bytes_max if logs_reply_to(node) else tunables.entry_reads_bytes_max
        origins.append(Origin(node, -number, codec.encode([reply]) if size_of(reply) <= bytes_max else b""))
    return origins


def _reply_bytes(origins: list[Origin]) -> int:
    return sum(len(origin.replies) for origin in origins)


class Proposer:
    """Proposes the entries of one shard.

    Attributes:
        proposed: counts the entries of batches and executions.
        unlogged: the caller must let it answer its batches after each execution, commit and confirmation.
    """

    def __init__(
        self,
        group: Group,
        batcher: Batcher,
        inflight: InFlightBatches,
        unlogged: UnloggedBatches,
        state: LocalState,
        execution: Execution,
        runner: BatchRunner,
        hooks: ServerHooks,
        wake: Callable[[], None],
    ) -> None:
        self.proposed = 0
        self.unlogged = unlogged
        self.unlogged_replies = UnloggedReplies()
        self._group = group
        self._batcher = batcher
        self._tunables = batcher.tunables
        self._inflight = inflight
        self._state = state
        self._execution = execution
        self._runner = runner
        self._hooks = hooks
        self._wake = wake

    def propose_plain(self, now_ms: int, batches: list[ClientBatch]) -> None:
        """Proposes batches of plain SETs, which are already encoded as records."""
        writes = [run for batch in batches for run in batch.runs]
        columns = columns_of(writes)
        origins = self.unlogged_replies.take_with(self._origins(batches))
        index = self._group.propose(encode_entry(now_ms, origins, writes))
        self._proposed(index, now_ms, batches, columns, None)

    def propose_records(self, now_ms: int, origins: list[Origin], columns: Columns, result: Result | None) -> None:
        """Proposes the storage records `columns` as an entry that belongs to no batch, for a round or a repair.

        `origins` has the replies that the entry carries to blocked clients. `result` is that of the execution which
        wrote `columns`, if any.
        """
        is_large = len(columns.records) > self._tunables.large_value_bytes
        if is_large:  # replicas write it to their data files on another thread
            head = self._encode(now_ms, origins, columns._replace(records=b""))[1:]
            index = self._group.propose_large(Body([len(columns.records)], [columns.records]), head)
        else:
            index = self._group.propose(self._encode(now_ms, origins, columns))
        if result is not None:
            self._proposed(index, now_ms, [], None if is_large else columns, result)

    def run_and_propose(self, machine: Machine, now_ms: int, batches: list[ClientBatch]) -> None:
        """Executes `batches` on `machine`, and proposes their records. Call it through `Execution.begin`."""
        in_flight = self._execution.in_flight.changes(machine.db) if self._inflight.proposals else ()
        result = self._runner.run(machine, now_ms, batches, in_flight)
        if result is None:
            return
        origins, changes = self._origins(batches, result), result.changes
        if not changes.batch.changes and self._skip_entry(machine, batches, origins, result, in_flight):
            return
        if result.served:
            origins += self.served_origins(result)
        messages = self._hooks.encode_messages(changes.after) if changes.after else None
        if messages is not None:
            origins.append(Origin(MESSAGES_NODE, 0, messages))
        try:
            index, columns = self._propose_changes(now_ms, origins, changes)
        except Damaged:  # a patched string had to be read whole; without patches the next execution finds the command
            machine.discard_execution()
            machine.db.patches = False
            self._inflight.put_back(batches)
            self._wake()
            return
        if self._execution.is_suspended:  # the next one may be slow too
            changes.is_opaque = True
        self._proposed(index, now_ms, batches, columns, result)
        if messages is not None:  # the leader applies its entry without decoding it
            logged = index, self._group.term, messages
            changes.after.append(partial(machine.recent_messages.add, index, logged, len(messages)))
        if changes.after:
            self._hooks.on_proposed(batches, changes.after)
        if columns is None or self._group.appending:  # a chunked entry needs more time to replicate
            size = changes.value_bytes + _reply_bytes(origins)
            seconds = self._batcher.timeout_s + size / TRANSFER_BYTES_PER_S
            self._inflight.postpone(self._batcher.now() + seconds)

    def served_origins(self, result: Result) -> list[Origin]:
        assert self._state.writer is not None
        return served_origins(result, self._tunables, self._state.writer.settings.logs_reply_to)

    def _skip_entry(
        self,
        machine: Machine,
        batches: list[ClientBatch],
        origins: list[Origin],
        result: Result,
        in_flight: Sequence[Changes],
    ) -> bool:
        """Completes the execution of `batches` as a read, if it needs no entry. Returns whether it did."""
        if self._hooks.participant.is_active:  # a round that waits for its turn begins after the next entry
            return False
        if _reply_bytes(origins) > self._tunables.large_value_bytes:  # too large to keep for the next entry
            return False
        if not all(map(self.unlogged_replies.may_be_unlogged, batches)) or machine.needs_entry(result, in_flight):
            return False
        machine.wait_queues.keep(result.served)
        machine.count_accesses(result)
        self.unlogged_replies.add(origins)
        execution = self._execution
        is_dependent = machine.db.has_read_in_flight or execution.in_flight.have_served_clients
        index = self._group.log.last_index if is_dependent else 0
        self.unlogged.add(batches, index, was_suspended=execution.is_suspended)
        return True

    def _propose_changes(self, now_ms: int, origins: list[Origin], changes: Changes) -> tuple[int, Columns | None]:
        """Proposes the records of an execution. Returns the entry's index, and the records unless it is chunked."""
        if changes.value_bytes <= self._tunables.large_value_bytes:
            columns = changes.batch.columns()
            return self._group.propose(self._encode(now_ms, origins, columns)), columns
        columns, body = in_chunks(*changes.batch.in_parts())
        return self._group.propose_large(body, self._encode(now_ms, origins, columns)[1:]), None

    def _encode(self, now_ms: int, origins: list[Origin], columns: Columns) -> bytes:
        return encode_entry(now_ms, self.unlogged_replies.take_with(origins), [written(columns)])

    def _proposed(
        self, index: int, now_ms: int, batches: list[ClientBatch], columns: Columns | None, result: Result | None
    ) -> None:
        self._inflight.proposed(index, Proposal(self._group.term, now_ms, batches, columns, result))
        self.proposed += 1
        if result is not None:
            assert self._state.writer is not None
            self._state.writer.wait_queues.keep(result.served)

    def _origins(self, batches: list[ClientBatch], result: Result | None = None) -> list[Origin]:
        """Returns the forwarding node, request id and encoded replies of each forwarded batch.

        They are stored in the log entry, where the forwarding node finds them in its own replica or by an outcome
        query. `result` is None for plain SETs.
        """
        origins, first, tunables = [], 0, self._tunables
        for batch in batches:
            if batch.origin is not None and not (batch.turn_s and batch.is_repeatable):  # it would fill the log
                encoded = b"" if result is None else encode_logged(batch, result, first, tunables)
                if len(encoded) > tunables.large_value_bytes:
                    batch.callers[0].expect(len(encoded))
                origins.append(Origin(batch.origin.node, batch.origin.request, encoded))
            first += len(batch.sinks)
        return origins
