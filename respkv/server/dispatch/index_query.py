"""Executes a read of a search index, such as FT.SEARCH, on all shards."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import Final

from respkv import errors
from respkv.commands.core.fanout import FanOut, Part
from respkv.commands.search.queries import SearchCommand
from respkv.reply import RespError
from respkv.server.clients.gate import Gate
from respkv.server.dispatch.call import Call
from respkv.server.dispatch.fanout import FanOutCall
from respkv.server.dispatch.hooks import for_shard
from respkv.server.metrics.timekeeper import Timekeeper
from respkv.server.routing import SlotRouter
from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.callers import finish
from respkv.shard.protocol.runs import QUERY_OP, command_of, wrap_like
from respkv.shard.state.slow_queries import NAME_BYTES

POLL_S_MIN: Final = 0.005
POLL_S_MAX: Final = 0.05
_RUNNING: Final = errors.query_running()
_NEEDS_SECOND_PASS: Final = errors.needs_second_pass()


class IndexQueryCall(FanOutCall):
    """Polls the shards on which the query is slow (`respkv.shard.state.slow_queries`).

    While a shard is building the index, or the shards' results are for different definitions, the query is repeated
    until the request timeout. It also runs the second pass of FT.SEARCH.
    """

    __slots__ = ("_attempts", "_began_at", "_gate", "_name", "_slots", "_ticket", "_timekeeper")

    def __init__(self, call: Call, strategy: FanOut, router: SlotRouter, gate: Gate, timekeeper: Timekeeper) -> None:
        super().__init__(call, strategy, router)
        self._gate = gate
        self._timekeeper = timekeeper
        self._began_at = timekeeper.clock.now()
        self._name, self._attempts = b"", 0  # the parts of a ticket

    def submit(self, parts: list[Part]) -> None:
        """Starts the query from the beginning, without a ticket."""
        self._ticket, self._slots = b"", self._router.shard_of_slot
        self._attempts += 1
        super().submit(parts)

    def _send(self, handle: ShardHandle, token: int, args: list[bytes]) -> None:
        query = wrap_like(args, [QUERY_OP, self._ticket, *command_of(args)[1]])
        if self._ticket:  # a poll need not follow the client's earlier writes, which are done
            handle.read(self, token, query)
        else:
            super()._send(handle, token, query)

    def done(self) -> None:
        """Called whenever all shards have replied. Polls, repeats the query, or answers the client."""
        waited_s = self._timekeeper.clock.now() - self._began_at
        failures = [each for each in self._values if isinstance(each, RespError) and each != _RUNNING]
        if not failures and _RUNNING in self._values:
            self._after(min(POLL_S_MAX, max(POLL_S_MIN, waited_s / 10)) if self._ticket else 0, self._poll)
            return
        self._values = [*failures] or self._values  # a shard's error is the reply, even while others are running
        reply = self._merged()
        if errors.is_index_not_ready(reply) and waited_s < self._router.handles[0].timeout_s:
            self._after(POLL_S_MAX, self._repeat)
        elif reply == _NEEDS_SECOND_PASS:
            self._after(0, self._begin_second_pass)
        else:
            self._timekeeper.waited(self.client, self._call.spec, self._call.args, waited_s)
            self._answer(reply)

    def _after(self, delay_s: float, step: Callable[[], None]) -> None:
        """Holds the client, and takes `step` after the delay once the gate is open."""
        if self.client.closing:
            self._answer(errors.try_again("the connection was closed before the query ended"))
        else:
            self._hold_client()
            asyncio.get_running_loop().call_later(delay_s, self._gate.run, step)

    def _repeat(self) -> None:
        self.submit(self._router.split(self._strategy, self._call.args, self._router.owning_handles))

    @property
    def _has_handover(self) -> bool:
        """Whether slots have moved since `submit`. Results from before and after that do not add up."""
        return self._router.shard_of_slot is not self._slots

    def _begin_second_pass(self) -> None:
        if self._has_handover:
            self._repeat()
        else:
            assert isinstance(self._strategy, SearchCommand)
            self.submit(self._strategy.second_pass(self._call.args, self._parts, self._values))

    def _poll(self) -> None:
        """Asks again the shards that are still running, and keeps the results of the others."""
        if self._has_handover:
            self._repeat()
            return
        self._name = self._name or random.randbytes(NAME_BYTES)
        self._ticket = self._name + b"%d" % self._attempts
        self.pending = 1  # until all are submitted
        for token, (shard, args) in enumerate(self._parts):
            if self._values[token] == _RUNNING:
                self._send(self._router.handles[shard], token, for_shard(self._call.session, args))
        finish(self)
