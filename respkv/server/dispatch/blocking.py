"""The client's side of blocking commands such as BLPOP: the timeout, CLIENT UNBLOCK and disconnects.

The shard keeps the wait queues and serves the command (`respkv.shard.pipeline.blocking.blocked`). The client's
subsequent commands wait until it is answered.

When the slot of one of its keys moves to another shard, a command is *rerouted*: it is withdrawn from the wait queues,
and submitted again with its original deadline, arrival time and stream IDs. If it times out meanwhile and has not
checked all its keys yet, it is submitted again only to do that.

An XREAD whose reply was lost (`respkv.shard.pipeline.leading.logged_replies`) is submitted again in the same way. So is
a command that the leader has handed back (`respkv.shard.state.wait_queues`).
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Container
from typing import Final, NamedTuple, Protocol

from msgspec.structs import replace

from respkv.commands.core.table import Spec, spec_keys
from respkv.commands.waiting import Wait
from respkv.keyspace.hash_slot import slot_of
from respkv.replies import errors
from respkv.replies.reply import NULL_ARRAY, Reply, RespError
from respkv.server.clients.connection import Connection
from respkv.server.clients.gate import Gate
from respkv.server.dispatch.call import Call
from respkv.server.dispatch.hooks import Hooks
from respkv.server.routing import SlotRouter
from respkv.shard.handle import ShardHandle
from respkv.shard.protocol.blocking import HANDED_BACK
from respkv.shard.protocol.entry import OMITTED_REPLY
from respkv.shard.protocol.runs import command_of

_WITHDRAWN: Final = errors.try_again("the slot is moving")  # compared by identity, and never sent to a client
_sequence = itertools.count()
ALIGNED_FROM_S: Final = 1.0
ALIGNMENT_S: Final = 0.1  # an idle Redis also checks these timeouts ten times a second


def _aligned(timeout_s: float, now: float) -> float:
    """Extends a long timeout to end at a multiple of `ALIGNMENT_S`, so that idle workers share their batches."""
    return timeout_s + -(now + timeout_s) % ALIGNMENT_S if timeout_s >= ALIGNED_FROM_S else timeout_s


def must_resubmit(spec: Spec, error: RespError) -> bool:
    """Whether the error means that the leader has handed the command back, or that the reply to a read was lost."""
    return error == HANDED_BACK or (error == OMITTED_REPLY and spec.is_readonly)


class Arrival(NamedTuple):
    """The Unix time at which a blocking command arrived, and whether it has already waited on another shard.

    A shard serves blocked clients in the order of that time.
    """

    unix_ms: int
    is_rerouted: bool = False


class Waiting(Protocol):
    """A submitted blocking command that has not been answered."""

    has_checked_keys: bool
    """Whether all its keys are checked for data before `give_up` takes effect."""

    @property
    def args(self) -> list[bytes]:
        """The command, with the stream IDs (such as `$`) that shards have resolved so far."""

    def give_up(self, reply: Reply) -> None:
        """Ends the wait with `reply`, unless the command turns out to have been served."""

    def leave(self) -> None:
        """Ends the wait without a reply."""


Submit = Callable[[Arrival, Callable[[Reply], None]], Waiting]
"""Sends a routed blocking command to its shards. Its second argument is called with the reply, possibly at once."""


class ShardWait:
    """Submits a blocking command to one shard, which calls `answer` with its reply. It implements `Waiting`."""

    has_checked_keys = True

    def __init__(
        self,
        connection: Connection,
        handle: ShardHandle,
        command: list[bytes],
        arrival: Arrival,
        answer: Callable[[Reply], None],
        on_queued: Callable[[int], None] | None = None,
    ) -> None:
        handle.traffic.local[connection.session.cluster_view] += 1
        self.handle = handle
        self._waiter = handle.blocked.block(
            connection, arrival.unix_ms, command, answer, is_rerouted=arrival.is_rerouted, on_queued=on_queued
        )

    @property
    def args(self) -> list[bytes]:
        return command_of(self._waiter.command)[1]

    def give_up(self, reply: Reply) -> None:
        self.handle.blocked.give_up(self._waiter, reply)

    def leave(self) -> None:
        self.handle.blocked.leave(self._waiter)

    def pass_on(self) -> None:
        self.handle.blocked.pass_on(self._waiter)


def route_restore(router: SlotRouter, gate: Gate, command: list[bytes]) -> None:
    """Sends `command`, which pushes back an element that no client has received, to the current owner of its key."""
    key = command_of(command)[1][1]
    release = router.handle_of(key).blocked.undelivered.hold(command)

    def submit() -> None:
        release()
        router.handle_of(key).blocked.push_back(command)

    gate.run(submit)


class BlockedCall:
    """A client's blocking command: the `BlockedCommand` in `Connection.blocked` until it is answered.

    It arrived `waited_s` ago, at the Unix time `arrived_ms`. `wait` holds its timeout, and `check` raises RespError if
    the client may not run it. `submit` sends it to the owners of its keys. `route` returns such a function after they
    have changed, or raises RespError.
    """

    def __init__(
        self,
        call: Call,
        arrived_ms: int,
        waited_s: float,
        wait: Wait,
        check: Callable[[Call], None],
        gate: Gate,
        hooks: Hooks,
        submit: Submit,
        route: Callable[[Call, Wait], Submit],
    ) -> None:
        connection = call.connection
        self.sequence = next(_sequence)
        self.is_overtaken = False
        self._call = call
        self._check = check
        self._gate = gate
        self._hooks = hooks
        self._route = route
        self._wait = wait
        self._arrived_ms = arrived_ms
        self._answer = call.later_exclusive()
        self._timer: asyncio.TimerHandle | None = None
        self._waiting: Waiting | None = None  # None while the command is in no wait queue
        self._final_reply: Reply = None  # set once the wait must end
        self._has_checked_keys = False  # before it was withdrawn
        connection.blocked = self
        call.session.blocked.append(self._unblock)
        self._waiting = submit(Arrival(self._arrived_ms), self._on_reply)
        if connection.blocked is not self:  # it was answered immediately
            self._waiting = None
            return
        connection.flow.follows_blocking = True
        if wait.timeout_s:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(_aligned(wait.timeout_s, loop.time() - waited_s) - waited_s, self._unblock)

    def check_permissions(self) -> None:
        """Ends the wait with NOPERM or READONLY if the client may not run the command any more."""
        try:
            self._check(self._call)
        except RespError as denial:
            self._give_up(denial.with_traceback(None))

    def cancel(self) -> None:
        """Withdraws the command without a reply, because its connection is closing."""
        waiting = self._waiting
        self._unregister()
        if waiting is not None:
            waiting.leave()

    def reroute(self, slots: Container[int]) -> None:
        """Withdraws the command if it uses a key of `slots`, and submits it again once the gate is open."""
        call = self._call
        if self._waiting is not None and any(slot_of(key) in slots for key in spec_keys(call.spec, call.args)):
            self._waiting.give_up(_WITHDRAWN)

    def _unblock(self, as_error: bool = False) -> None:
        self._give_up(errors.unblocked() if as_error else NULL_ARRAY)

    def _give_up(self, reply: Reply) -> None:
        if self._final_reply is None:
            self._final_reply = reply
        if self._waiting is not None:
            self._waiting.give_up(self._final_reply)
        elif self._may_end:
            self._end(self._final_reply)

    @property
    def _may_end(self) -> bool:
        """Whether a withdrawn command ends now. A null reply would be wrong until all its keys have been checked."""
        return isinstance(self._final_reply, RespError) or (self._final_reply is not None and self._has_checked_keys)

    def _on_reply(self, reply: Reply) -> None:
        is_lost = isinstance(reply, RespError) and must_resubmit(self._call.spec, reply)
        if reply is not _WITHDRAWN and not is_lost:
            self._end(reply)
            return
        assert self._waiting is not None
        self._has_checked_keys = not is_lost and (self._has_checked_keys or self._waiting.has_checked_keys)
        if self._may_end:
            self._end(self._final_reply)
        else:
            self._call, self._waiting = replace(self._call, args=self._waiting.args), None
            self._gate.run(self._resubmit)

    def _resubmit(self) -> None:
        if self._call.connection.blocked is not self:
            return
        try:
            submit = self._route(self._call, self._wait)
        except RespError as error:  # such as MOVED
            self._end(error.with_traceback(None))
        else:
            self._waiting = submit(Arrival(self._arrived_ms, is_rerouted=True), self._on_reply)
            if self._final_reply is not None and self._call.connection.blocked is self:
                self._waiting.give_up(self._final_reply)

    def _end(self, reply: Reply) -> None:
        self._unregister()
        self._answer(reply)
        if self.is_overtaken:
            self._hooks.invalidate_read(self._call.connection, self._call)

    def _unregister(self) -> None:
        connection = self._call.connection
        connection.blocked = None
        connection.session.blocked.remove(self._unblock)
        if self._timer is not None:
            self._timer.cancel()
        self._waiting = self._timer = None  # they refer back to this object
