"""Tracks the leader's execution while it is suspended (`respkv.keyspace.suspension`).

Most executions finish in their first time slice, and never leave `IDLE`. Any other is resumed once per loop iteration,
until it finishes or is abandoned. Meanwhile writes wait, and reads see the state from before the execution.

An execution that runs ahead does so only in its first time slice. If it is suspended, the entries in flight are applied
before it is resumed, which changes nothing that it has seen. Only a cold read cannot wait for that, because it is
suspended inside the storage engine. Its execution is abandoned, and repeated on the applied log.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from itertools import chain, islice
from typing import Final

from respkv.commands.core.table import Growth
from respkv.keyspace.prefetch import all_of
from respkv.raft.group import Group
from respkv.shard.pipeline.batching.admission import Restriction
from respkv.shard.pipeline.batching.batcher import Batcher, ClientBatch
from respkv.shard.pipeline.batching.inflight import InFlightBatches
from respkv.shard.pipeline.callers import Sink
from respkv.shard.pipeline.leading.ahead import EntriesInFlight
from respkv.shard.pipeline.leading.cold_batches import ColdBatches
from respkv.shard.pipeline.reading.reads import LONG_WAIT_S
from respkv.shard.protocol.runs import Ops
from respkv.shard.state.local import LocalState
from respkv.shard.state.machine import Machine
from respkv.shard.state.prefetching import Prefetcher
from respkv.storage.fetching import Fetch

SLICE_S_MAX: Final = 0.025
NOTIFY_AFTER_S: Final = 0.1  # forwarding nodes learn of a slow execution after this long, and then once a second


class State(Enum):
    """Why the execution was last suspended."""

    IDLE = auto()  # there is none, or it is in its first time slice
    AWAITS_LOG = auto()  # it has run ahead, and needs the entries in flight applied
    AWAITS_SLICE = auto()  # its time slice is over, or its next step is a stall
    AWAITS_DISK = auto()  # it needs a fetch
    AWAITS_SHARD = auto()  # it needs a message from another shard of its round, or about its push sequence


# Not `AWAITS_LOG`: a leader that has lost its majority makes no progress, so the batches must time out.
_EXTENDS_DEADLINES: Final = (State.AWAITS_SLICE, State.AWAITS_DISK, State.AWAITS_SHARD)


class Execution:
    """Begins, resumes and abandons the executions of one shard, one at a time.

    `set_busy` is called with a rule that rejects commands with BUSY while a long script runs, and with None afterwards.

    Attributes:
        is_suspended: `state` is not `IDLE`. Leadership transfers and configuration entries then wait, or abandon it.
        batches: those of the suspended execution, which are neither queued nor proposed.
        upcoming: the next commands of an execution that has no batches, for prefetching.
    """

    def __init__(
        self,
        group: Group,
        batcher: Batcher,
        inflight: InFlightBatches,
        local: LocalState,
        cold_batches: ColdBatches,
        prefetcher: Prefetcher,
        *,
        wake: Callable[[], None],
        set_busy: Callable[[Restriction | None], None],
        announce_stall: Callable[[], None],
    ) -> None:
        self.state = State.IDLE
        self.in_flight = EntriesInFlight(group, inflight)
        self.is_suspended = False
        self.batches: list[ClientBatch] = []
        self.has_awaited_disk = False
        self.upcoming: list[list[bytes]] = []
        self._group = group
        self._batcher = batcher
        self._inflight = inflight
        self._local = local
        self._cold_batches = cold_batches
        self._prefetcher = prefetcher
        self._wake = wake
        self._set_busy = set_busy
        self._announce_stall = announce_stall
        self._slices = 0  # how often it has entered `AWAITS_SLICE`
        self._suspended_at = 0.0
        self._suspended_cpu_s = 0.0  # the thread's CPU time at the end of the last time slice
        self._notify_at = 0.0  # when to send the next delay notice to forwarding nodes
        self._lookahead: Fetch | None = None
        self._look_ahead_at = 0.0

    @property
    def is_slow(self) -> bool:
        """Whether the execution has used up a time slice, whatever it waits for now."""
        return self._slices > 0

    @property
    def is_delayed(self) -> bool:
        """Whether an execution of client batches has been suspended for longer than `NOTIFY_AFTER_S`.

        A wait for the log does not count.
        """
        if not self.batches or self.state is State.AWAITS_LOG:
            return False
        return self._batcher.now() >= self._suspended_at + NOTIFY_AFTER_S

    @property
    def _machine(self) -> Machine:
        assert self._local.writer is not None
        return self._local.writer

    def sink_at(self, position: int) -> Sink | None:
        """Returns the sink of the suspended execution's command at `position`, if it has one."""
        return next(islice(chain.from_iterable(batch.sinks for batch in self.batches), position, None), None)

    # -- transitions

    def begin(self, execute: Callable[[], None], batches: list[ClientBatch]) -> None:
        """Calls `execute`, which executes `batches` and may be suspended."""
        if self._machine.suspender.begin(execute):
            return
        self._machine.db.stop_running_ahead()
        self._enter(self._reason())
        self.batches, self._suspended_at = batches, self._batcher.now()
        self._notify_at = self._suspended_at + NOTIFY_AFTER_S
        self._local.read_from(self._machine.reader())
        self._on_suspended()
        if self._inflight.proposals:
            if self.state is State.AWAITS_DISK:
                self._requeue()
            else:
                self._enter(State.AWAITS_LOG)

    def resume(self) -> bool:
        """Resumes the suspended execution, and returns whether it has finished.

        Its time slice grows with the other work on the event loop, because all writes wait for it.
        """
        if self.state is State.AWAITS_LOG and not self._apply_log():
            return not self.is_suspended
        others_s = self._group.clock.cpu_s() - self._suspended_cpu_s
        if not self._machine.suspender.resume(min(others_s / 2, SLICE_S_MAX)):
            self._enter(self._reason())
            self._on_suspended()
            return False
        self._end()
        self._inflight.postpone(self._batcher.now() + self._batcher.timeout_s)
        return True

    def resume_nested(self) -> None:
        """Resumes an execution that waits for another shard, from within that shard's execution. It must not finish."""
        suspender = self._machine.suspender
        suspender.resume_nested()
        if not suspender.is_waiting:
            self._enter(self._reason())
            self._on_suspended()

    def _apply_log(self) -> bool:
        """Applies the entries that have committed, and returns whether the execution can continue."""
        group = self._group
        group.move_commit()
        group.apply_committed()
        self._suspended_at, self._suspended_cpu_s = self._batcher.now(), group.clock.cpu_s()
        self._notify_at = self._suspended_at + NOTIFY_AFTER_S
        return self.is_suspended and group.applied == group.log.last_index

    def abandon(self) -> None:
        """Abandons the suspended execution, if any, and puts its batches back at the head of the queue.

        That includes forwarded batches, which are returned to their nodes only once the term has ended. If they were
        returned while this node stays the leader, later batches of the same clients could overtake them.
        """
        if self.is_suspended:
            for batch in self.batches:
                batch.leaders_lost += 1
            self._requeue()

    def _enter(self, state: State) -> None:
        self.state, self.is_suspended = state, state is not State.IDLE

    def _reason(self) -> State:
        """Returns the state of an execution that has just been suspended."""
        suspender = self._machine.suspender
        if suspender.is_waiting:
            return State.AWAITS_SHARD
        return State.AWAITS_SLICE if suspender.fetch is None else State.AWAITS_DISK

    def _on_suspended(self) -> None:
        """Schedules the next time slice. In the other states, a peer's message or the fetch wakes the shard."""
        machine, reader = self._machine, self._local.reader
        assert reader is not None
        self._suspended_cpu_s = self._group.clock.cpu_s()
        reader.scripts.running = machine.scripts.running  # for SCRIPT KILL and FUNCTION STATS
        if self.state is State.AWAITS_DISK:
            self.has_awaited_disk = True
            self._look_ahead()
            if self._cold_batches.to_preempt(self.batches, machine.position()) is not None:
                self._wake()
        elif self.state is State.AWAITS_SLICE:
            if machine.suspender.expects_stall:
                self._announce_stall()
            self._slices += 1
            self._wake()

    def _requeue(self) -> None:
        batches, state = self.batches, self.state
        self.in_flight.block_executions()
        self._machine.suspender.abandon()
        self._machine.discard_execution()  # it may have been suspended after its last command, while encoding replies
        self._end()
        self._inflight.put_back(batches)
        if state in _EXTENDS_DEADLINES:
            self._inflight.postpone(self._batcher.now() + self._batcher.timeout_s)
        self._wake()

    def _end(self) -> None:
        """Ends a suspended execution: lifts BUSY, and switches reads back to the state machine that performed it."""
        self._enter(State.IDLE)
        self.batches, self._lookahead, self._look_ahead_at, self._slices = [], None, 0.0, 0
        self.has_awaited_disk = False
        self._local.read_from(self._machine)
        self._set_busy(None)

    # -- cold reads

    def preempt_if_cold(self) -> None:
        """Lets the queued batches overtake a cold read, or a long execution whose data was not prefetched."""
        machine = self._machine
        if (fetch := machine.suspender.fetch) is None or not self.batches:
            return
        is_unprepared = any(batch.fetch is None for batch in self.batches)
        if not fetch.is_done and (batch := self._cold_batches.to_preempt(self.batches, machine.position())):
            fetch = all_of(machine.fetcher, [fetch, self._lookahead or fetch])
            self._cold_batches.on_preempted(batch, fetch, self._slices)
            self._requeue()
        elif is_unprepared and self._batcher.now() > self._suspended_at + LONG_WAIT_S:
            self.abandon()
            self._cold_batches.prefetch()

    def _look_ahead(self) -> None:
        """Prefetches for the suspended execution, whose data was not prefetched or has left the cache again."""
        now = self._batcher.now()
        if (self._lookahead is None or self._lookahead.is_done) and now >= self._look_ahead_at:
            runs = [run for batch in self.batches for run in batch.runs] or [Ops(self.upcoming)]
            self._lookahead = self._prefetcher.runs(runs)
            self._look_ahead_at = now + max(LONG_WAIT_S, (now - self._suspended_at) / 4)  # the data may not fit

    # -- deadlines

    def tick(self) -> None:
        """Extends the deadlines of the requests that wait for the execution, or abandons it so they time out."""
        if self.state is State.AWAITS_DISK and self._local.fetcher.is_hung:  # the next leader may serve its batches
            fetch, batches = self._machine.suspender.fetch, self.batches
            self.abandon()
            if len(batches) == 1:
                batches[0].fetch = fetch
        elif self.state in _EXTENDS_DEADLINES:
            self._fail_queue_if_busy()
            self.postpone_waiting()
        elif any(batch.deadline <= self._batcher.now() for batch in self.batches):
            self._requeue()

    def _fail_queue_if_busy(self) -> None:
        """Fails the queued batches with BUSY once a script has run past the busy threshold."""
        script, busy_s = self._machine.scripts.running, self._machine.settings.busy_s
        if script is not None and 0 < busy_s <= script.seconds:
            self._set_busy(Restriction(script.busy(), Growth.NONE))
            self._inflight.close(self._batcher)
            self._inflight.fail_queue(script.busy())

    def postpone_waiting(self) -> None:
        """Restarts the timeouts of all waiting batches, including those on the nodes that forwarded them."""
        batcher, now = self._batcher, self._batcher.now()
        batcher.restart_timeout()
        self._inflight.postpone(now + batcher.timeout_s)
        if now >= self._notify_at:
            self._notify_at = now + 1
            waiting = (caller for batch in self.batches + self._inflight.queue for caller in batch.callers)
            for caller in dict.fromkeys(waiting):  # the order of a set would differ between simulations of one seed
                caller.postpone()
