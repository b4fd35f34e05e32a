"""Reads of one shard that cannot be answered at once.

They wait for the lease, for a majority's word that this node still leads (ReadIndex), for the leader's node, or for a
long value to be read. At its deadline a read gets `-CLUSTERDOWN`.

A read must not see what its client wrote after it. So waiting reads go into the batch that is about to be proposed, and
a batch that is sent to the leader's node takes along the open reads of its clients.

Nor may it see an older state than the read before it. So the leader's node is asked by one message at a time.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Any, NamedTuple

import structlog

from respkv import errors
from respkv.keyspace.values import InDoubt
from respkv.raft.clock import Clock
from respkv.raft.group import Group
from respkv.reply import LongBulk, Reply
from respkv.shard.pipeline.batcher import Batcher, Caller, ClientBatch, Sink, finish
from respkv.shard.pipeline.hooks import ServerHooks
from respkv.shard.pipeline.inflight import Outcomes
from respkv.shard.pipeline.leader_hint import Leadership
from respkv.shard.protocol.large_values import hand_out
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
from respkv.shard.protocol.runs import Ops
from respkv.shard.state.local import LocalState
from respkv.shard.state.machine import Machine
from respkv.shard.state.scripts import runs_scripts
from respkv.storage.engine import LongRead
from respkv.storage.errors import Damaged

log = structlog.get_logger()


READ_PIECES = 4  # of a long value, a MiB each, read per turn


@dataclass(slots=True, eq=False)
class Read:
    """A read that could not be answered at once."""

    caller: Caller
    token: int
    args: list[bytes]
    asked_at: float  # `Clock.now()` when it came
    deadline: float

    def answer(self, value: Reply) -> None:
        self.caller.put(self.token, value)
        finish(self.caller)


def _put_before(batch: ClientBatch, reads: list[Read]) -> None:
    sinks: list[Sink] = [(read.caller, read.token) for read in reads]
    ops = Ops([read.args for read in reads])
    batch.runs.insert(0, ops)
    batch.sinks[:0] = sinks
    batch.callers += [read.caller for read in reads]


class _Asked(NamedTuple):
    """What another node was asked in its `term` (-1: whichever that is)."""

    request: int
    name: str
    term: int
    reads: list[Read | None]  # None: nobody waits for this one


class LongReads:
    """GETs of long values that are being read, one after the other, a few pieces at a time.

    Args:
        damaged: called with a read whose value turned out to be damaged.
    """

    def __init__(self, damaged: Callable[[Read, Damaged], None]) -> None:
        self._damaged = damaged
        self._reads: deque[tuple[Read, LongRead]] = deque()
        self._pieces: Iterator[bytes] = iter(())
        self._parts: list[bytes] = []

    def __bool__(self) -> bool:
        return bool(self._reads)

    def add(self, read: Read, value: LongRead) -> None:
        if not self._reads:
            self._pieces = iter(value)
        self._reads.append((read, value))

    def advance(self) -> None:
        """Reads the next pieces, and answers the GET when it has all of them."""
        read, value = self._reads[0]
        damage: Damaged | None = None
        try:
            self._parts += islice(self._pieces, READ_PIECES)
        except Damaged as damaged:
            damage = damaged
        if damage is None and sum(map(len, self._parts)) < value.value_bytes:
            return
        parts, self._parts = self._parts, []
        self._reads.popleft()
        if self._reads:
            self._pieces = iter(self._reads[0][1])
        if damage is not None:
            self._damaged(read, damage)
        else:
            read.answer(LongBulk(value.value_bytes, parts))


class Reads:
    """The waiting reads of `proposer`'s shard."""

    def __init__(
        self,
        batcher: Batcher,
        outcomes: Outcomes,
        leadership: Leadership,
        state: LocalState,
        hooks: ServerHooks,
        *,
        send: Send,
        wake: Callable[[], None],
    ) -> None:
        self.waiting: list[Read] = []
        self.asked: _Asked | None = None
        self._batcher = batcher
        self._outcomes = outcomes
        self._leadership = leadership
        self._state = state
        self._hooks = hooks
        self._send = send
        self._wake = wake
        self._long = LongReads(self._leave_to_others)
        self._asked_at = float("-inf")

    def __bool__(self) -> bool:
        return bool(self.waiting)

    # -- in

    def add(self, caller: Caller, token: int, args: list[bytes]) -> None:
        """A read-only command whose reply goes to `caller.put(token, ...)`, now or later."""
        machine = self._state.reader
        if self.waiting or machine is None or not self._leadership.has_lease:
            self.wait(caller, token, args)
            return
        caller.pending += 1
        if not self._answer(self._read(caller, token, args), machine):
            self._batcher.write(caller, token, args)
            finish(caller)

    def _read(self, caller: Caller, token: int, args: list[bytes]) -> Read:
        return Read(caller, token, args, Clock.now(), self._batcher.now() + self._batcher.timeout_s)

    def wait(self, caller: Caller, token: int, args: list[bytes]) -> None:
        """The same for one that cannot be answered now."""
        caller.pending += 1
        self.waiting.append(self._read(caller, token, args))
        self._wake()

    def add_long(self, caller: Caller, token: int, args: list[bytes], value: LongRead) -> None:
        """The same for a GET whose long value was looked up already."""
        caller.pending += 1
        self._start(self._read(caller, token, args), value)

    def _answer(self, read: Read, machine: Machine) -> bool:
        """Answers from the applied state, a long value piece by piece. False if an entry has to answer it."""
        try:
            long = machine.long_value(read.args)
            if long is None:
                read.answer(machine.read(read.args))
            else:
                self._start(read, long)
        except InDoubt:
            return False
        except Damaged as damaged:
            self._leave_to_others(read, damaged)
        except OSError as error:  # no descriptor for a long value
            read.answer(errors.unreadable(error.strerror or str(error)))
        except Exception:
            log.exception("command_failed", command=read.args[0].decode(errors="replace"))
            read.answer(errors.generic("internal error"))
        return True

    def _start(self, read: Read, value: LongRead) -> None:
        read.caller.expect(value.value_bytes)
        self._long.add(read, value)
        self._wake()

    def _leave_to_others(self, read: Read, damaged: Damaged) -> None:
        """Has another replica answer what is damaged here."""
        if self._leadership.is_replicated:
            self.waiting.append(read)
        else:
            read.answer(errors.damaged(str(damaged)))

    # -- here

    def advance_long(self) -> None:
        """Reads the next pieces of a long value, if one is being read."""
        if self._long:
            self._long.advance()
            self._wake()

    def serve(self, group: Group) -> None:
        """On the leader: answers what may be answered now, and asks the majority about the rest."""
        machine = self._state.reader
        assert machine is not None
        if not group.readable:
            return
        if self._leadership.has_lease:
            ready, self.waiting = self.waiting, []
        else:
            confirmed = group.confirmed if self._leadership.is_replicated else Clock.now()
            ready = [read for read in self.waiting if read.asked_at <= confirmed]
            self.waiting = [read for read in self.waiting if read.asked_at > confirmed]
            newest = max((read.asked_at for read in self.waiting), default=self._asked_at)
            if newest > self._asked_at:
                self._asked_at = Clock.now()
                group.confirm()
        for_the_log: list[Read] = []
        clients: set[Any] = set()
        for read in ready:
            if (clients and read.caller.client in clients) or not self._answer(read, machine):
                clients.add(read.caller.client)
                for_the_log.append(read)
        if for_the_log:
            self._outcomes.queue.insert(0, self._batch_of(for_the_log))

    def as_batch(self) -> ClientBatch:
        """All that waits, to be answered by the next entry."""
        reads, self.waiting = self.waiting, []
        return self._batch_of(reads)

    def _batch_of(self, reads: list[Read]) -> ClientBatch:
        for read in reads:  # later reads of the same connection wait for the batch, too
            read.caller.proposers.append(self._batcher.owner)
        batch = ClientBatch([], [], [], self._batcher.ok, min(read.deadline for read in reads), 0)
        _put_before(batch, reads)
        return batch

    def join_those_of(self, batch: ClientBatch) -> None:
        """Moves the open reads of its clients into `batch`, before its writes."""
        asked: list[Read | None] = self.asked.reads if self.asked is not None else []
        if not self.waiting and not asked:
            return
        clients = {caller.client for caller in batch.callers}
        moved: list[Read] = []
        for place, read in enumerate(asked):
            if read is not None and read.caller.client in clients:
                moved.append(read)
                asked[place] = None
        moved += [read for read in self.waiting if read.caller.client in clients]
        self.waiting = [read for read in self.waiting if read.caller.client not in clients]
        if moved:
            _put_before(batch, moved)

    # -- from the leader's node

    def forward(self, name: str, term: int, request: int) -> bool:
        """Asks node `name`, if it has answered what it was asked before. False if there is no link to it."""
        if self.asked is not None:
            if (self.asked.name, self.asked.term) == (name, term):
                return True
            self.recall()
        reads, deferred = self._split_congested()
        if not reads:
            return True
        message = ReadRequest(self._leadership.shard, request, term, [read.args for read in reads])
        if not self._send(name, message.wire()):
            return False
        self.waiting = deferred
        self.asked = _Asked(request, name, term, list(reads))
        return True

    def _split_congested(self) -> tuple[list[Read], list[Read]]:
        """The waiting reads that may be forwarded, and those that wait until their client has read earlier replies."""
        reads = self.waiting
        congested = set(filter(self._hooks.backlog.is_congested, {read.caller.client for read in reads}))
        if not congested:
            return reads, []
        deferred = [read for read in reads if read.caller.client in congested]
        for read in deferred:
            read.deadline = max(read.deadline, self._batcher.now() + self._batcher.timeout_s)
        return [read for read in reads if read.caller.client not in congested], deferred

    def on_done(self, response: ReadResponse) -> None:
        """Handles the leader's response. Raises BadMessage, without changing anything, if it is invalid."""
        request, status, content = response.request, response.status, response.content
        if response.parts:
            hand_out(content, response.parts)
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
            self._ask_again(reads)
            return
        if status == FAILED:
            content = [content] * len(reads)
        for read, value in zip(reads, content, strict=False):
            if read is not None:
                read.answer(value)
        if len(content) < len(reads):  # all at once would have been too much
            self._ask_again(reads[len(content) :])

    def _ask_again(self, reads: list[Read | None]) -> None:
        self.waiting = [read for read in reads if read is not None] + self.waiting
        self._wake()

    def on_later(self, delayed: Delayed) -> None:
        """A value of this size is on its way."""
        if self.asked is not None and self.asked.request == delayed.request:
            for read in filter(None, self.asked.reads):
                read.deadline = self._batcher.later(read.deadline, delayed.value_bytes)

    def link_lost(self, peer: str) -> None:
        """What node `peer` was asked is asked again."""
        if self.asked is not None and self.asked.name == peer:
            self.recall()

    def recall(self) -> None:
        """Another node leads, or the link is gone: what was asked waits to be asked again."""
        if self.asked is not None:
            reads, self.asked = self.asked.reads, None
            for place, read in enumerate(reads):
                if read is not None and runs_scripts(read.args):  # it may be what has made the leader hang
                    read.answer(errors.script_lost())
                    reads[place] = None
            self._ask_again(reads)

    def tick(self, now: float) -> None:
        """Ends reads that have waited too long, and has a new leader asked."""
        leader, asked, late = self._leadership.leader(), self.asked, []
        if asked is not None:
            late = [read for read in asked.reads if read is not None and read.deadline <= now]
            asked.reads[:] = [None if read is None or read.deadline <= now else read for read in asked.reads]
            if not any(asked.reads):
                self.asked = None
            elif leader is not None and leader != (asked.name, asked.term):
                self.recall()
        late += [read for read in self.waiting if read.deadline <= now]
        self.waiting = [read for read in self.waiting if read.deadline > now]
        for read in late:
            read.answer(errors.cluster_down())
