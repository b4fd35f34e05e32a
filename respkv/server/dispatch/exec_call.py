"""Executes commands that need several round trips to shards before they can reply, in particular EXEC.

A shard delivers each result with `put(token, result)`, and calls `done` after the last one.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Sequence
from itertools import chain
from typing import Any

from respkv import errors
from respkv.keyspace.hash_slot import slot_of
from respkv.reply import Reply, RespError
from respkv.reply_limit import ALLOWANCE_BYTES, backlog_full, is_large, overflows, size_of
from respkv.resp.encoder import encode
from respkv.server.clients.batches import PipelineBatch
from respkv.server.clients.connection import Connection
from respkv.server.clients.flow_control import HELD
from respkv.server.dispatch.call import LATER, Call, Later, internal_error
from respkv.server.dispatch.exec_plan import ExecPlan
from respkv.server.dispatch.handlers import Handlers
from respkv.server.dispatch.hooks import for_shard
from respkv.server.dispatch.shards import has_writes_in_flight
from respkv.server.metrics.timekeeper import TRANSACTION, Timekeeper
from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.callers import Caller, finish
from respkv.shard.protocol.migration import outdated_routing
from respkv.shard.protocol.transaction import exec_args


class MultiStepCall(Caller):
    """A command with several round trips to shards, which a subclass implements as the generator `run`.

    The generator submits operations whose results go to this object, yields while `pending` (the number of outstanding
    results) is not zero, and returns the reply. If `exclusive` is true, the client's subsequent commands wait until
    then.
    """

    def __init__(self, call: Call, batch: PipelineBatch, size: int = 0) -> None:
        super().__init__(size)
        self.handles = batch.handles
        self.call = call
        self.exclusive = True
        self._batch = batch
        self._holds = False
        self._finished = False
        self._steps = self.run()

    @property
    def client(self) -> Connection:
        return self.call.connection

    def run(self) -> Generator[None, None, Reply]:
        raise NotImplementedError

    def encode_reply(self, reply: Reply) -> bytes:
        return encode(reply, self._batch.protocol)

    def start(self) -> Later:
        """Runs `run` up to its first yield.

        The reply is never returned, even if it is ready immediately. It is stored with the other replies of the
        client's pipeline.
        """
        self._batch.pending += 1
        self.done()
        if self.exclusive and not self._finished:
            self._holds = True
            self.client.flow.pause(HELD)
        return LATER

    def done(self) -> None:
        """Resumes `run`, now that all submitted operations have their results."""
        try:
            next(self._steps)
        except StopIteration as end:
            self._finish(end.value)
        except RespError as error:
            self._finish(error.with_traceback(None))
        except Exception as fault:  # noqa: BLE001 - no exception may escape into the shard's apply loop
            self._finish(internal_error(self.client, self.call.args, fault))

    def _finish(self, reply: Reply) -> None:
        self._finished = True
        encoded = self._batch.replies[self.call.token] = self.encode_reply(reply)
        if is_large(len(encoded)):
            self.client.admit_reply(len(encoded), is_read=False)
        if self._holds:
            self.client.flow.clear(HELD)
        finish(self._batch)


class ExecCall(MultiStepCall):
    """One EXEC: submits the queued commands to their shards, runs the server commands, and puts the replies in order.

    `plan` says which shard executes each command. A transaction that only reads needs no Raft log entry. The token of a
    shard's result is `~shard`, and the token of a server command is its position in the transaction.
    """

    def __init__(
        self,
        call: Call,
        batch: PipelineBatch,
        plan: ExecPlan,
        size: int,
        handles: Sequence[ShardHandle],
        timekeeper: Timekeeper,
        handlers: Handlers,
    ) -> None:
        super().__init__(call, batch, size)
        self.exclusive = bool(plan.local or plan.others or plan.is_cross_shard)
        self._plan = plan
        self._shards = handles
        self._timekeeper = timekeeper
        self._handlers = handlers
        self._replies: list[Reply] = [None] * len(plan.requests)
        self._reply_bytes = 0
        self._results: dict[int, Any] = {}
        self._protocols: dict[int, int] = {}

    def put(self, token: int, value: Reply) -> None:
        size = size_of(value)
        is_droppable = token < 0 and is_large(size) and not self._plan.work[~token].is_write
        if is_droppable and not self._has_room(size):
            value, size = backlog_full(), 0
        self._reply_bytes += size
        if token < 0:
            self._results[~token] = value
        else:
            self._replies[token] = value

    def _has_room(self, size: int) -> bool:
        """Whether `size` more bytes are within the client's and the node's limits on undelivered replies."""
        client = self.client
        held_bytes = self._reply_bytes + client.undelivered_bytes
        if overflows(held_bytes, size):
            return False
        return held_bytes + size <= ALLOWANCE_BYTES or client.writer.memory.make_room(client, size, self._reply_bytes)

    def run(self) -> Generator[None, None, Reply]:
        plan = self._plan
        others = plan.others
        if plan.is_cross_shard:
            self._submit_cross_shard()
        else:
            self._submit(plan.first)
        if self.pending and others:
            plan.cross_shard.gate.unsubmitted.add(self)
            yield
            plan.cross_shard.gate.unsubmitted.discard(self)
        elif self.pending:
            yield
        for shard in plan.first:
            result = self._results[shard]
            if isinstance(result, RespError) and errors.is_admission_error(result):  # a remote leader did not admit it
                return errors.exec_abort_because(result)
            if type(result) is not list:
                reply: Reply = result
                if isinstance(reply, RespError):  # after a timeout the transaction may have been applied
                    for _, log_flush in plan.flushes:
                        log_flush(reply)
                return reply
        if others:
            yield from self._run_others(others)
        self._collect()
        for position, log_flush in plan.flushes:
            log_flush(self._replies[position])
        for position in plan.local:
            if self._run_local(position):
                yield
        tracker = self.call.session.tracker
        if plan.local and tracker is not None:  # otherwise the client's next commands may have run already
            tracker.caching = False
        return self._replies

    def _run_others(self, shards: list[int]) -> Generator[None, None, None]:
        """Executes the parts of keyspace-wide commands on `shards`.

        They fail if this node has missed the gate and slots have moved, because they would skip keys or see them twice.
        """
        if self._plan.is_outdated:
            self._results.update(dict.fromkeys(shards, outdated_routing()))
            return
        self._submit(shards)
        if self.pending:
            yield

    def _submit_cross_shard(self) -> None:
        [(shard, work)] = self._plan.work.items()

        def done(result: Reply) -> None:
            self.put(~shard, result)
            finish(self)

        self.pending += 2  # the second prevents completion within this call
        self._plan.cross_shard.submit(self.client, work.commands, work.watched, done)
        self.pending -= 1

    def _submit(self, shards: Iterable[int]) -> None:
        connection, session = self.client, self.call.session
        self.pending += 1  # prevents completion before every part is submitted
        for shard in shards:
            work, handle = self._plan.work[shard], self._shards[shard]
            args = exec_args(work.watched, work.commands)
            handle.command_counts[session.cluster_view] += 1
            if work.watched or work.is_write or has_writes_in_flight(connection, self._batch, handle):
                handle.write(self, ~shard, for_shard(session, args, 0))
            else:
                began_at = self._timekeeper.clock.now()
                handle.read(self, ~shard, args)
                if shard in self._results or not handle.leads:  # otherwise it runs, and is timed, as a log entry
                    self._timekeeper.log(connection, TRANSACTION, self._timekeeper.clock.now() - began_at)
        self.pending -= 1

    def _collect(self) -> None:
        """Moves the shards' results to the positions of their commands and updates the command statistics."""
        plan, replies = self._plan, self._replies
        for position, shard, index in plan.keyed:
            replies[position] = self._result(shard, index)
        for position, strategy, parts, indexes in plan.fanned_out:
            results = [self._result(shard, index) for (shard, _), index in zip(parts, indexes, strict=True)]
            replies[position] = strategy.merge(plan.requests[position].args, parts, results, slot_of)
        for position, error in plan.rejected:
            replies[position] = error
        by_command = self._timekeeper.stats.by_command
        for position in chain((each[0] for each in plan.keyed), (each[0] for each in plan.fanned_out)):
            request, reply = plan.requests[position], replies[position]
            by_command[request.spec].calls += 1
            if isinstance(reply, RespError):
                self._timekeeper.failed(request.args, reply)

    def _result(self, shard: int, index: int) -> Reply:
        result: Any = self._results[shard]
        if isinstance(result, RespError):
            return result
        reply: Reply = result[index]
        return reply

    def _run_local(self, position: int) -> bool:
        """Runs the server command at `position`. Returns whether its reply is still outstanding."""
        request, connection = self._plan.requests[position], self.client
        if overflows(self._reply_bytes, 0):
            self._replies[position] = backlog_full()
            return False
        self.pending += 1
        call = Call(request.spec, request.args, connection, self, position, in_transaction=True)
        reply = self._run_timed(call)
        if not isinstance(reply, Later):
            self.put(position, reply)
        self._protocols[position] = connection.session.protocol
        self.pending -= 1
        return self.pending > 0

    def _run_timed(self, call: Call) -> Reply | Later:
        """Runs a server command, counted and timed separately from EXEC. An error becomes the reply."""
        timekeeper = self._timekeeper
        outer, began_at = timekeeper.running, timekeeper.clock.now()
        try:
            reply = self._handlers.run(call)
        except RespError as error:
            reply = error.with_traceback(None)
        except Exception as fault:  # noqa: BLE001 - logged by `internal_error`
            reply = internal_error(call.connection, call.args, fault)
        timekeeper.ran(call.connection, call.args, timekeeper.clock.now() - began_at, later=reply is LATER)
        if type(reply) is RespError:
            timekeeper.failed(call.args, reply)
        timekeeper.running = outer
        return reply

    def encode_reply(self, reply: Reply) -> bytes:
        """Encodes EXEC's reply. Each element uses the RESP version in effect after its command, which may be HELLO."""
        if reply is not self._replies or not self._protocols:
            return super().encode_reply(reply)
        protocol, parts = self._batch.protocol, [b"*%d\r\n" % len(self._replies)]
        for position, element in enumerate(self._replies):
            protocol = self._protocols.get(position, protocol)
            parts.append(encode(element, protocol))
        return b"".join(parts)
