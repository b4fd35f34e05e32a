"""Runs a command that must wait, once or several times, before it can reply.

Such a command is a generator. It yields a `Step` for each wait, is sent that step's result, and returns the reply or
raises RespError. A step that completes at once does not return to the event loop. Any other may resume the generator
while a shard is applying an entry; `sleep(0)` gets it out of there.

A handover may happen during any wait. `ask` and `proceed` therefore wait for the gate, and raise `SlotsMoved` if the
routing that the command began with is outdated.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

from respkv.commands.core.fanout import Part
from respkv.keyspace.suspension import Check, ReadTooSlow, Suspender
from respkv.replies.reply import Reply, RespError
from respkv.replies.reply_limit import Meter
from respkv.resp.encoder import LARGE_ITEMS
from respkv.server.clients.flow_control import HELD
from respkv.server.clients.gate import Gate
from respkv.server.dispatch.call import LATER, Call, Later, internal_error
from respkv.server.dispatch.hooks import for_shard
from respkv.server.dispatch.shards import entrance
from respkv.server.events.audit import data_command_logger
from respkv.server.routing import SlotRouter
from respkv.shard.pipeline.callers import Entrance, Keep, gather

T = TypeVar("T")
Step = Callable[[Callable[..., None]], object]
"""Starts some work, and calls its argument once, with the result if there is one."""
Steps = Generator[Step, Any, T]
"""A generator of steps, which returns a `T`."""


class SlotsMoved(Exception):
    """Slots have moved since the command began. Results from before and after that do not add up."""


class MultiStepCall(Call, kw_only=True):
    """A call with the steps that its generator can take.

    Attributes:
        holds_client: the client's later commands wait for the reply. Clear it before the first step if they need not.
        waits: the number of steps that have not completed at once.
        shard_of_slot: the slot table with which the command began.
    """

    router: SlotRouter
    gate: Gate
    shard_of_slot: Sequence[int]
    holds_client: bool = True
    waits: int = 0

    @classmethod
    def of(cls, call: Call, router: SlotRouter, gate: Gate) -> MultiStepCall:
        fields = call.spec, call.args, call.connection, call.batch, call.token, call.in_transaction
        return cls(*fields, router=router, gate=gate, shard_of_slot=router.shard_of_slot)

    # -- running a generator

    def start(self, steps: Steps[Reply]) -> Later:
        """Runs `steps`, and sends their result to the client."""
        answer, flow, routing = self.later(), self.connection.flow, self.spec.routing
        is_logged = routing.flushes or routing.changes_functions
        log_reply = data_command_logger(self.session, self, self.session.database) if is_logged else None

        def done(reply: Reply) -> None:
            if self.is_holding:
                flow.clear(HELD)
            if log_reply is not None:
                log_reply(reply)
            answer(reply)

        self.run(self._encoding(steps), done)
        if self.is_holding:
            flow.pause(HELD)
        return LATER

    @property
    def is_holding(self) -> bool:
        return self.waits > 0 and self.holds_client and not self.in_transaction  # EXEC holds the client itself

    def run(self, steps: Steps[Any], done: Callable[[Any], None]) -> None:
        """Runs `steps`, and calls `done` with their result or error, possibly at once."""
        _Runner(self, steps, done).resume()

    # -- steps, for `yield from`

    def ask(self, parts: Sequence[Part]) -> Steps[list[Any]]:
        """Sends each command of `parts` to its shard, as the client. Returns the replies or errors in order."""
        yield from self.proceed()
        replies: list[Any] = yield self.gather([self.operation(*part) for part in parts], self.metered())
        return replies

    def begin(self) -> Steps[None]:
        """Waits until the gate is open, and adopts the current slot table. Route keys only after this."""
        if self.gate.is_closed:
            yield self.gate.run
        self.shard_of_slot = self.router.shard_of_slot

    def proceed(self) -> Steps[None]:
        """Waits until the gate is open. Raises SlotsMoved unless the slot table is still that of `begin`."""
        if self.gate.is_closed:
            yield self.gate.run
        if self.have_slots_moved:
            raise SlotsMoved

    @property
    def have_slots_moved(self) -> bool:
        return self.shard_of_slot is not self.router.shard_of_slot

    def repeating(self, attempt: Callable[[], Steps[T]]) -> Steps[T]:
        """Runs `attempt()`, and starts it again whenever it raises SlotsMoved."""
        is_counted = False
        try:
            while True:
                yield from self.begin()
                with suppress(SlotsMoved):
                    return (yield from attempt())
                if self.spec.routing.uses_indexes and not is_counted:  # a query may take longer than a migration
                    is_counted = True
                    self.gate.restarted_queries += 1
        finally:
            if is_counted:
                self.gate.restarted_queries -= 1

    def in_slices(self, work: Callable[[Check], T]) -> Steps[T]:
        """Returns `work(check)`, where `check` lets the event loop run. `work` must have no side effects.

        Most work is short and needs no greenlet, so it is first tried like a read, and started again if it is slow.
        """
        suspender = Suspender(self.router.handles[0].clock.now)
        suspender.begin_read()
        with suppress(ReadTooSlow):
            return work(suspender.check)
        results: list[T] = []
        yield self.sleep(0)
        is_done = suspender.begin(lambda: results.append(work(suspender.check)))
        while not is_done:
            yield self.sleep(0)
            is_done = suspender.resume()
        return results.pop()

    def _encoding(self, steps: Steps[Reply]) -> Steps[Reply]:
        """Runs `steps`, and encodes a long array, such as that of KEYS or MGET, in time slices."""
        reply = yield from steps
        if type(reply) is list and len(reply) >= LARGE_ITEMS:
            return (yield from self.in_slices(partial(self.batch.prepared, self.token, reply)))
        return reply

    # -- steps, for `yield`

    def gather(self, operations: Sequence[tuple[Entrance, list[bytes]]], keep: Keep = None, size: int = 0) -> Step:
        """Submits `operations` regardless of the gate, as `callers.gather` does. The result is the list of replies.

        `size` defaults to an equal share of the client's pipeline batch.
        """
        size = size or self.batch.size // max(1, len(operations))
        return partial(gather, operations, client=self.connection, handles=self.batch.handles, size=size, keep=keep)

    def sleep(self, seconds: float) -> Step:
        return partial(asyncio.get_running_loop().call_later, seconds)

    # -- arguments for `gather`

    def operation(self, shard: int, args: list[bytes]) -> tuple[Entrance, list[bytes]]:
        """Counts a command of the client for a shard, and returns the operation that executes it."""
        handle, session = self.router.handles[shard], self.session
        handle.traffic.local[session.cluster_view] += 1
        return entrance(self, handle, needs_log=self.spec.is_write), for_shard(session, args)

    def metered(self) -> Keep:
        """Returns a `Keep` that replaces replies with an error once they exceed the limit on one reply together."""
        meter = Meter(self.router.handles[0].tunables)

        def keep(_index: int, reply: Reply) -> Reply:
            try:
                return meter.add(reply)
            except RespError as oversize:  # only reads have large replies, so no write is misreported
                return oversize.with_traceback(None)

        return keep


def first_error(replies: Iterable[Any]) -> RespError | None:
    return next((reply for reply in replies if isinstance(reply, RespError)), None)


class _Runner:
    """Advances one generator."""

    __slots__ = ("_call", "_done", "_early", "_steps")

    def __init__(self, call: MultiStepCall, steps: Steps[Any], done: Callable[[Any], None]) -> None:
        self._call = call
        self._steps = steps
        self._done = done
        self._early: list[Any] | None = None  # while a step is being started, this receives its result

    def resume(self, result: Any = None) -> None:
        if self._early is not None:
            self._early.append(result)
            return
        try:
            while True:
                step = self._steps.send(result)
                early = self._early = []
                step(self.resume)
                self._early = None
                if not early:
                    self._call.waits += 1
                    return
                result = early[0]
        except StopIteration as end:
            result = end.value
        except RespError as error:
            result = error.with_traceback(None)
        except Exception as fault:  # noqa: BLE001 - no exception may escape into the shard's apply loop
            result = internal_error(self._call.connection, self._call.args, fault)
        self._done(result)
