"""On the leader, executes the batches of all nodes together and proposes their records as one log entry.

The log replicates records, not commands. An execution starts only when the whole log is applied; commands that arrive
meanwhile are batched. A slow execution is suspended at the end of the loop iteration and resumed in the next one
(`respkv.keyspace.suspension`). Other clients are served in between, and read the state from before the execution. So it
is with an execution that needs data from the disk, unless that was prefetched (`respkv.shard.pipeline.cold_batches`).
An execution that changes nothing needs no entry (`respkv.shard.pipeline.unlogged`).

Plain SETs are already encoded as records and need no execution, so up to three entries of them may be in flight, each
at least as large as the earlier ones together. Writes are also held back while clients are still sending, to form
larger batches (`respkv.shard.pipeline.pace`).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from respkv import errors
from respkv.keyspace.changes import Changes
from respkv.raft.chunking import Body
from respkv.raft.group import Group
from respkv.reply import RespError
from respkv.resp.encoder import free_gradually
from respkv.shard.pipeline.admission import Restriction
from respkv.shard.pipeline.backlog import Backlog, ReplyBudget
from respkv.shard.pipeline.batcher import TRANSFER_BYTES_PER_S, Batcher, ClientBatch, replace_command
from respkv.shard.pipeline.callers import Sink
from respkv.shard.pipeline.cold_batches import ColdBatches
from respkv.shard.pipeline.epochs import SlotEpochs
from respkv.shard.pipeline.execution import Execution
from respkv.shard.pipeline.hooks import ServerHooks
from respkv.shard.pipeline.inflight import InFlightBatches, Proposal
from respkv.shard.pipeline.pace import BatchPacer
from respkv.shard.pipeline.reads import Reads
from respkv.shard.pipeline.unlogged import UnloggedReplies
from respkv.shard.protocol.entry import Origin, columns_of, encode_entry, encode_replies, written
from respkv.shard.protocol.large_values import in_chunks
from respkv.shard.protocol.operations import REFUSED_OP
from respkv.shard.protocol.runs import Ops, Run
from respkv.shard.state.executor import CommandAborted, CommandHitCorruption, Result
from respkv.shard.state.local import LocalState
from respkv.shard.state.machine import Machine
from respkv.shard.state.prefetching import Prefetcher
from respkv.storage.batch import Columns
from respkv.storage.errors import Damaged
from respkv.tunables import Tunables

ENTRY_BYTES_MAX = 16 << 20  # an entry takes no further batch beyond this size; a single batch may exceed it
HELD_BYTES_MAX = 64 << 10  # a batch of this size is proposed without waiting for more writes


def served_origins(result: Result, tunables: Tunables) -> list[Origin]:
    """Returns the replies that an execution produced for blocked clients, encoded for its log entry."""
    return [Origin(node, -number, encode_replies([reply], tunables)) for (node, number), reply in result.served]


def _may_stop(batches: list[ClientBatch], count: int) -> bool:
    """Whether an execution of `batches` may stop early, after the first `count` commands.

    It may stop inside a batch that can be split, or after a batch that does not end with plain SETs. False after the
    last command.
    """
    if count == sum(len(batch.sinks) for batch in batches):
        return False
    for batch in batches:
        if count <= len(batch.sinks):
            return batch.is_divisible or (count == len(batch.sinks) and type(batch.runs[-1]) is Ops)
        count -= len(batch.sinks)
    return False


class LeaderRole:
    """Does the leader's work for one shard. `proposed` counts the entries that it has proposed.

    `stepped_down` is called when this node has stopped leading, before its queues of blocked clients (BLPOP and
    similar) are cleared. `set_busy` is that of `Execution`, and `has_intact_copy` that of `ShardHandle`.
    """

    def __init__(
        self,
        group: Group,
        batcher: Batcher,
        inflight: InFlightBatches,
        reads: Reads,
        state: LocalState,
        *,
        hooks: ServerHooks,
        backlog: Backlog,
        pace: BatchPacer,
        wake: Callable[[], None],
        set_busy: Callable[[Restriction | None], None],
        stepped_down: Callable[[], None],
        has_intact_copy: Callable[[Damaged], bool],
    ) -> None:
        self.proposed = 0
        self._group = group
        self._batcher = batcher
        self._tunables = batcher.tunables
        self._inflight = inflight
        self._reads = reads
        self._state = state
        self._epochs = SlotEpochs(batcher, state)
        prefetcher = Prefetcher(state)
        self._cold_batches = ColdBatches(batcher, inflight, reads, prefetcher)
        self.execution = Execution(
            group,
            batcher,
            inflight,
            state,
            self._cold_batches,
            prefetcher,
            wake=wake,
            set_busy=set_busy,
            announce_stall=hooks.announce_stall,
        )
        self._hooks = hooks
        self._backlog = backlog
        self.pace = pace
        self._wake = wake
        self._stepped_down = stepped_down
        self._has_intact_copy = has_intact_copy
        self._rewrite: Callable[[], Columns | None] | None = None
        self._led_in = -1  # the term in which this node leads, or -1
        self._acknowledged = 0  # the last entry that was acknowledged but is not yet applied
        self._needs_corrupt_record = False  # the next commands need a record that is corrupt here
        self._unlogged: list[ClientBatch] = []  # answered as soon as their execution has ended
        self.unlogged_replies = UnloggedReplies()

    def pump(self) -> bool:
        """Proposes waiting batches and serves reads, once per loop iteration. Returns whether this node leads."""
        group = self._group
        leads_in = group.term if group.leader else -1
        if leads_in != self._led_in:
            self._change_role(leads_in)
        if not group.leader:
            return False
        batcher, inflight, reads = self._batcher, self._inflight, self._reads
        batcher.is_cold = self._state.fetcher.is_cold
        if batcher.is_cold:
            self._cold_batches.prefetch()
            self.execution.preempt_if_cold()
        if self.execution.is_suspended:
            if not self.execution.resume():
                reads.serve(group)
                group.feed()
                return True
            if self._unlogged:
                self._answer_unlogged()
        may_wait = self.pace.holds and batcher.callers and not (inflight.proposals or reads or self._is_in_round)
        if may_wait and self._holds_batch():
            return True  # there is nothing else to do
        self._complete_committed()
        if reads.waiting:
            reads.serve(group)
        is_reserved = self._hooks.participant.advance()
        if self.has_waiting_writes and not is_reserved and group.transferring is None:
            if self._rewrite is not None:
                self._propose_rewrite(self._rewrite)
            elif self._may_propose():
                inflight.close(batcher)
                self._propose()
        group.feed()
        return True

    @property
    def has_waiting_writes(self) -> bool:
        return bool(self._batcher.callers or self._inflight.queue or self._rewrite)

    @property
    def has_ready_writes(self) -> bool:
        """Like `has_waiting_writes`, without the batches that wait for the disk."""
        return bool(self._batcher.callers or self._rewrite or self._cold_batches.split()[0])

    @property
    def _is_in_round(self) -> bool:
        """Whether a cross-shard transaction has reserved the shard, or is waiting to do so."""
        return self._hooks.participant.is_active

    @property
    def _machine(self) -> Machine:
        assert self._state.writer is not None
        return self._state.writer

    def _change_role(self, leads_in: int) -> None:
        """Discards the earlier leader state. `leads_in` is the term in which this node leads, or -1."""
        has_led, self._led_in, self._needs_corrupt_record = self._led_in >= 0, leads_in, False
        self._rewrite, self._batcher.is_cold, self.unlogged_replies = None, False, UnloggedReplies()
        self.execution.abandon()
        if has_led:
            self._stepped_down()
        self._inflight.refuse_stale(leads_in)
        if self._group.leader:
            self._reads.recall()
        self._machine.reset_leader_state()
        self._hooks.participant.reset()

    def _complete_committed(self) -> None:
        """Advances the commit index, and acknowledges or applies the committed entries."""
        group = self._group
        group.move_commit()
        applied, commit = group.applied, group.commit
        if commit != applied and not self._acknowledge(range(max(applied, self._acknowledged) + 1, commit + 1)):
            group.apply_committed()

    def _acknowledge(self, committed: range) -> bool:
        """Replies to the clients of the entries `committed` at once, and leaves applying them to `apply_acknowledged`.

        Returns False if they must be applied first, because reads, commands or keyspace event listeners depend on the
        new state, or because a script's messages must precede its reply.
        """
        if self._reads.waiting or self._machine.db.observer is not None or self._has_commands or self._is_in_round:
            return False
        group, proposals = self._group, self._inflight.proposals
        for index in committed:
            proposal = proposals.get(index)
            if (
                proposal is None
                or proposal.term != group.term
                or proposal.columns is None
                or (proposal.result is not None and proposal.result.changes.after)
                or not group.may_apply(index)
            ):
                return False
        if committed:
            self._acknowledged = committed[-1]
            group.promise(self._acknowledged)
            for index in committed:
                self._inflight.complete_proposal(proposals[index])
        return True

    @property
    def _has_commands(self) -> bool:
        """Whether any waiting command needs execution, that is, is not a plain SET."""
        queue = self._inflight.queue
        return self._batcher.has_commands or (bool(queue) and not all(batch.is_plain for batch in queue))

    def acknowledge_durable(self) -> None:
        """On a shard with one replica, acknowledges the entries synced since `pump`, within the same loop iteration."""
        group = self._group
        if group.leader and not group.nodes:
            self._complete_committed()

    @property
    def is_idle(self) -> bool:
        """Whether this is the shard's only replica and it has no work left for another loop iteration."""
        group = self._group
        if not group.leader or group.nodes or group.appending or self.execution.is_suspended:
            return False
        if self.has_waiting_writes or self._reads.waiting or self._is_in_round:
            return False
        return group.commit == max(group.applied, self._acknowledged)

    def apply_acknowledged(self) -> None:
        """Applies the entries whose clients have already been answered, or on a follower all committed ones.

        Call it at the end of the loop iteration, after the replies are sent and before another command is executed.
        """
        acknowledged, self._acknowledged = self._acknowledged, 0
        group = self._group
        if not group.leader:
            group.apply_committed()
        while (
            not group.is_apply_paused and group.applied < acknowledged <= group.commit
        ):  # a failure of the storage lowers the commit index
            group.apply_committed()
        if acknowledged and (self.has_waiting_writes or self._is_in_round):
            self._wake()

    def _may_propose(self) -> bool:
        group, proposals = self._group, self._inflight.proposals
        in_flight = sum(index > self._acknowledged for index in proposals) if proposals else 0
        has_capacity = not group.appending and self._inflight.has_capacity(group.term, in_flight, self._batcher.size)
        if not has_capacity or self._holds_batch():
            return False
        return self._may_run if self._has_commands or self._reads else self._knows_slot_epoch

    @property
    def _knows_slot_epoch(self) -> bool:
        """Whether the applied slot epoch is the one at the end of the log, even if entries are in flight.

        An earlier leader's entries may hold a handover. This leader proposes no batch while its own is in flight.
        """
        return self._group.readable

    @property
    def _may_run(self) -> bool:
        group = self._group
        return group.readable and group.applied == group.log.last_index and not self._needs_corrupt_record

    def _holds_batch(self) -> bool:
        """Whether the open batch is held back to collect more writes. If so, schedules another loop iteration."""
        if not self.pace.holds or self._inflight.queue or self._batcher.size >= HELD_BYTES_MAX:
            return False
        self._wake()
        return True

    def _take_current(self) -> list[ClientBatch]:
        """Takes the batches for the next entry. Skips those that wait for the disk or their slot epoch, and refuses
        outdated ones."""
        inflight, is_cold = self._inflight, self._state.fetcher.is_cold
        cold: list[ClientBatch] = []
        size_max = ENTRY_BYTES_MAX
        if is_cold:
            self._cold_batches.prefetch()
            if self._state.fetcher.is_hung:  # one batch at a time, to find those that need the disk
                size_max = 1
        if is_cold or self._reads.waiting:
            inflight.queue, cold = self._cold_batches.split()
            self._cold_batches.report(cold)
        inflight.queue, held, outdated = self._epochs.screen(inflight.queue)
        batches = inflight.take(size_max) if inflight.queue else []
        inflight.queue += held + cold
        for batch in outdated:
            inflight.fail_outdated(batch)
        if outdated:  # a cross-shard round may be waiting for these batches
            self._wake()
        return batches

    def _propose(self) -> None:
        """Proposes one entry for the waiting batches and reads."""
        if self._reads.waiting:
            self._inflight.queue[:0] = self._reads.as_batches()
        group, batches = self._group, self._take_current()
        if not batches:
            return
        needs_execution = any(map(self._needs_execution, batches))
        if needs_execution and not self._may_run:
            self._inflight.put_back(batches)
            return
        now_ms = self._machine.next_timestamp_ms()
        if not needs_execution:
            writes = [run for batch in batches for run in batch.runs]
            columns = columns_of(writes)
            origins = self.unlogged_replies.take_with(self._origins(batches))
            index = group.propose(encode_entry(now_ms, origins, writes))
            self._proposed(index, now_ms, batches, columns, None)
        else:
            self.execution.begin(partial(self._run_and_propose, now_ms, batches), batches)
            if self._unlogged:
                self._answer_unlogged()

    def _answer_unlogged(self) -> None:
        """Must be called outside the execution, because a client that gets its reply may run further commands."""
        batches, self._unlogged = self._unlogged, []
        for batch in batches:
            self._inflight.complete(batch, batch.replies)
        if self.has_waiting_writes or self._is_in_round:
            self._wake()

    def propose_records(self, now_ms: int, origins: list[Origin], columns: Columns, result: Result | None) -> None:
        """Proposes the storage records `columns` as an entry that belongs to no batch, for a cross-shard commit.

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

    def _encode(self, now_ms: int, origins: list[Origin], columns: Columns) -> bytes:
        return encode_entry(now_ms, self.unlogged_replies.take_with(origins), [written(columns)])

    def rewrite(self, read_records: Callable[[], Columns | None]) -> None:
        """Proposes stored records again, to repair other replicas. That entry goes ahead of the waiting batches.

        `read_records` is called once the whole log is applied, so that the records are current.
        """
        self._rewrite = read_records
        self._wake()

    def _propose_rewrite(self, read_records: Callable[[], Columns | None]) -> None:
        group = self._group
        if group.readable and group.applied == group.log.last_index and not group.appending:
            self._rewrite = None
            if (columns := read_records()) is not None:
                self.propose_records(self._machine.next_timestamp_ms(), [], columns, None)
            self._wake()

    def _needs_execution(self, batch: ClientBatch) -> bool:
        """Whether `batch` has commands other than plain SETs, or overwrites a key on which clients are blocked.

        Plain SETs then need an execution, because a blocked XREADGROUP must learn that its stream is gone.
        """
        if not batch.is_plain:
            return True
        awaited = self._machine.wait_queues.of_key.keys()
        return bool(awaited) and not all(awaited.isdisjoint(run.keys) for run in batch.runs)

    def _run_and_propose(self, now_ms: int, batches: list[ClientBatch]) -> None:
        result = self._run(now_ms, batches)
        if result is None:
            return
        origins, changes = self._origins(batches), result.changes
        if not changes.batch.changes and self._skip_entry(batches, origins, result):
            return
        if result.served:
            origins += served_origins(result, self._tunables)
        try:
            index, columns = self._propose_changes(now_ms, origins, changes)
        except Damaged:  # a patched string had to be read whole; without patches the next execution finds the command
            self._machine.discard_execution()
            self._machine.db.patches = False
            self._inflight.put_back(batches)
            self._wake()
            return
        self._proposed(index, now_ms, batches, columns, result)
        if changes.after:
            self._hooks.on_proposed(batches, changes.after)
        if columns is None:  # a chunked entry needs more time to replicate
            seconds = self._batcher.timeout_s + changes.value_bytes / TRANSFER_BYTES_PER_S
            self._inflight.postpone(self._batcher.now() + seconds)

    def _skip_entry(self, batches: list[ClientBatch], origins: list[Origin], result: Result) -> bool:
        """Completes the execution of `batches` as a read, if it needs no entry. Returns whether it did."""
        machine = self._machine
        if self._is_in_round:  # a round that waits for its turn begins after the next entry
            return False
        if not all(map(self.unlogged_replies.may_be_unlogged, batches)) or machine.needs_entry(result):
            return False
        self.execution.confirm_leadership()
        machine.keep_effects(result)
        self.unlogged_replies.add(origins)
        self._unlogged = batches
        return True

    def _propose_changes(self, now_ms: int, origins: list[Origin], changes: Changes) -> tuple[int, Columns | None]:
        """Proposes the records of an execution. Returns the entry's index, and the records unless it is chunked."""
        if changes.value_bytes <= self._tunables.large_value_bytes:
            columns = changes.batch.columns()
            return self._group.propose(self._encode(now_ms, origins, columns)), columns
        columns, body = in_chunks(*changes.batch.in_parts())
        return self._group.propose_large(body, self._encode(now_ms, origins, columns)[1:]), None

    def _proposed(
        self, index: int, now_ms: int, batches: list[ClientBatch], columns: Columns | None, result: Result | None
    ) -> None:
        self._inflight.proposed(index, Proposal(self._group.term, now_ms, batches, columns, result))
        self.proposed += 1

    def tick(self) -> None:
        """Extends the deadlines of the requests that wait for a suspended execution, or for a disk that responds."""
        batcher = self._batcher
        self._needs_corrupt_record = False  # it may have been repaired, or be corrupt on the other replicas too
        fetcher = self._state.fetcher
        batcher.is_cold = fetcher.is_cold and self._group.leader
        if (batcher.is_cold or self._reads.waiting) and self._group.readable and not fetcher.is_hung:
            self._reads.postpone_cold()
            self._cold_batches.postpone()
        self.execution.tick()

    def _run(self, now_ms: int, batches: list[ClientBatch]) -> Result | None:
        """Executes `batches` at the Unix time `now_ms`, and stores the replies in each batch.

        If a command is aborted or hits corruption, requeues the batches and returns None.
        """
        machine = self._machine
        runs: list[Run] = []
        body: list[memoryview] = []
        sinks: list[Sink] = []
        for batch in batches:
            runs += batch.runs
            body += map(memoryview, batch.body)
            sinks += batch.sinks
        try:
            admit = ReplyBudget(batches, self._backlog).admit
            result = machine.run(now_ms, runs, body, may_stop=partial(_may_stop, batches), admit=admit)
        except CommandHitCorruption as hit:
            self._on_corruption(batches, hit)
            return None
        except CommandAborted as ended:
            self._refuse(batches, ended.position, ended.reply)
            return None
        finally:
            machine.db.patches = True
        for position, args, seconds in result.slow:
            caller, token = sinks[position]
            self._hooks.on_slow(caller.client_of(token), args, seconds)
        for flush in result.script_flushes:
            batch, (caller, token) = [(batch, sink) for batch in batches for sink in batch.sinks][flush.position]
            if (origin := batch.origin) is None:
                self._hooks.on_script_flush(caller.client_of(token), flush)
            else:
                self._hooks.on_forwarded_flush(origin.node, origin.request, flush._replace(position=token))
        if len(result.replies) < len(sinks):
            self._requeue_rest(batches, len(result.replies))
            del sinks[len(result.replies) :]
        execution = self.execution
        if execution.is_suspended and (execution.is_slow or execution.is_delayed):  # its replies may be large
            check = machine.suspender.check
            for position, (caller, token) in enumerate(sinks):
                original = [result.replies[position]]
                result.replies[position] = caller.prepared(token, original[0], check)
                if result.replies[position] is not original[0]:
                    free_gradually(original, check)
        first = 0
        for batch in batches:
            batch.replies = result.replies[first : first + len(batch.sinks)]
            first += len(batch.sinks)
        return result

    def _requeue_rest(self, batches: list[ClientBatch], count: int) -> None:
        """Requeues all commands of `batches` after the first `count`, which were the only ones executed."""
        at = 0
        while len(batches[at].sinks) < count:
            count -= len(batches[at].sinks)
            at += 1
        rest = batches[at + 1 :]
        del batches[at + 1 :]
        if count < len(batches[at].sinks):
            rest.insert(0, batches[at].cut(count, self._batcher.now() + self._batcher.timeout_s))
        self._inflight.put_back(rest)
        self._inflight.postpone(self._batcher.now() + self._batcher.timeout_s)  # the shard is making progress
        self._wake()

    def _on_corruption(self, batches: list[ClientBatch], hit: CommandHitCorruption) -> None:
        """Handles a command that has read a corrupt record from the disk.

        The batches are requeued until the record is repaired from the log, or leadership has moved to a replica that
        has it intact. If neither can happen, the command fails, and the other commands run again.
        """
        if self._has_intact_copy(hit.corruption):
            self._needs_corrupt_record = True
            self._inflight.put_back(batches)
        else:
            self._refuse(batches, hit.position, errors.corrupt_value(str(hit.corruption)))

    def _refuse(self, batches: list[ClientBatch], position: int, error: RespError) -> None:
        """Requeues the batches with an error in place of the command at `position`, and restarts their timeouts."""
        for batch in batches:
            batch.deadline = max(batch.deadline, self._batcher.now() + self._batcher.timeout_s)
        replace_command(batches, position, [REFUSED_OP, error.text.encode("utf-8", "surrogateescape")])
        self._inflight.put_back(batches)
        self._wake()

    def _origins(self, batches: list[ClientBatch]) -> list[Origin]:
        """Returns the forwarding node, request id and encoded replies of each forwarded batch.

        They are stored in the log entry, where the forwarding node finds them in its own replica or by an outcome
        query. Replies that are too large are omitted; that node then waits for the leader's response.
        """
        return [
            Origin(batch.origin.node, batch.origin.request, encode_replies(batch.replies, self._tunables))
            for batch in batches
            if batch.origin is not None
        ]
