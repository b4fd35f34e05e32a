"""Collects the replies of a command that runs on several shards, such as MGET or DBSIZE."""

from __future__ import annotations

from respkv.commands.core.fanout import FanOut, Part
from respkv.keyspace.hash_slot import slot_of
from respkv.reply import Reply, RespError
from respkv.reply_limit import Meter
from respkv.server.clients.connection import Connection
from respkv.server.clients.flow_control import HELD
from respkv.server.dispatch.call import Call
from respkv.server.events.flushes import FLUSHES, flush_logger
from respkv.shard.pipeline.callers import Caller, finish
from respkv.tunables import Tunables


class FanOutCall(Caller):
    """Merges the replies to the per-shard parts of one command, as `strategy` prescribes.

    Each of `parts` is a shard ID and the command for that shard. A shard delivers its reply with `put(token, reply)`,
    where the token is the index in `parts`.
    """

    __slots__ = ("_call", "_holds", "_log", "_meter", "_parts", "_strategy", "_values")

    def __init__(self, call: Call, strategy: FanOut, parts: list[Part], tunables: Tunables) -> None:
        super().__init__(call.batch.size // max(1, len(parts)))
        self.handles = call.batch.handles
        self.pending = 1  # released by `all_submitted`
        call.batch.pending += 1
        self._call = call
        self._strategy = strategy
        self._parts = parts
        self._values: list[Reply] = [None] * len(parts)
        self._holds = False
        self._meter = Meter(tunables)
        name = call.spec.name
        self._log = flush_logger(call.session, name, call.session.database) if name in FLUSHES else None

    @property
    def client(self) -> Connection:
        return self._call.connection

    def put(self, token: int, value: Reply) -> None:
        try:
            self._values[token] = self._meter.add(value)
        except RespError as oversize:  # only reads have large replies, so no write is misreported
            self._values = [oversize.with_traceback(None)] * len(self._values)

    def all_submitted(self) -> None:
        """Records that every part has been submitted.

        If the command iterates over the keyspace, as KEYS does, the client's next commands wait for its reply.
        """
        if self._strategy.iterates_keyspace and self.pending > 1:
            self._holds = True
            self.client.flow.pause(HELD)
        finish(self)

    def done(self) -> None:
        if self._holds:
            self.client.flow.clear(HELD)
        call = self._call
        reply = self._strategy.merge(call.args, self._parts, self._values, slot_of)
        if self._log is not None:
            self._log(reply)
        call.batch.put(call.token, reply)
        finish(call.batch)
