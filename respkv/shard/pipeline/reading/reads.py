"""Holds the reads of one shard that cannot be answered immediately.

A read waits for the lease, for a majority to confirm this node's leadership (ReadIndex), for a remote leader's
response, for a lock (`respkv.shard.state.locks`), or for its data to be fetched from disk. A read of a collection that
an entry in flight changes waits until that entry is applied, or until the next execution begins. At its deadline a read
gets `-CLUSTERDOWN`.

A read must not see later writes of its own client. So pending reads join the batch of writes that is about to be
proposed, and a batch that is forwarded to the leader includes the pending reads of its clients. A read that waits
for the disk stays behind, and its client's writes with it (`respkv.shard.pipeline.leading.cold_batches`). An
unconfirmed read joins only its own client's writes, because a confirmation needs no disk sync.

A read must not see an older state than the previous read either. So a client's reads are in only one request to the
leader at a time. A *shared* request has the waiting reads of all clients that have none in flight. If the leader
reports that it waits for the disk, its reads are sent again in *separate* requests, one for each client, which delay no
others.

Several shared requests may be in flight, so that a read does not wait for the round trip of another client's. The
leader limits the time and the size of each response, but not their sum. So a node sends one at a time while it is
contended or the replies are large. It also does so if the leader is near (`NEAR_S`).

A read that is too slow becomes a batch, with its client's other reads, and waits for a turn
(`respkv.shard.pipeline.throttling.turns`). So do costly reads for which the budget, or a request to the leader, has no
room. The leader hands a slow read back to the client's node for that, and likewise the reads that exceed its budget.

A read keeps the slot epoch by which it was routed (`respkv.shard.pipeline.batching.epochs`), and shares a request or a
batch only with commands of the same epoch.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from operator import attrgetter
from typing import Any, Final, NamedTuple

import structlog

from respkv.keyspace.suspension import READ_S, ReadTooSlow
from respkv.keyspace.values import ChangeInFlight, ColdRead, ReadNeedsLog
from respkv.raft.group import Group
from respkv.raft.timing import NEVER
from respkv.replies import errors
from respkv.replies.reply import RespError
from respkv.replies.reply_limit import BACKLOG_BYTES, backlog_full, size_of
from respkv.shard.overload.budget import ITERATION_S, Budget
from respkv.shard.overload.costs import COSTLY_S, cheap_names, delivery_s, is_cheap
from respkv.shard.pipeline.batching.backlog import Backlog
from respkv.shard.pipeline.batching.batcher import Batcher, ClientBatch
from respkv.shard.pipeline.batching.epochs import SlotEpochs
from respkv.shard.pipeline.batching.inflight import InFlightBatches
from respkv.shard.pipeline.callers import Caller, RemoteClient, Sink, finish
from respkv.shard.pipeline.leader_hint import LeaderHint
from respkv.shard.pipeline.reading.confirmations import Confirmations
from respkv.shard.pipeline.reading.pending_read import LargeReads, Read, ReadResult, by_epoch, by_sender
from respkv.shard.pipeline.reading.read_shortcuts import NO_SHORTCUT, read_by_shortcut
from respkv.shard.protocol.large_values import attach_parts
from respkv.shard.protocol.messages import (
    APPLIED,
    DISK_WAIT,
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
from respkv.shard.state.prefetching import Prefetcher
from respkv.shard.state.scripts import runs_scripts
from respkv.storage.engine import LargeValueReader
from respkv.storage.errors import Damaged
from respkv.storage.fetching import Fetch

log = structlog.get_logger()

ATTEMPTS_MAX: Final = 32
"""A read that has been cold this often goes through the log, where it is suspended and so keeps its progress."""
CORRUPT_RETRY_S: Final = 0.05  # without a pause, the attempts at a corrupt large value would be a busy loop
_PREFETCHES_MAX: Final = 4  # per read, whose data may not fit into memory
LONG_WAIT_S: Final = 0.02
SHARED_REQUESTS_MAX: Final = 8
OVERLAPPED_READS_MAX: Final = 32
"""With this many reads in shared requests, further ones wait for a response, because small requests cost more CPU."""
NEAR_S: Final = 0.0005
"""If a round trip can be this short, waiting for it costs less than the CPU time of more and smaller requests."""
LARGE_REPLIES_S: Final = 3.0
"""After the leader has announced a slow response, replies are expected to be large for this long."""
REQUEST_READS_MAX: Final = 256
"""A contended node forwards about this many reads that are not cheap at once. The leader would hand back any more."""
_SLOT_EPOCH: Final = attrgetter("slot_epoch")
_ARGS: Final = attrgetter("args")
_TICKET: Final = attrgetter("ticket")
_SENDER: Final = attrgetter("sender")
_IS_SEPARATE: Final = attrgetter("is_separate")


def _may_join(read: Read, batch: ClientBatch, clients: set[Any]) -> bool:
    return read.caller.client_of(read.token) in clients and read.slot_epoch == batch.slot_epoch


def _prepend(batch: ClientBatch, reads: list[Read]) -> None:
    for read in reads:
        read.leave_shared_caller()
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
    is_separate: bool
    is_overlapping: bool  # it was sent while a shared request was in flight
    sent_at: float

    def is_for(self, name: str, term: int) -> bool:
        return self.name == name and (self.term == term or -1 in (self.term, term))


class Reads:
    """The pending reads of one shard. `waiting` has the queued ones, `asked` the requests to the leader."""

    def __init__(
        self,
        batcher: Batcher,
        inflight: InFlightBatches,
        leadership: LeaderHint,
        state: LocalState,
        backlog: Backlog,
        budget: Budget,
        *,
        send: Send,
        wake: Callable[[], None],
        wake_reads: Callable[[], None],
        has_intact_copy: Callable[[Damaged], bool],
    ) -> None:
        self.waiting: list[Read] = []
        self.asked: dict[int, _InFlight] = {}
        self.confirmations = Confirmations(leadership, batcher.now, wake)
        self._prefetcher = Prefetcher(state)
        self._batcher = batcher
        self._inflight = inflight
        self._leadership = leadership
        self._state = state
        self._epochs = SlotEpochs(batcher, state)
        self._backlog = backlog
        self._budget, self._cheap_names = budget, cheap_names()
        self._send = send
        self._wake = wake
        self._wake_reads = wake_reads
        self._has_intact_copy = has_intact_copy
        self._large_reads = LargeReads(backlog, self._on_corruption)
        self._large_replies_until = float("-inf")
        self._near: set[str] = set()  # the nodes that have responded within `NEAR_S`

    @property
    def are_immediate(self) -> bool:
        """Whether a read may be answered locally now: the leader lease holds and no earlier read waits."""
        return self._leadership.lease.lease_until > self._batcher.now() and not self.waiting

    # -- submitting reads

    def add(self, caller: Caller, token: int, args: list[bytes], is_confirmed: bool = False) -> None:
        """Submits a read-only command. Its reply goes to `caller.put(token, ...)`, immediately or later.

        `is_confirmed` says that the request in which it arrived has confirmed this leader, so that it needs no lease.
        """
        machine, leased_at = self._state.reader, NEVER if is_confirmed else self._batcher.now()
        if self.waiting or machine is None or self._leadership.lease.lease_until <= leased_at:
            self.wait(caller, token, args, None, is_confirmed)
            return
        caller.pending += 1
        read = self._read(caller, token, args, is_confirmed)
        result = self._answer(read, machine, has_waited=False)
        if result is ReadResult.DEFERRED:
            self.waiting.append(read)
        elif result is ReadResult.NEEDS_LOG:
            self._batcher.write(caller, token, args)
            finish(caller)
        elif result is ReadResult.TAKEN_BACK:
            finish(caller)

    def add_by_shortcut(self, caller: Caller, token: int, args: list[bytes], now: float, is_confirmed: bool) -> bool:
        """A shortcut of `add` for a read that had arrived by `now`. Returns False if it has done nothing."""
        if self.waiting or self._leadership.lease.lease_until <= (NEVER if is_confirmed else now):
            return False
        try:
            if self._budget.is_contended or args[0] not in self._cheap_names:
                execute = partial(read_by_shortcut, self._state, args, now, only_get=False)
                reply = self._measure(caller, token, args, execute, has_waited=False)
            else:
                reply = read_by_shortcut(self._state, args, now, only_get=False)
        except ReadTooSlow:
            self._budget.note_slow_read(args, caller.on_cost)
            return False
        except (ReadNeedsLog, RespError, Damaged, OSError):  # `add` executes the command again and handles these
            return False
        except Exception:
            log.exception("command_failed", command=args[0].decode(errors="replace"))
            reply = errors.internal()
        if reply is NO_SHORTCUT:
            return False
        caller.put(token, reply)
        return True

    def _read(self, caller: Caller, token: int, args: list[bytes], is_confirmed: bool = False) -> Read:
        batcher, now, sender = self._batcher, self._batcher.now(), caller.sender_of(token)
        ticket = NEVER if is_confirmed else self._leadership.ticket
        vouched = 0 if self._state.reader is None else self._state.reader.locks.vouched
        return Read(caller, sender, token, args, now, now + batcher.timeout_s, batcher.slot_epoch, ticket, vouched)

    def wait(
        self, caller: Caller, token: int, args: list[bytes], slot_epoch: int | None = None, is_confirmed: bool = False
    ) -> None:
        """Queues a read-only command that cannot be answered now. `slot_epoch` defaults to this node's."""
        caller.pending += 1
        read = self._read(caller, token, args, is_confirmed)
        if slot_epoch is not None:
            read.slot_epoch = slot_epoch
        if self._state.fetcher.is_cold or (self.waiting and self.waiting[-1].is_paced):
            read.is_paced = True
        self.waiting.append(read)
        self._wake_reads()

    def add_cold(self, caller: Caller, token: int, args: list[bytes], fetch: Fetch) -> None:
        """Submits a read whose first attempt has raised `ColdRead` with `fetch`."""
        caller.pending += 1
        read = self._read(caller, token, args)
        self._wait_for_disk(read, fetch)
        self.waiting.append(read)
        self._wake()

    def add_large(self, caller: Caller, token: int, args: list[bytes], value: LargeValueReader) -> None:
        """Submits a GET whose large value is already open for reading as `value`."""
        caller.pending += 1
        self._start(self._read(caller, token, args), value)

    def _answer(self, read: Read, machine: Machine, *, has_waited: bool = True) -> ReadResult:
        """Tries to answer a read from the applied state. A large value is read in pieces."""
        skips_vouched = read.vouched <= machine.applied
        try:
            value: Any = NO_SHORTCUT
            # The executor also counts the lookups of a failed command, and only it can skip the locks of later vouches.
            with suppress(RespError, ChangeInFlight):
                value = read_by_shortcut(
                    self._state, read.args, self._batcher.now(), only_get=self._budget.is_contended
                )
            if value is not NO_SHORTCUT:
                read.answer(value)
            elif (large := machine.large_value(read.args, skips_vouched=skips_vouched)) is not None:
                self._start(read, large)
            else:
                execute = partial(machine.read, read.args, skips_vouched=skips_vouched)
                read.answer(self._measure(read.caller, read.token, read.args, execute, has_waited=has_waited))
        except ChangeInFlight:
            read.deferred_at = machine.applied
            return ReadResult.DEFERRED
        except ColdRead as cold:
            return self._wait_for_disk(read, cold.fetch)
        except ReadNeedsLog as cause:
            return self._on_too_slow(read) if isinstance(cause, ReadTooSlow) else ReadResult.NEEDS_LOG
        except Damaged as corruption:
            if self._has_intact_copy(corruption):  # it keeps its place among the reads of its client
                return ReadResult.DEFERRED
            read.answer(errors.corrupt_value(str(corruption)))
        except OSError as error:  # no file descriptor is available for a large value
            read.answer(errors.unreadable(error.strerror or str(error)))
        except Exception:
            log.exception("command_failed", command=read.args[0].decode(errors="replace"))
            read.answer(errors.internal())
        return ReadResult.HANDLED

    def _measure(self, caller: Caller, token: int, args: list[bytes], run: Callable[[], Any], has_waited: bool) -> Any:
        """Executes a read, reports it if it is slow, and notes its cost, by which its node decides what to forward."""
        budget, began_at = self._budget, self._batcher.now()
        expected_s = budget.check_read(args) if budget.is_contended else 0.0
        if (reply := run()) is not NO_SHORTCUT:
            took_s, machine = self._batcher.now() - began_at, self._state.reader
            # A local client's route has timed a read that is answered at once.
            if took_s >= COSTLY_S and machine and (has_waited or type(caller.origin_of(token)) is RemoteClient):
                machine.settings.on_slow(caller.origin_of(token), args, took_s)
            if budget.is_contended and ((cost_s := took_s + delivery_s(size_of(reply))) >= COSTLY_S or expected_s):
                budget.note_cost(args, cost_s, caller.on_cost)
        return reply

    def _on_too_slow(self, read: Read) -> ReadResult:
        self._budget.note_slow_read(read.args, read.caller.on_cost)
        return ReadResult.TAKEN_BACK if read.caller.takes_back(read.token) else ReadResult.NEEDS_LOG

    def _wait_for_disk(self, read: Read, fetch: Fetch) -> ReadResult:
        """Makes a cold read wait for `fetch`, or for all the data that it is known to need."""
        read.cold_attempts += 1
        if read.cold_attempts > ATTEMPTS_MAX:
            return ReadResult.NEEDS_LOG
        read.fetch = fetch
        if 1 < read.cold_attempts <= 1 + _PREFETCHES_MAX:  # most reads need only one fetch
            prefetch = self._prefetcher.commands([read.args])
            if not prefetch.is_done:
                read.fetch = prefetch
        return ReadResult.DEFERRED

    def _is_cold(self, read: Read) -> bool:
        """Whether a read waits for its fetch, or because the disk has let its client's pipeline pile up.

        Such a pipeline has bypassed flow control, so its large replies are made only as fast as they are consumed.
        """
        if read.fetch is not None and not read.fetch.is_done:
            return True
        if not read.is_paced:
            return False
        sender, backlog = read.sender, self._backlog
        is_congested = backlog.is_congested(sender) and backlog.undelivered_bytes(sender) > BACKLOG_BYTES
        return is_congested or sender in self._large_reads.senders

    def cold_senders(self) -> set[Any]:
        """Returns the senders of the reads that wait for the disk."""
        return {read.sender for read in self.waiting if self._is_cold(read)}

    def _prefetch_pipelines(self) -> None:
        """Prefetches for the reads that are queued behind a cold one, and reports long waits."""
        behind: dict[Any, list[Read]] = {}
        long_ago = self._batcher.now() - LONG_WAIT_S
        for read in self.waiting:
            sender = read.sender
            if sender in behind:
                if read.fetch is None:
                    behind[sender].append(read)
            elif read.fetch is not None and not read.fetch.is_done:
                behind[sender] = []
                if read.asked_at < long_ago:
                    read.caller.on_disk_wait()
        for reads in filter(None, behind.values()):
            prefetch = self._prefetcher.commands([read.args for read in reads])
            for read in reads:
                read.fetch = prefetch

    def postpone_cold(self) -> None:
        """Extends the deadlines of the reads that have long waited for the disk, also on the forwarding nodes."""
        now, timeout_s, senders = self._batcher.now(), self._batcher.timeout_s, self.cold_senders()
        late = [read for read in self.waiting if read.deadline < now + timeout_s / 2 and read.sender in senders]
        for read in late:
            read.deadline = now + timeout_s
        for caller in dict.fromkeys(read.caller for read in late):
            caller.postpone()

    def _start(self, read: Read, value: LargeValueReader) -> None:
        read.caller.expect(value.value_bytes)
        self._large_reads.add(read, value)
        self._wake()

    def _on_corruption(self, read: Read, corruption: Damaged) -> None:
        """Requeues a large read until its data is repaired or an intact replica leads, or else fails it."""
        if self._has_intact_copy(corruption):
            read.retry_at = self._batcher.now() + CORRUPT_RETRY_S
            self.waiting.append(read)
        else:
            read.answer(errors.corrupt_value(str(corruption)))

    # -- serving reads locally

    def advance_large(self) -> None:
        """Reads the next pieces of a large value, if one is being read."""
        if self._large_reads and self._large_reads.advance():
            self._wake()

    def serve(self, group: Group) -> None:
        """On the leader, answers the reads that are safe now, and sends a probe for the others."""
        machine = self._state.reader
        assert machine is not None
        if group.readable and self.waiting:
            self._serve_until(self.confirmations.confirm(group, max(map(_TICKET, self.waiting))), machine)

    def _serve_until(self, confirmed: float, machine: Machine) -> None:
        """Tries to answer the reads whose tickets are below `confirmed`. None overtakes a read of its sender."""
        mismatched = self._mismatched_epochs()
        reads, self.waiting = self.waiting, []
        unanswered: defaultdict[ReadResult, list[Read]] = defaultdict(list)
        kept_in: dict[Any, list[Read]] = {}  # by sender: the list that holds its unanswered reads
        applied, now = machine.applied, self._batcher.now
        until = self._budget.until(began_at := now())
        for read in reads:
            sender = read.sender
            if sender in kept_in:
                kept_in[sender].append(read)
                continue
            if read.is_paced and read.caller.declines(read.token):
                result = ReadResult.TAKEN_BACK
            elif read.slot_epoch in mismatched:
                result = self._refuse_or_keep(read)
            elif read.ticket >= confirmed or read.deferred_at == applied or self._must_pause(read, began_at):
                result = ReadResult.DEFERRED
            elif now() > until:
                result = self._on_budget_spent(read)
            else:
                result = self._answer(read, machine)
            if result is not ReadResult.HANDLED:
                kept_in[sender] = unanswered[result]
                kept_in[sender].append(read)
        self._budget.left_s -= now() - began_at
        if unanswered:
            self.waiting[:0] = unanswered[ReadResult.DEFERRED]
            self._queue_as_batches(unanswered[ReadResult.NEEDS_LOG])
            for read in unanswered[ReadResult.TAKEN_BACK]:
                finish(read.caller)
        if machine.fetcher.is_cold:
            self._prefetch_pipelines()

    def _must_pause(self, read: Read, now: float) -> bool:
        return now < read.retry_at or self._is_cold(read)

    def _on_budget_spent(self, read: Read) -> ReadResult:
        """Costly reads wait for a turn, because here they would delay every read that arrives after them."""
        self._budget.note_contention()
        self._wake()
        is_costly = self._budget.costs.of(read.args) > 0
        if (read.token or is_costly) and read.caller.takes_back(read.token):
            return ReadResult.TAKEN_BACK
        return ReadResult.NEEDS_LOG if is_costly else ReadResult.DEFERRED

    def _queue_as_batches(self, reads: list[Read]) -> None:
        """Queues `reads`, which must include all later reads of their senders, ahead of those senders' writes."""
        if reads:
            self._inflight.put_back(self._batches_of(reads))
            self._wake()

    def _mismatched_epochs(self) -> set[int]:
        """Returns the slot epochs of the waiting reads that must not be served now."""
        return {epoch for epoch in set(map(_SLOT_EPOCH, self.waiting)) if not self._epochs.is_current(epoch)}

    def _refuse_or_keep(self, read: Read) -> ReadResult:
        if not self._epochs.is_outdated(read.slot_epoch):
            return ReadResult.DEFERRED
        read.answer(outdated_routing())
        return ReadResult.HANDLED

    def as_batches(self, group: Group) -> list[ClientBatch]:
        """Removes the waiting reads and returns them as batches, to be executed before the next entry's writes.

        The reads of `cold_senders` keep waiting. So do those of a sender without writes whose reads all wait for
        a confirmation or a vouched entry, because they can be answered before the next entry commits.
        """
        reads, confirmed = self.waiting, self.confirmations.first_unconfirmed(group)
        joining = {read.sender for read in reads if read.ticket < confirmed and read.vouched <= group.applied}
        joining.update(*(batch.senders for batch in self._inflight.queue))
        joining -= self.cold_senders()
        self.waiting = [read for read in reads if read.sender not in joining]
        return self._batches_of([read for read in reads if read.sender in joining])

    def _batches_of(self, reads: list[Read]) -> list[ClientBatch]:
        groups = by_sender(reads) if self._batcher.is_cold else [reads]
        return [self._batch_of(part) for group in groups for part in by_epoch(group)]

    def _batch_of(self, reads: list[Read]) -> ClientBatch:
        batch = ClientBatch([], [], [], min(read.deadline for read in reads), 0)
        batch.slot_epoch = reads[0].slot_epoch
        _prepend(batch, reads)
        for caller in batch.callers:  # later reads of the same connection wait for the batch, too
            caller.handles.append(self._batcher.owner)
        return batch

    def join_pending_reads(self, batch: ClientBatch) -> None:
        """Moves the pending reads of the batch's clients into `batch`, ahead of its writes.

        Reads of an older slot epoch stay behind. They cannot see the batch's writes, which follow the handover.
        """
        if not self.waiting and not self.asked:
            return
        clients = {caller.client for caller in batch.callers}
        moved: list[Read] = []
        for asked in self.asked.values():
            for index, read in enumerate(asked.reads):
                if read is not None and _may_join(read, batch, clients):
                    moved.append(read)
                    asked.reads[index] = None
        waiting, self.waiting = self.waiting, []
        for read in waiting:
            (moved if _may_join(read, batch, clients) else self.waiting).append(read)
        if moved:
            _prepend(batch, moved)

    # -- forwarding reads

    def forward(self, name: str, term: int, next_request: Callable[[], int]) -> bool:
        """Sends the waiting reads that may go now to node `name`, the presumed leader in `term`.

        Returns False if that node is not connected.
        """
        if self.asked:
            if not all(asked.is_for(name, term) for asked in self.asked.values()):
                self.recall()
            elif not self._has_capacity(name):
                return True
        reads, self.waiting = self._split_congested()
        groups = self._separate(reads) if self.asked or any(map(_IS_SEPARATE, reads)) else [reads]
        if self._budget.is_contended:
            groups = list(map(self._fit_to_budget, groups))
        is_connected, is_overlapping = True, not all(map(_IS_SEPARATE, self.asked.values()))
        for group in filter(None, groups):
            first = by_epoch(group)[0]
            request, commands = next_request(), list(map(_ARGS, first))
            message = ReadRequest(self._leadership.shard, request, term, commands, first[0].slot_epoch)
            if is_connected := is_connected and self._send(name, message.wire()):
                is_separate, now = first[0].is_separate, self._batcher.now()
                self.asked[request] = _InFlight(request, name, term, list(first), is_separate, is_overlapping, now)
            self.waiting += group[len(first) :] if is_connected else group
        return is_connected

    def _has_capacity(self, name: str) -> bool:
        """Whether another shared request may be sent to node `name`."""
        sizes = [len(asked.reads) for asked in self.asked.values() if not asked.is_separate]
        if name in self._near or self._is_serial():
            return not sizes
        return len(sizes) < SHARED_REQUESTS_MAX and sum(sizes) < OVERLAPPED_READS_MAX

    def _is_serial(self) -> bool:
        """Whether only one shared request may be in flight."""
        return self._budget.is_contended or self._batcher.now() < self._large_replies_until

    def _fit_to_budget(self, reads: list[Read]) -> list[Read]:
        """Returns the reads of a request that the leader may have time for, with the cheap ones first.

        Further costly reads wait for a turn, where they can be dropped, and the others for the next request. One read
        that the leader hands back ends its response, so none is sent that is known to be too slow.
        """
        room_s, cheap, others, costly = ITERATION_S, list[Read](), list[Read](), list[Read]()
        for own in by_sender(reads):
            if all(map(is_cheap, map(_ARGS, own))):
                cheap += own
            elif len(others) >= REQUEST_READS_MAX:
                self.waiting += own
            elif (cost_s := sum(map(self._budget.costs.of, map(_ARGS, own)))) <= min(room_s, READ_S):
                room_s -= cost_s
                others += own
            else:
                costly += own
        self._queue_as_batches(costly)
        # Either kind could use up every response, so the oldest read is first.
        if cheap and others and others[0].asked_at <= cheap[0].asked_at:
            return others[:1] + cheap + others[1:]
        return cheap + others

    def _separate(self, reads: list[Read]) -> list[list[Read]]:
        """Groups `reads` by request. Those whose sender has a request in flight return to the queue."""
        busy = {read.sender for read in self._forwarded()}
        groups: list[list[Read]] = [[]]
        for group in by_sender(reads):
            if group[0].sender in busy:
                self.waiting += group
            elif group[0].is_separate:
                groups.append(group)
            else:
                groups[0] += group
        return groups

    def _forwarded(self) -> list[Read]:
        return [read for asked in self.asked.values() for read in asked.reads if read is not None]

    def _split_congested(self) -> tuple[list[Read], list[Read]]:
        """Splits the waiting reads into those to forward and those whose client must first consume earlier replies."""
        reads = self.waiting
        congested = set(filter(self._backlog.is_congested, set(map(_SENDER, reads))))
        if not congested:
            return reads, []
        deferred = [read for read in reads if read.sender in congested]
        for read in deferred:
            read.deadline = max(read.deadline, self._batcher.now() + self._batcher.timeout_s)
        return [read for read in reads if read.sender not in congested], deferred

    def on_response(self, response: ReadResponse) -> None:
        """Handles the leader's response. Raises BadMessage, without changing anything, if it is invalid."""
        request, status, content = response.request, response.status, response.content
        if response.parts:
            attach_parts(content, response.parts)
        if (asked := self.asked.get(request)) is None:
            return
        name, reads = asked.name, asked.reads
        if status == APPLIED:
            require_count(content, len(reads), least=0)
        del self.asked[request]
        self._note_round_trip(asked)
        if self.waiting:
            self._wake_reads()
        if status == REFUSED:
            self._leadership.refused(name, content)
            self._requeue(reads)
            return
        if status == FAILED:
            content = [content] * len(reads)
        elif asked.is_overlapping and content and type(content[0]) is RespError and content[0] == backlog_full():
            self._expect_large_replies()  # other responses have used up the leader's limit on undelivered replies
            self._requeue(reads)
            return
        for read, value in zip(reads, content, strict=False):
            if read is not None:
                read.answer(value)
        if len(content) < len(reads):  # the leader limited the size or the time of its response
            self._requeue(reads[len(content) :])
            if (unanswered := reads[len(content)]) is not None and not is_cheap(unanswered.args):
                self._budget.note_contention()
            if not content and (first := reads[0]) is not None:
                own = [read for read in self.waiting if read.sender == first.sender]
                self.waiting = [read for read in self.waiting if read.sender != first.sender]
                self._queue_as_batches(own)
        if len(content) < len(reads) or self._is_serial():  # the shard is making progress
            self.postpone(self._batcher.new_deadline())

    def _note_round_trip(self, asked: _InFlight) -> None:
        if asked.name not in self._near and self._batcher.now() - asked.sent_at < NEAR_S:
            self._near.add(asked.name)

    def _expect_large_replies(self) -> None:
        self._large_replies_until = self._batcher.now() + LARGE_REPLIES_S

    def _requeue(self, reads: list[Read | None]) -> None:
        self.waiting = [read for read in reads if read is not None] + self.waiting
        self._wake()

    def on_delayed(self, delayed: Delayed) -> None:
        """Extends the deadlines of forwarded reads, and separates their clients if the leader waits for its disk."""
        if (asked := self.asked.get(delayed.request)) is None:
            return
        reads = list(filter(None, asked.reads))
        senders = {read.sender for read in reads}
        for read in reads + [read for read in self.waiting if read.sender in senders]:
            read.deadline = self._batcher.later(read.deadline, delayed.value_bytes)
        if delayed.value_bytes != DISK_WAIT:
            self._expect_large_replies()
            return
        if asked.is_separate:
            return
        for read in reads:
            read.is_separate = True
        if len(senders) > 1:
            self._requeue(self.asked.pop(asked.request).reads)
        else:
            self.asked[asked.request] = asked._replace(is_separate=True)
            self._wake()

    def postpone(self, until: float) -> None:
        """Extends the deadlines of the waiting and forwarded reads to at least `until`."""
        for read in self.waiting + self._forwarded():
            read.deadline = max(read.deadline, until)

    def link_down(self, peer: str) -> None:
        """Requeues the reads that were sent to `peer`, whose connection has broken."""
        if any(asked.name == peer for asked in self.asked.values()):
            self.recall(link_down=True)

    def recall(self, *, link_down: bool = False) -> None:
        """Requeues the forwarded reads after a leader change or a broken connection.

        A script gets an error instead if this may be its second leader to fail, because it may be the cause.
        """
        while self.asked:
            asked = self.asked.popitem()[1]
            may_have_failed = link_down or self._leadership.may_have_failed(asked.term)
            for index, read in enumerate(asked.reads):
                if may_have_failed and read is not None and runs_scripts(read.args):
                    if read.has_lost_leader:
                        read.answer(errors.script_lost())
                        asked.reads[index] = None
                    read.has_lost_leader = True
            self._requeue(asked.reads)

    def tick(self, now: float, error: Callable[[], RespError] = errors.cluster_down) -> None:
        """Fails overdue reads with `error()`, and requeues forwarded ones if the leader has changed."""
        self.confirmations.check_deadlines(now)
        leader, late = self._leadership.leader(), [read for read in self._forwarded() if read.deadline <= now]
        for asked in list(self.asked.values()):
            asked.reads[:] = [None if read is None or read.deadline <= now else read for read in asked.reads]
            if not any(asked.reads):
                del self.asked[asked.request]
        if leader is not None and not all(asked.is_for(*leader) for asked in self.asked.values()):
            self.recall()
        late += [read for read in self.waiting if read.deadline <= now]
        self.waiting = [read for read in self.waiting if read.deadline > now]
        for read in late:
            read.answer(error())
        if self._large_reads:  # they may be waiting for a link to drain
            self._wake()
