"""Submits blocking commands as tentative commands of their pipeline batch, because a busy worker finds data at once.

One that the leader queues instead moves to a batch of its own, and only then gets a timer and counts as blocked.

Consecutive blocking commands share a commit. The leader executes each only if the one before it has found data
(`respkv.shard.protocol.blocking.FOLLOWS`). The first that finds none returns to the backlog with all later ones.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from respkv.commands.core.table import Spec
from respkv.commands.waiting import Wait, wait_of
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
        if not self._submit_next(batch, command, handle, follows=False):
            return False
        batch.is_tentative = True
        for later in resolved[first + 1 : first + CONSECUTIVE_MAX]:
            # A read is repeated if its reply is lost, so it must not precede a write. Unread keys must not be tracked.
            if later is None or later.spec.is_write != command.spec.is_write or connection.session.tracker is not None:
                break
            if self._route.target(connection, later, batch.commands[len(batch.replies)], may_block=True) is not handle:
                break
            if not self._submit_next(batch, later, handle, follows=True):
                break
        return True

    def _submit_next(self, batch: PipelineBatch, command: KeyedCommand, handle: ShardHandle, *, follows: bool) -> bool:
        """Returns False, having done nothing, if the command is invalid or does not block."""
        connection, args = batch.connection, batch.commands[len(batch.replies)]
        try:
            if (wait := wait_of(args)) is None:
                return False
        except RespError:
            return False
        args[0] = command.name
        operation = args if connection.has_defaults else self._route.prepare(connection.session, command, args)
        _Tentative(self, batch, command.spec, wait, handle, operation, follows)
        return True


class _Tentative(ShardWait):
    """The next command of `batch`, which is sent to the shard as `operation`."""

    def __init__(
        self,
        owner: BlockingCommands,
        batch: PipelineBatch,
        spec: Spec,
        wait: Wait,
        handle: ShardHandle,
        operation: list[bytes],
        follows: bool,
    ) -> None:
        self._owner, self._batch, self._spec, self._wait, self.handle = owner, batch, spec, wait, handle
        self._token = len(batch.replies)
        batch.replies.append(b"")
        batch.pending += 1
        handle.traffic.local[batch.connection.session.cluster_view] += 1
        self._waiter = handle.blocked.block(
            batch.connection, owner.unix_ms(), operation, self._on_reply, on_queued=self._on_queued, follows=follows
        )

    def _on_reply(self, reply: Reply) -> None:
        batch, connection = self._batch, self._batch.connection
        if self._token >= len(batch.replies):  # it has returned to the backlog
            pass
        elif reply is NULL_ARRAY or (type(reply) is RespError and must_resubmit(self._spec, reply)):
            self._end_batch(self._token)
        elif connection.may_be_gone and self.handle.blocked.undo_pop(self._waiter.command, reply):
            connection.close_after_replies()
        else:
            self._owner.stats.batched[self._spec] += 1
            batch.put(self._token, reply)
        finish(batch)

    def _on_queued(self, _index: int) -> None:
        batch, connection = self._batch, self._batch.connection
        self._owner.stats.batched[self._spec] += 1
        self._end_batch(self._token + 1)
        if connection.closing or connection.half_closed:
            self.leave()
            connection.close_after_replies()
        else:  # the earlier replies must not wait with it
            args = batch.commands[self._token]
            call = Call(self._spec, args, connection, PipelineBatch(connection, 0, [b""], [args]), 0)
            self._owner.general.keep_blocking(call, self._wait, self._adopt, self._waiter.arrived_ms, self.handle)
        del batch.replies[self._token :]
        finish(batch)

    def _adopt(self, _arrival: Arrival, answer: Callable[[Reply], None]) -> Waiting:
        self._waiter.answer = answer
        return self

    def _end_batch(self, count: int) -> None:
        """Returns the submitted commands after the first `count` to the backlog. The leader has not executed them."""
        batch, connection = self._batch, self._batch.connection
        if (later := batch.commands[count : len(batch.replies)]) and not connection.closing:
            connection.flow.backlog[:0] = later
            connection.flow.pause(BUSY)
            connection.session.commands -= len(later)
        del batch.replies[count:]
