"""Handles, on a shard's leader, the batches of writes and the reads that other nodes forward for their clients.

`respkv.shard.pipeline.forwarding.forward_client` is the sending side.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import repeat
from typing import Any, NamedTuple

from respkv.constants.costs import CHEAP_S
from respkv.constants.tunables import Tunables
from respkv.keyspace.suspension import READ_S
from respkv.peers.frames import Parts
from respkv.replies.reply import LargeBulk, RespError
from respkv.replies.reply_limit import LARGE_REPLY_BYTES, SCALARS, backlog_full, is_large, overflows, size_of
from respkv.shard.overload.budget import Budget
from respkv.shard.overload.costs import Signature, is_cheap
from respkv.shard.pipeline.batching.admission import Resource, Restriction, growth_of_runs, strictest
from respkv.shard.pipeline.batching.backlog import Backlog
from respkv.shard.pipeline.batching.batcher import TRANSFER_BYTES_PER_S, Batcher, BatchOrigin
from respkv.shard.pipeline.batching.inflight import InFlightBatches
from respkv.shard.pipeline.callers import Caller, RemoteClient, Sink, finish
from respkv.shard.pipeline.forwarding.outcome_server import OutcomeServer
from respkv.shard.pipeline.leader_hint import LeaderHint
from respkv.shard.pipeline.reading.reads import Reads
from respkv.shard.pipeline.traffic import Traffic
from respkv.shard.protocol.messages import (
    APPLIED,
    DISK_WAIT,
    FAILED,
    REFUSED,
    Delayed,
    Forward,
    ForwardLarge,
    ForwardResponse,
    MayCut,
    MayOvertake,
    Measured,
    ReadRequest,
    ReadResponse,
    Response,
    Send,
)
from respkv.shard.protocol.operations import can_read, count_enclosed
from respkv.shard.protocol.runs import Ops, Run, count_commands, count_ops
from respkv.shard.protocol.validation import check_commands, checked_runs
from respkv.shard.state.local import LocalState

REPLY_BYTES_MAX = 4 << 20  # a response takes no further reads once its replies exceed this size


class Responder(NamedTuple):
    """What is needed to respond to a forwarded request: the known leader, the server's callbacks and the transport."""

    leadership: LeaderHint
    backlog: Backlog
    send: Send
    tunables: Tunables
    announce_stall: Callable[[], None]


