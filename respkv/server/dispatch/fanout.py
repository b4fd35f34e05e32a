"""Executes a command whose parts run independently on several shards, such as DBSIZE."""

from __future__ import annotations

from respkv.commands.core.fanout import FanOut, Part
from respkv.keyspace.hash_slot import slot_of
from respkv.reply import Reply, RespError
from respkv.reply_limit import Meter
from respkv.server.clients.connection import Connection
from respkv.server.clients.flow_control import HELD
from respkv.server.dispatch.call import Call, internal_error
from respkv.server.dispatch.hooks import for_shard
from respkv.server.dispatch.shards import has_writes_in_flight
from respkv.server.events.flushes import flush_logger
from respkv.server.routing import SlotRouter
from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.callers import Caller, finish


class FanOutCall(Caller):
    """Submits the per-shard parts of one command, and merges their replies as `strategy` prescribes.

    A shard delivers its reply with `put(token, reply)`, where the token is the index of its part.
    """

    __slots__ = ("_call", "_holds", "_log", "_meter", "_parts", "_router", "_strategy", "_values")

    def __init__(self, call: Call, strategy: FanOut, router: SlotRouter) -> None:
        super().__init__()
        self.handles = call.batch.handles
        call.batch.pending += 1
        self._call = call
        self._strategy = strategy
        self._router = router
        self._holds = False
        name = call.spec.name
        self._log = flush_logger(call.session, name, call.session.database) if call.spec.routing.flushes else None

    @property
    def client(self) -> Connection:
        return self._call.connection

    def submit(self, parts: list[Part]) -> None:
        """Sends each of `parts`, a shard ID and the command for that shard.

        If the command iterates over the keyspace, as KEYS does, the client's next commands wait for its reply.
        """
        call, handles = self._call, self._router.handles
        self.size = call.batch.size // len(parts)
        self.pending = 1  # until all are submitted
        self._parts = parts
        self._values: list[Reply] = [None] * len(parts)
        self._meter = Meter(handles[parts[0][0]].tunables)
        for token, (shard, args) in enumerate(parts):
            handles[shard].command_counts[call.session.cluster_view] += 1
            self._send(handles[shard], token, for_shard(call.session, args))
        if self._strategy.iterates_keyspace and self.pending > 1:
            self._hold_client()
        finish(self)

    def _send(self, handle: ShardHandle, token: int, args: list[bytes]) -> None:
        call = self._call
        if call.spec.is_write or has_writes_in_flight(call.connection, call.batch, handle):
            handle.write(self, token, args)
        else:
            handle.read(self, token, args)

    def _hold_client(self) -> None:
        self._holds = True
        self.client.flow.pause(HELD)

    def put(self, token: int, value: Reply) -> None:
        try:
            self._values[token] = self._meter.add(value)
        except RespError as oversize:  # only reads have large replies, so no write is misreported
            self._values = [oversize.with_traceback(None)] * len(self._values)

    def done(self) -> None:
        self._answer(self._merged())

    def _merged(self) -> Reply:
        call = self._call
        try:
            return self._strategy.merge(call.args, self._parts, self._values, slot_of)
        except Exception as fault:  # noqa: BLE001 - no exception may escape into the shard's apply loop
            return internal_error(call.connection, call.args, fault)

    def _answer(self, reply: Reply) -> None:
        call = self._call
        if self._holds:
            self.client.flow.clear(HELD)
        if self._log is not None:
            self._log(reply)
        call.batch.put(call.token, reply)
        finish(call.batch)
