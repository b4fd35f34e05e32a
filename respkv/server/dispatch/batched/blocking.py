"""Submits blocking commands as tentative commands of their pipeline batch, because a busy worker finds data at once.

One that the leader queues instead moves to a batch of its own, and only then gets a timer and counts as blocked.

Consecutive blocking commands share a commit. The leader executes each only if the one before it has found data
(`respkv.shard.protocol.blocking.FOLLOWS`). The first that finds none returns to the backlog with all later ones.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from respkv.commands.core.table import Spec
from respkv.commands.waiting import Wait, wait_of
from respkv.replies import errors
from respkv.replies.reply import NULL_ARRAY, Reply, RespError
from respkv.server.clients.batches import PipelineBatch
from respkv.server.clients.flow_control import BUSY
from respkv.server.dispatch.batched.keyed import KeyedCommand
from respkv.server.dispatch.batched.route import BatchedRoute
from respkv.server.dispatch.blocking import Arrival, ShardWait, Waiting, must_resubmit
from respkv.server.dispatch.call import Call
from respkv.server.dispatch.general import GeneralRoute
from respkv.server.dispatch.order import Kind, Order
from respkv.server.metrics.timekeeper import Timekeeper
from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.callers import finish

CONSECUTIVE_MAX: Final = 64  # if every command blocks, each is sent this many times in vain


class BlockingCommands:
    """Submits the blocking commands whose keys are on one shard, for all connections of a node."""

    def __init__(self, route: BatchedRoute, general: GeneralRoute, order: Order, timekeeper: Timekeeper) -> None:
        self.general = general
        self.stats = timekeeper.stats
        self._route = route
        self._order = order
        self.unix_ms = timekeeper.clock.unix_ms

    def submit(
        self,
        batch: PipelineBatch,
        command: KeyedCommand,
        resolved: Sequence[KeyedCommand | None],
        *,
        is_after_writes: bool = False,
    ) -> bool:
        """Submits the batch's next `command`, and the blocking ones behind it. Returns False for the general route.

        `is_after_writes` says that the batch has only writes so far, and no scripts.
        """
        connection, first = batch.connection, len(batch.replies)
        handle = self._route.target(connection, command, batch.commands[first], may_block=True)
        if handle is None or connection.half_closed:
            return False
        is_in_order = not (
            connection.reply_queue or (batch.pending and not (is_after_writes and batch.handles == [handle]))
        )
        if not is_in_order and self._order.must_wait(Kind.PLANNED_BLOCKING, batch, handle):
            return False
        if (prepared := self._prepare(batch, command)) is None:
            return False
        tentative = _Tentative(self, batch, command.spec, handle, *prepared)
        for later in resolved[first + 1 : first + CONSECUTIVE_MAX]:
            # A read is repeated if its reply is lost, so it must not precede a write. Unread keys must not be tracked.
            if later is None or later.spec.is_write != command.spec.is_write or connection.session.tracker is not None:
                break
            owner = self._route.target(connection, later, batch.commands[len(batch.replies)], may_block=True)
            if owner is not handle or (prepared := self._prepare(batch, later)) is None:
                break
            tentative.add(later.spec, prepared[0])
        return True

    def _prepare(self, batch: PipelineBatch, command: KeyedCommand) -> tuple[list[bytes], Wait] | None:
        """Returns the batch's next command in the form for its shard, or None if it is invalid or does not block."""
        connection, args = batch.connection, batch.commands[len(batch.replies)]
        try:
            if (wait := wait_of(args)) is None:
                return None
        except RespError:
            return None
        args[0] = command.name
        return args if connection.has_defaults else self._route.prepare(connection.session, command, args), wait


class _Tentative(ShardWait):
    """The last commands of `batch`, which all block. Only the first, which is sent as `operation`, can be queued.

    Their replies are delivered together, or their elements pushed back if the client has gone by then.
    """

    def __init__(
        self,
        owner: BlockingCommands,
        batch: PipelineBatch,
        spec: Spec,
        handle: ShardHandle,
        operation: list[bytes],
        wait: Wait,
    ) -> None:
        self._owner, self._batch, self._wait, self.handle = owner, batch, wait, handle
        self._first = len(batch.replies)
        self._commands = [(spec, operation)]
        self._replies: dict[int, Reply] = {}  # by index in `_commands`
        batch.replies.append(b"")
        batch.pending += 1
        batch.is_tentative = True
        session = batch.connection.session
        session.unblock_tentative = self._unblock
        handle.traffic.local[session.cluster_view] += 1
        self._waiter = handle.blocked.block(
            batch.connection, owner.unix_ms(), operation, partial(self._on_reply, 0), on_queued=self._on_queued
        )

    def add(self, spec: Spec, operation: list[bytes]) -> None:
        answer = partial(self._on_reply, len(self._commands))
        self._commands.append((spec, operation))
        self._batch.replies.append(b"")
        self.handle.blocked.block(self._batch.connection, 0, operation, answer, follows=True)

    def _unblock(self, as_error: bool) -> None:
        self.give_up(errors.unblocked() if as_error else NULL_ARRAY)

    def _on_reply(self, index: int, outcome: Reply) -> None:
        self._replies[index] = outcome
        if len(self._replies) < len(self._commands):
            return
        batch, connection = self._batch, self._batch.connection
        connection.session.unblock_tentative = None
        is_undone = False
        for at, (spec, operation) in enumerate(self._commands):
            reply = self._replies[at]
            # A later command has a null reply if it has found nothing, or has not run.
            if (at and reply is NULL_ARRAY) or (type(reply) is RespError and must_resubmit(spec, reply)):
                self._take_back(at)
                break
            if connection.may_be_gone and self.handle.blocked.undo_pop(operation, reply):
                is_undone = True
                connection.close_after_replies()
            elif not is_undone:  # or the client would take it for the reply to that pop
                self._owner.stats.batched[spec] += 1
                batch.put(self._first + at, reply)
        finish(batch)

    def _on_queued(self, _index: int) -> None:
        batch, connection, spec = self._batch, self._batch.connection, self._commands[0][0]
        connection.session.unblock_tentative = None
        self._owner.stats.batched[spec] += 1
        self._take_back(1)
        if connection.closing or connection.half_closed:
            self.leave()
            connection.close_after_replies()
        else:  # the earlier replies must not wait with it
            args = batch.commands[self._first]
            call = Call(spec, args, connection, PipelineBatch(connection, 0, [b""], [args]), 0)
            self._owner.general.keep_blocking(call, self._wait, self._adopt, self._waiter.arrived_ms, self.handle)
        del batch.replies[self._first :]
        finish(batch)

    def _adopt(self, _arrival: Arrival, answer: Callable[[Reply], None]) -> Waiting:
        self._waiter.answer = answer
        return self

    def _take_back(self, index: int) -> None:
        """Returns the commands from `index` on to the backlog. They have consumed nothing."""
        batch, connection, start = self._batch, self._batch.connection, self._first + index
        if (later := batch.commands[start : len(batch.replies)]) and not connection.closing:
            connection.flow.backlog[:0] = later
            connection.flow.pause(BUSY)
            connection.session.commands -= len(later)
        del batch.replies[start:]