class Forwarded(Caller):
    """Collects the replies to another node's batch or reads, and sends them in one response.

    If a request for reads fails as a whole, its status is `REFUSED`, so that the forwarding node sends it again.
    """

    __slots__ = (
        "_costs",
        "_has_reported_wait",
        "_kind",
        "_peer",
        "_request",
        "_responder",
        "_values",
        "commands",
        "failed",
        "value_bytes",
    )

    def __init__(self, responder: Responder, peer: str, kind: type[Response], request: int, count: int) -> None:
        super().__init__()
        self._responder = responder
        self._peer = peer
        self._has_reported_wait = False
        self._costs: dict[Signature, float] = {}
        self._kind = kind
        self._request = request
        self._values: list[Any] = [None] * count
        self.commands: list[list[bytes]] = []  # by token; empty for a read request
        self.value_bytes = 0
        self.failed: RespError | None = None

    @property
    def client(self) -> str:
        return self._peer

    @property
    def senders(self) -> tuple[Any]:
        """A node never has reads of one client in two requests, but its batches may share clients."""
        return (self if self._kind is ReadResponse else self._peer,)

    def origin_of(self, token: int) -> RemoteClient:
        return RemoteClient(self._peer, self._request, token)

    def put(self, token: int, value: Any) -> None:
        if type(value) is bytes and len(value) <= LARGE_REPLY_BYTES:
            self.value_bytes += len(value)
        elif type(value) not in SCALARS and type(value) is not LargeBulk:  # `expect` has counted a `LargeBulk`
            size = size_of(value)
            if is_large(size) and self._must_refuse(token, size):
                value, size = backlog_full(), 0
            self.value_bytes += size
        if token < len(self._values):  # see `declines`
            self._values[token] = value

    def _must_refuse(self, token: int, size: int) -> bool:
        is_read = self._kind is ReadResponse or can_read(self.commands[token])
        return is_read and overflows(self.value_bytes + self._responder.backlog.undelivered_bytes(self._peer), size)

    @property
    def count(self) -> int:
        """The number of replies that the response will contain."""
        return len(self._values)

    def cut(self, count: int) -> None:
        """Limits the response to the first `count` replies."""
        del self._values[count:]

    def declines(self, token: int) -> bool:
        """Ends a response that is full. The forwarding node sends the remaining reads again."""
        return self.value_bytes > REPLY_BYTES_MAX and token > 0 and self.takes_back(token)

    def takes_back(self, token: int) -> bool:
        self.cut(token)
        return True

    def on_cost(self, signature: Signature, cost_s: float) -> None:
        self._costs[signature] = cost_s

    def fail(self, ok: bytes, error: RespError) -> None:
        self.failed = error

    def expect(self, value_bytes: int) -> None:
        self.value_bytes += value_bytes
        self._send_delay(value_bytes)

    def postpone(self) -> None:
        self._send_delay(TRANSFER_BYTES_PER_S)

    def on_disk_wait(self) -> None:
        if not self._has_reported_wait:
            self._has_reported_wait = True
            self._send_delay(DISK_WAIT)

    def _send_delay(self, value_bytes: int) -> None:
        leadership, _, send, *_ = self._responder
        send(self._peer, Delayed(leadership.shard, self._request, value_bytes).wire())

    def _cut_at_overflow(self) -> None:
        """Truncates the response at the first read that failed because too many reply bytes were waiting to be sent.

        The forwarding node sends the unanswered reads again. At least one reply is kept.
        """
        error = backlog_full()
        for token, value in enumerate(self._values):
            if type(value) is RespError and value == error:
                self.cut(max(1, token))
                return

    def done(self) -> None:
        types = set(map(type, self._values))
        if RespError in types and self._kind is ReadResponse:
            self._cut_at_overflow()
        leadership, _, send, tunables, announce_stall = self._responder
        shard, request, values = leadership.shard, self._request, self._values
        if self._costs:
            send(self._peer, Measured(shard, list(self._costs.items())).wire())
        if self.failed is None and self.value_bytes < tunables.slow_response_bytes and LargeBulk not in types:
            response = self._kind(shard, request, APPLIED, values)
        elif self.failed is None:
            parts = Parts(part for value in values if isinstance(value, LargeBulk) for part in value.parts)
            response = self._kind(shard, request, APPLIED, values, parts)
            if self.value_bytes - sum(map(len, parts)) >= tunables.slow_response_bytes:
                announce_stall()
                self._send_delay(self.value_bytes)
                # Even empty `Parts` mark the message as large, so the link sends these notices before it encodes it.
                send(self._peer, (*self._kind(shard, request, APPLIED, values).wire(), parts))
                return
        elif self._kind is ReadResponse:
            response = self._kind(shard, request, REFUSED, leadership.leader())
        else:
            response = self._kind(shard, request, FAILED, self.failed)
        send(self._peer, response.wire())


