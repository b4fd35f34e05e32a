"""Holds the reads of one shard that cannot be answered immediately.

A read waits for the lease, for a majority to confirm this node's leadership (ReadIndex), for a remote leader's
response, or for a large value to be read from disk. The *entry in flight* is the Raft entry that the leader has
proposed and not yet applied. If that entry changes a collection, a read of the collection waits until the entry is
applied, and is answered before the next entry is proposed. At its deadline a read gets `-CLUSTERDOWN`.

A read must not see later writes of its own client. So pending reads join the batch of writes that is about to be
proposed, and a batch that is forwarded to the leader includes the pending reads of its clients.

A read must not see an older state than the previous read either. So only one request with forwarded reads is in flight
to the leader at a time.

A read keeps the slot epoch by which it was routed (`respkv.shard.pipeline.epochs`), and shares a request or a batch
only with commands of the same epoch.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import Enum, auto
from itertools import groupby, islice
from operator import attrgetter
from typing import Any, Final, NamedTuple

import structlog

from respkv import errors
from respkv.keyspace.values import ChangeInFlight, ReadNeedsLog
from respkv.raft.group import Group
from respkv.reply import LargeBulk, Reply, RespError
from respkv.shard.pipeline.backlog import Backlog
from respkv.shard.pipeline.batcher import Batcher, ClientBatch
from respkv.shard.pipeline.callers import Caller, Sink, finish
from respkv.shard.pipeline.epochs import SlotEpochs
from respkv.shard.pipeline.inflight import InFlightBatches
from respkv.shard.pipeline.leader_hint import LeaderHint
from respkv.shard.protocol.large_values import attach_parts
from respkv.shard.protocol.messages import (
    APPLIED,
    FAILED,
    REFUSED,
    Delayed,
    ReadRequest,
    ReadResponse,
    Send,
    require_count,
)
from respkv.shard.protocol.migration import outdated_routing
from respkv.shard.protocol.runs import Ops
from respkv.shard.state.local import LocalState
from respkv.shard.state.machine import Machine
from respkv.shard.state.scripts import runs_scripts
from respkv.storage.engine import LargeValueReader
from respkv.storage.errors import Damaged

log = structlog.get_logger()

BURST_S: Final = 0.05
"""After this long, the remaining reads of many clients wait for the next loop iteration."""

READ_PIECES = 4  # pieces of a large value, 1 MiB each, that are read per loop iteration
_SLOT_EPOCH: Final = attrgetter("slot_epoch")


@dataclass(slots=True, eq=False)
class Read:
    """A read that could not be answered immediately."""

    caller: Caller
    token: int
    args: list[bytes]
    asked_at: float  # the time of its arrival
    deadline: float
    slot_epoch: int = 0
    deferred_at: int = -1  # the applied index at which it last had to wait for the entry in flight

    def answer(self, value: Reply) -> None:
        self.caller.put(self.token, value)
        finish(self.caller)


class ReadResult(Enum):
    """The result of trying to answer a read from the applied state."""

    HANDLED = auto()
    DEFERRED = auto()  # it must be repeated after the entry in flight is applied
    NEEDS_LOG = auto()


def _by_epoch(reads: list[Read]) -> list[list[Read]]:
    """Splits `reads` wherever the slot epoch changes."""
    return [list(group) for _, group in groupby(reads, _SLOT_EPOCH)]


def _may_join(read: Read, batch: ClientBatch, clients: set[Any]) -> bool:
    return read.caller.client in clients and read.slot_epoch == batch.slot_epoch


def _prepend(batch: ClientBatch, reads: list[Read]) -> None:
    sinks: list[Sink] = [(read.caller, read.token) for read in reads]
    ops = Ops([read.args for read in reads])
    batch.runs.insert(0, ops)
    batch.sinks[:0] = sinks
    batch.callers += [read.caller for read in reads]


class _InFlight(NamedTuple):
    """A read request in flight to node `name`, the presumed leader in `term` (-1: any term)."""

    request: int
    name: str
    term: int
    reads: list[Read | None]  # None for a read that has timed out or moved into a batch

    def is_for(self, name: str, term: int) -> bool:
        return self.name == name and (self.term == term or -1 in (self.term, term))


class LargeReads:
    """Serves GETs of large values one after the other, a few 1 MiB pieces per event loop iteration.

    Args:
        on_corruption: called with a read whose value turns out to be corrupt.
    """

    def __init__(self, on_corruption: Callable[[Read, Damaged], None]) -> None:
        self._on_corruption = on_corruption
        self._reads: deque[tuple[Read, LargeValueReader]] = deque()
        self._pieces: Iterator[bytes] = iter(())
        self._parts: list[bytes] = []

    def __bool__(self) -> bool:
        return bool(self._reads)

    def add(self, read: Read, value: LargeValueReader) -> None:
        if not self._reads:
            self._pieces = iter(value)
        self._reads.append((read, value))

    def advance(self) -> None:
        """Reads the next pieces of the current value, and answers its GET once it is complete."""
        read, value = self._reads[0]
        corruption: Damaged | None = None
        try:
            self._parts += islice(self._pieces, READ_PIECES)
        except Damaged as error:
            corruption = error
        if corruption is None and sum(map(len, self._parts)) < value.value_bytes:
            return
        parts, self._parts = self._parts, []
        self._reads.popleft()
        if self._reads:
            self._pieces = iter(self._reads[0][1])
        if corruption is not None:
            self._on_corruption(read, corruption)
        else:
            read.answer(LargeBulk(value.value_bytes, parts))


class Reads:
    """The pending reads of one shard. `waiting` has the queued ones, `asked` the request in flight to the leader."""

    def __init__(
        self,
        batcher: Batcher,
        inflight: InFlightBatches,
        leadership: LeaderHint,
        state: LocalState,
        backlog: Backlog,
        *,
        send: Send,
        wake: Callable[[], None],
        has_intact_copy: Callable[[Damaged], bool],
    ) -> None:
        self.waiting: list[Read] = []
        self.asked: _InFlight | None = None
        self._batcher = batcher
        self._inflight = inflight
        self._leadership = leadership
        self._state = state
        self._epochs = SlotEpochs(batcher, state)
        self._backlog = backlog
        self._send = send
        self._wake = wake
        self._has_intact_copy = has_intact_copy
        self._large_reads = LargeReads(self._on_corruption)
        self._asked_at = float("-inf")

    def __bool__(self) -> bool:
        return bool(self.waiting)

    # -- submitting reads

    def add(self, caller: Caller, token: int, args: list[bytes]) -> None:
        """Submits a read-only command. Its reply goes to `caller.put(token, ...)`, immediately or later."""
        machine = self._state.reader
        if self.waiting or machine is None or not self._leadership.has_lease:
            self.wait(caller, token, args)
            return
        caller.pending += 1
        read = self._read(caller, token, args)
        result = self._answer(read, machine)
        if result is ReadResult.DEFERRED:
            self.waiting.append(read)
        elif result is ReadResult.NEEDS_LOG:
            self._batcher.write(caller, token, args)
            finish(caller)

    def _read(self, caller: Caller, token: int, args: list[bytes]) -> Read:
        batcher, now = self._batcher, self._batcher.now()
        return Read(caller, token, args, now, now + batcher.timeout_s, batcher.slot_epoch)

    def wait(self, caller: Caller, token: int, args: list[bytes], slot_epoch: int | None = None) -> None:
        """Queues a read-only command that cannot be answered now. `slot_epoch` defaults to this node's."""
        caller.pending += 1
        read = self._read(caller, token, args)
        if slot_epoch is not None:
            read.slot_epoch = slot_epoch
        self.waiting.append(read)
        self._wake()

    def add_large(self, caller: Caller, token: int, args: list[bytes], value: LargeValueReader) -> None:
        """Submits a GET whose large value is already open for reading as `value`."""
        caller.pending += 1
        self._start(self._read(caller, token, args), value)

    def _answer(self, read: Read, machine: Machine) -> ReadResult:
        """Tries to answer a read from the applied state. A large value is read in pieces."""
        try:
            large = machine.large_value(read.args)
            if large is None:
                read.answer(machine.read(read.args))
            else:
                self._start(read, large)
        except ChangeInFlight:
            read.deferred_at = machine.applied
            return ReadResult.DEFERRED
        except ReadNeedsLog:
            return ReadResult.NEEDS_LOG
        except Damaged as corruption:
            self._on_corruption(read, corruption)
        except OSError as error:  # no file descriptor is available for a large value
            read.answer(errors.unreadable(error.strerror or str(error)))
        except Exception:
            log.exception("command_failed", command=read.args[0].decode(errors="replace"))
            read.answer(errors.internal())
        return ReadResult.HANDLED

    def _start(self, read: Read, value: LargeValueReader) -> None:
        read.caller.expect(value.value_bytes)
        self._large_reads.add(read, value)
        self._wake()

    def _on_corruption(self, read: Read, corruption: Damaged) -> None:
        """Requeues a read of corrupt data until the data is repaired or an intact replica leads, or else fails it."""
        if self._has_intact_copy(corruption):
            self.waiting.append(read)
        else:
            read.answer(errors.corrupt_value(str(corruption)))

    # -- serving reads locally

    def advance_large(self) -> None:
        """Reads the next pieces of a large value, if one is being read."""
        if self._large_reads:
            self._large_reads.advance()
            self._wake()

    def serve(self, group: Group) -> None:
        """On the leader, answers the reads that are safe now, and starts a ReadIndex round for the others."""
        machine = self._state.reader
        assert machine is not None
        if not group.readable:
            return
        if self._leadership.has_lease:
            self._serve_until(float("inf"), machine)
            return
        confirmed = group.confirmed if self._leadership.is_replicated else self._batcher.now()
        if any(read.asked_at > max(confirmed, self._asked_at) for read in self.waiting):
            self._asked_at = self._batcher.now()
            group.confirm()
        self._serve_until(confirmed, machine)

    def _serve_until(self, confirmed: float, machine: Machine) -> None:
        """Tries to answer the reads that arrived by `confirmed`, the time as of which leadership is confirmed.

        No read overtakes an unanswered read of the same client.
        """
        mismatched = self._mismatched_epochs()
        reads, self.waiting = self.waiting, []
        kept: list[Read] = []
        need_log: list[Read] = []
        held_in: dict[Any, list[Read]] = {}  # by client: the list that holds its unanswered reads
        applied, now = machine.applied, self._batcher.now
        until = now() + BURST_S
        for read in reads:
            client = read.caller.client
            if client in held_in:
                held_in[client].append(read)
                continue
            must_wait = read.asked_at > confirmed or read.deferred_at == applied
            if not must_wait and now() > until:
                must_wait = True
                self._wake()
            if read.slot_epoch in mismatched:
                result = self._refuse_or_hold(read)
            else:
                result = ReadResult.DEFERRED if must_wait else self._answer(read, machine)
            if result is not ReadResult.HANDLED:
                held_in[client] = kept if result is ReadResult.DEFERRED else need_log
                held_in[client].append(read)
        self.waiting[:0] = kept
        if need_log:
            self._inflight.queue[:0] = map(self._batch_of, _by_epoch(need_log))

    def _mismatched_epochs(self) -> set[int]:
        """Returns the slot epochs of the waiting reads that must not be served now."""
        return {epoch for epoch in set(map(_SLOT_EPOCH, self.waiting)) if not self._epochs.is_current(epoch)}

    def _refuse_or_hold(self, read: Read) -> ReadResult:
        if not self._epochs.is_outdated(read.slot_epoch):
            return ReadResult.DEFERRED
        read.answer(outdated_routing())
        return ReadResult.HANDLED

    def as_batches(self) -> list[ClientBatch]:
        """Removes all waiting reads and returns them as batches, to be executed before the next entry's writes."""
        reads, self.waiting = self.waiting, []
        return list(map(self._batch_of, _by_epoch(reads)))

    def _batch_of(self, reads: list[Read]) -> ClientBatch:
        for read in reads:  # later reads of the same connection wait for the batch, too
            read.caller.handles.append(self._batcher.owner)
        batch = ClientBatch([], [], [], self._batcher.ok, min(read.deadline for read in reads), 0)
        batch.slot_epoch = reads[0].slot_epoch
        _prepend(batch, reads)
        return batch

    def join_pending_reads(self, batch: ClientBatch) -> None:
        """Moves the pending reads of the batch's clients into `batch`, ahead of its writes.

        Reads of an older slot epoch stay behind. They cannot see the batch's writes, which follow the handover.
        """
        asked: list[Read | None] = self.asked.reads if self.asked is not None else []
        if not self.waiting and not asked:
            return
        clients = {caller.client for caller in batch.callers}
        moved: list[Read] = []
        for index, read in enumerate(asked):
            if read is not None and _may_join(read, batch, clients):
                moved.append(read)
                asked[index] = None
        waiting, self.waiting = self.waiting, []
        for read in waiting:
            (moved if _may_join(read, batch, clients) else self.waiting).append(read)
        if moved:
            _prepend(batch, moved)

    # -- forwarding reads

    def forward(self, name: str, term: int, request: int) -> bool:
        """Sends the waiting reads as request number `request` to node `name`, the presumed leader in `term`.

        Does nothing if a request to that leader is in flight. Returns False if the node is not connected.
        """
        if self.asked is not None:
            if self.asked.is_for(name, term):
                return True
            self.recall()
        reads, deferred = self._split_congested()
        if not reads:
            return True
        reads, *later = _by_epoch(reads)
        commands = [read.args for read in reads]
        message = ReadRequest(self._leadership.shard, request, term, commands, reads[0].slot_epoch)
        if not self._send(name, message.wire()):
            return False
        self.waiting = [read for group in later for read in group] + deferred
        self.asked = _InFlight(request, name, term, list(reads))
        return True

    def _split_congested(self) -> tuple[list[Read], list[Read]]:
        """Splits the waiting reads into those to forward and those whose client must first consume earlier replies."""
        reads = self.waiting
        congested = set(filter(self._backlog.is_congested, {read.caller.client for read in reads}))
        if not congested:
            return reads, []
        deferred = [read for read in reads if read.caller.client in congested]
        for read in deferred:
            read.deadline = max(read.deadline, self._batcher.now() + self._batcher.timeout_s)
        return [read for read in reads if read.caller.client not in congested], deferred

    def on_response(self, response: ReadResponse) -> None:
        """Handles the leader's response. Raises BadMessage, without changing anything, if it is invalid."""
        request, status, content = response.request, response.status, response.content
        if response.parts:
            attach_parts(content, response.parts)
        if self.asked is None or self.asked.request != request:
            return
        name, reads = self.asked.name, self.asked.reads
        if status == APPLIED:
            require_count(content, len(reads), least=1)
        self.asked = None
        if self.waiting:
            self._wake()
        if status == REFUSED:
            self._leadership.refused(name, content)
            self._requeue(reads)
            return
        if status == FAILED:
            content = [content] * len(reads)
        for read, value in zip(reads, content, strict=False):
            if read is not None:
                read.answer(value)
        if len(content) < len(reads):  # the leader limited the size of its response
            self._requeue(reads[len(content) :])

    def _requeue(self, reads: list[Read | None]) -> None:
        self.waiting = [read for read in reads if read is not None] + self.waiting
        self._wake()

    def on_delayed(self, delayed: Delayed) -> None:
        """Extends the deadlines of the forwarded reads while a large value is being transferred."""
        if self.asked is not None and self.asked.request == delayed.request:
            for read in filter(None, self.asked.reads):
                read.deadline = self._batcher.later(read.deadline, delayed.value_bytes)

    def postpone(self, until: float) -> None:
        """Extends the deadlines of the waiting and forwarded reads to at least `until`."""
        for read in filter(None, [*self.waiting, *(self.asked.reads if self.asked is not None else ())]):
            read.deadline = max(read.deadline, until)

    def link_down(self, peer: str) -> None:
        """Requeues the reads that were sent to `peer`, whose connection has broken."""
        if self.asked is not None and self.asked.name == peer:
            self.recall(link_down=True)

    def recall(self, *, link_down: bool = False) -> None:
        """Requeues the forwarded reads after a leader change or a broken connection.

        If the leader may have failed, the scripts among them get an error instead, because one of them may have made it
        hang.
        """
        if self.asked is not None:
            may_have_hung = link_down or self._leadership.may_have_failed(self.asked.term)
            reads, self.asked = self.asked.reads, None
            for index, read in enumerate(reads):
                if may_have_hung and read is not None and runs_scripts(read.args):
                    read.answer(errors.script_lost())
                    reads[index] = None
            self._requeue(reads)

    def tick(self, now: float, error: Callable[[], RespError] = errors.cluster_down) -> None:
        """Fails overdue reads with `error()`, and requeues forwarded ones if the leader has changed."""
        leader, asked, late = self._leadership.leader(), self.asked, []
        if asked is not None:
            late = [read for read in asked.reads if read is not None and read.deadline <= now]
            asked.reads[:] = [None if read is None or read.deadline <= now else read for read in asked.reads]
            if not any(asked.reads):
                self.asked = None
            elif leader is not None and not asked.is_for(*leader):
                self.recall()
        late += [read for read in self.waiting if read.deadline <= now]
        self.waiting = [read for read in self.waiting if read.deadline > now]
        for read in late:
            read.answer(error())
