"""Commands that ask shards, step by step, before they have their reply: EXEC, and WATCH in its own module."""

from __future__ import annotations

from collections.abc import Generator, Iterable
from itertools import chain
from time import perf_counter
from typing import TYPE_CHECKING, Any

from respkv import errors
from respkv.cluster.slots import slot_of
from respkv.reply import Reply, RespError
from respkv.reply_limit import backlog_full, is_large, overflows, size_of
from respkv.resp.encoder import encode
from respkv.server.dispatch.hooks import sent
from respkv.server.dispatch.plan import Plan
from respkv.server.dispatch.router import LATER, Call, Later, attempt, failed, has_open_writes
from respkv.server.metrics.timekeeper import TRANSACTION
from respkv.server.session.bursts import undelivered_bytes
from respkv.shard.pipeline.batcher import Caller, finish
from respkv.shard.protocol.transaction import exec_args

if TYPE_CHECKING:
    from respkv.server.clients.connection import Connection
    from respkv.server.session.bursts import Burst


class Steps(Caller):
    """Runs the generator `run`: it registers this part with proposers, yields while something is `pending`, and
    returns the reply.

    `holding`: the connection's next commands wait for the end, unless that comes at once.
    """

    def __init__(self, call: Call, burst: Burst, size: int = 0) -> None:
        super().__init__(size)
        self.proposers = burst.proposers
        self.call = call
        self.holding = True
        self._burst = burst
        self._token = call.token
        self._held = False
        self._open = True
        self._run = self.run()

    @property
    def client(self) -> Connection:
        return self.call.connection

    def run(self) -> Generator[None, None, Reply]:
        raise NotImplementedError

    def wire(self, reply: Reply) -> bytes:
        """The bytes of the reply."""
        return encode(reply, self._burst.protocol)

    def start(self) -> Later:
        self._burst.pending += 1
        self.done()
        if self._open and self.holding:
            self._held = True
            self.call.connection.hold()
        return LATER

    def done(self) -> None:
        """All that was asked for has come: the next step."""
        try:
            next(self._run)
        except StopIteration as end:
            self._end(end.value)
        except RespError as error:
            self._end(error.with_traceback(None))
        except Exception as fault:  # noqa: BLE001 - nothing may escape into what a shard applies
            self._end(failed(self.call.connection, self.call.args, fault))

    def fail(self, ok: bytes, error: RespError) -> None:
        """No plain put is among what was asked for."""

    def _end(self, reply: Reply) -> None:
        self._open = False
        burst = self._burst
        burst.replies[self._token] = self.wire(reply)
        if self._held:
            self.call.connection.release()
        finish(burst)


class Execution(Steps):
    """One EXEC: asks the shards, runs what is to be run here, puts the replies in order.

    A transaction of reads and nothing else needs no entry in the log.

    Replies of shards come with the token `~shard`, those of commands about the server with their position. `replies`
    takes, as that of a burst does, what such a command has encoded itself.
    """

    def __init__(self, call: Call, burst: Burst, plan: Plan, size: int) -> None:
        super().__init__(call, burst, size)
        self.holding = bool(plan.here or plan.others)
        self._plan = plan
        self._replies: list[Reply] = [None] * len(plan.commands)
        self._reply_bytes = 0
        self._results: dict[int, Any] = {}
        self._protocols: dict[int, int] = {}
        self.replies: dict[int, bytes] = {}

    def put(self, token: int, value: Reply) -> None:
        size = size_of(value)
        is_droppable = token < 0 and is_large(size) and not self._plan.work[~token].is_write
        if is_droppable and overflows(self._reply_bytes + undelivered_bytes(self.call.connection), size):
            value, size = backlog_full(), 0
        self._reply_bytes += size
        if token < 0:
            self._results[~token] = value
        else:
            self._replies[token] = value

    def run(self) -> Generator[None, None, Reply]:
        plan = self._plan
        self._ask(plan.first)
        if self.pending:
            yield
        for shard in plan.first:
            result = self._results[shard]
            if isinstance(result, RespError) and errors.is_refusal(result):  # by the leader, on another node
                return errors.exec_abort_because(result)
            if type(result) is not list:
                reply: Reply = result
                if isinstance(reply, RespError):  # after a timeout the transaction may have been applied
                    for _, log_flush in plan.flushes:
                        log_flush(reply)
                return reply
        if others := plan.others:
            self._ask(others)
            if self.pending:
                yield
        self._collect()
        for position, log_flush in plan.flushes:
            log_flush(self._replies[position])
        for position in plan.here:
            if self._run_here(position):
                yield
        tracker = self.call.session.tracker
        if plan.here and tracker is not None:  # else the client's next commands may be run already
            tracker.caching = False
        return self._replies

    def _ask(self, shards: Iterable[int]) -> None:
        call, burst = self.call, self._burst
        self.pending += 1  # not done before all are asked
        for shard in shards:
            part, proposer = self._plan.work[shard], call.server.proposers[shard]
            args = exec_args(part.watched, part.commands)
            proposer.command_counts[call.session.cluster_view] += 1
            if part.watched or part.is_write or has_open_writes(call.connection, burst, proposer):
                proposer.write(self, ~shard, sent(call.connection, args, 0))
            else:
                began_at = perf_counter()
                proposer.read(self, ~shard, args)
                if shard in self._results or not proposer.leads:  # else the log answers, and it is measured there
                    call.server.timekeeper.log(call.connection, TRANSACTION, perf_counter() - began_at)
        self.pending -= 1

    def _collect(self) -> None:
        """The replies of commands that shards have run."""
        plan, replies = self._plan, self._replies
        for position, shard, place in plan.places:
            replies[position] = self._result(shard, place)
        for position, parts, places in plan.spread:
            spec, args = plan.commands[position]
            assert spec.spread is not None
            found = [self._result(shard, place) for (shard, _), place in zip(parts, places, strict=True)]
            replies[position] = spec.spread.merge(args, parts, found, slot_of)
        for position, error in plan.refused:
            replies[position] = error
        timekeeper = self.call.server.timekeeper
        for position, *_ in chain(plan.places, plan.spread):
            spec, args = plan.commands[position]
            timekeeper.stats.by_command[spec].calls += 1
            reply = replies[position]
            if isinstance(reply, RespError):
                timekeeper.failed(args, reply)

    def _result(self, shard: int, place: int) -> Reply:
        result: Any = self._results[shard]
        if isinstance(result, RespError):
            return result
        reply: Reply = result[place]
        return reply

    def _run_here(self, position: int) -> bool:
        """Runs a command about the server; whether its reply is still to come."""
        spec, args = self._plan.commands[position]
        connection = self.call.connection
        if overflows(self._reply_bytes, 0):
            self._replies[position] = backlog_full()
            return False
        self.pending += 1
        reply = attempt(Call(connection, self, position, args, in_transaction=True), spec)
        if not isinstance(reply, Later):
            self.put(position, reply)
        self._protocols[position] = connection.session.protocol
        self.pending -= 1
        return self.pending > 0

    def wire(self, reply: Reply) -> bytes:
        """Each element in the protocol that was spoken when its command was run: HELLO may be one of them."""
        if reply is not self._replies or not self._protocols:
            return super().wire(reply)
        protocol, parts = self._burst.protocol, [b"*%d\r\n" % len(self._replies)]
        for position, element in enumerate(self._replies):
            protocol = self._protocols.get(position, protocol)
            parts.append(self.replies[position] if position in self.replies else encode(element, protocol))
        return b"".join(parts)