class ForwardServer:
    """Accepts the requests that other nodes forward for one shard."""

    def __init__(
        self,
        batcher: Batcher,
        inflight: InFlightBatches,
        reads: Reads,
        state: LocalState,
        responder: Responder,
        restrictions: Mapping[Resource, Restriction | None],
        outcomes: OutcomeServer,
        budget: Budget,
        traffic: Traffic,
    ) -> None:
        self._traffic = traffic
        self._batcher = batcher
        self._inflight = inflight
        self._reads = reads
        self._state = state
        self._responder = responder
        self._leadership, self._send = responder.leadership, responder.send
        self._restrictions = restrictions
        self._outcomes = outcomes
        self._budget = budget

    def on_forward(self, peer: str, message: Forward | ForwardLarge) -> None:
        """Queues a forwarded batch. Raises BadMessage, without changing anything, if it is invalid."""
        batcher, machine, request = self._batcher, self._state.reader, message.request
        if not self._leadership.leads_in(message.term) or self._outcomes.is_fenced(peer, request, message.term):
            leader = self._leadership.leader()
            self._send(peer, ForwardResponse(self._leadership.shard, request, REFUSED, leader).wire())
            return
        assert machine is not None
        if len(message.runs) >= batcher.tunables.slow_response_bytes:  # it may have a million arguments to decode
            machine.settings.announce_stall()
        body = message.body if isinstance(message, ForwardLarge) else []
        runs = checked_runs(message.runs, body, machine.can_run)
        if any(self._restrictions.values()) and (error := self._rejection_of(runs)) is not None:
            self._send(peer, ForwardResponse(self._leadership.shard, request, FAILED, error).wire())
            return
        count, size = count_ops(runs), len(message.runs) + sum(map(len, body))
        caller = Forwarded(self._responder, peer, ForwardResponse, request, count)
        caller.commands = [args for run in runs if isinstance(run, Ops) for args in run.commands]
        self._traffic.forwarded[peer] += count_commands(runs) + count_enclosed(caller.commands)
        caller.pending = 1
        sinks: list[Sink] = list(zip(repeat(caller), range(count)))
        batch = batcher.batch(runs, sinks, [caller], body, size, batcher.now())
        batch.origin = BatchOrigin(peer, request, message.term, isinstance(message, Forward) and message.is_own_term)
        batch.slot_epoch = message.slot_epoch
        self._inflight.close(batcher)
        self._inflight.add(batch)

    def _rejection_of(self, runs: list[Run]) -> RespError | None:
        # The forwarding node checks `maxmemory` itself. All other limits are known only here.
        restriction = strictest(each for resource, each in self._restrictions.items() if resource != "memory")
        return restriction.error if restriction is not None and growth_of_runs(runs) >= restriction.least else None

    def on_permission(self, peer: str, message: MayOvertake | MayCut) -> None:
        """Notes what a node allows for one of its batches, unless that has left the queue."""
        for batch in self._inflight.queue:
            if batch.origin is not None and (batch.origin.node, batch.origin.request) == (peer, message.request):
                if isinstance(message, MayCut):
                    batch.may_be_cut, batch.turn_s = True, message.turn_s
                    if message.turn_s - CHEAP_S * len(batch.sinks) >= READ_S:  # so that the prediction is checked
                        self._budget.note_contention()
                else:
                    batch.may_overtake = frozenset(message.others)

    def on_read(self, peer: str, message: ReadRequest) -> None:
        """Serves forwarded reads. Raises BadMessage, without changing anything, if they are invalid."""
        leadership, machine, commands = self._leadership, self._state.reader, message.commands
        if not leadership.leads_in(message.term):
            self._send(peer, ReadResponse(leadership.shard, message.request, REFUSED, leadership.leader()).wire())
            return
        assert machine is not None
        check_commands(commands, machine.can_read)
        caller = Forwarded(self._responder, peer, ReadResponse, message.request, len(commands))
        caller.pending = 1
        is_confirmed = leadership.is_confirmed_by(peer, message.term)
        if self._is_routed_like_local_reads(message):
            self._read_all(caller, commands, is_confirmed)
        else:
            for token, args in enumerate(commands):
                self._reads.wait(caller, token, args, message.slot_epoch, is_confirmed)
        self._traffic.forwarded[peer] += caller.count + count_enclosed(commands[: caller.count])
        finish(caller)

    def _is_routed_like_local_reads(self, message: ReadRequest) -> bool:
        """Whether the reads have this node's slot epoch, and may therefore take the same fast paths as local ones."""
        return message.slot_epoch == self._batcher.slot_epoch

    def _read_all(self, caller: Forwarded, commands: list[list[bytes]], is_confirmed: bool) -> None:
        """Serves reads until their share of the budget is spent. The forwarding node sends the others again."""
        budget, now = self._budget, self._batcher.now
        until = budget.until(began_at := now())
        for token, args in enumerate(commands):
            if caller.value_bytes > REPLY_BYTES_MAX and caller.declines(token):
                break
            if caller.handles:  # an earlier read needs a log entry, and this one must not overtake it
                self._batcher.write(caller, token, args)
            elif token and now() > until and not is_cheap(args):
                budget.note_contention()
                caller.cut(token)
            elif self._reads.add_by_shortcut(caller, token, args, began_at, is_confirmed):
                continue
            else:
                self._reads.add(caller, token, args, is_confirmed)
            if token >= caller.count:
                break
        budget.left_s -= now() - began_at
