"""On the leader's node: what other nodes ask for, on behalf of their clients
(`respkv.shard.pipeline.forward_client`)."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any, Literal

from respkv.cluster.frames import Parts
from respkv.cluster.slots import slot_of
from respkv.reply import LongBulk, RespError
from respkv.reply_limit import SCALARS, backlog_full, is_large, overflows, size_of
from respkv.shard.pipeline.admission import growth_of_runs, strictest
from respkv.shard.pipeline.batcher import LONG_BYTES_PER_S, Caller, Sink, finish
from respkv.shard.protocol.messages import (
    APPLIED,
    FAILED,
    FORWARDED,
    LATER,
    READ_DONE,
    REFUSED,
    check_commands,
    checked_runs,
)
from respkv.shard.protocol.operations import can_read
from respkv.shard.protocol.runs import Ops, count_commands, count_ops
from respkv.storage.errors import Damaged

if TYPE_CHECKING:
    from respkv.shard.handle import Proposer

REPLY_BYTES_MAX = 4 << 20  # a message of replies to forwarded reads ends when it has more


class Forwarded(Caller):
    """Another node's batch or reads, answered by one message. Reads that fail are refused, so that it asks again."""

    __slots__ = ("_kind", "_peer", "_proposer", "_request", "_values", "commands", "failed", "value_bytes")

    def __init__(self, proposer: Proposer, peer: str, kind: int, request: int, count: int) -> None:
        super().__init__()
        self._proposer = proposer
        self._peer = peer
        self._kind = kind
        self._request = request
        self._values: list[Any] = [None] * count
        self.commands: list[list[bytes]] = []  # of a batch, by token
        self.value_bytes = 0
        self.failed: RespError | None = None

    @property
    def client(self) -> str:
        return self._peer

    def put(self, token: int, value: Any) -> None:
        if type(value) not in SCALARS and type(value) is not LongBulk:  # `expect` counts a long value
            size = size_of(value)
            if is_large(size) and self._is_read(token) and overflows(self._undelivered_bytes(), size):
                value, size = backlog_full(), 0
            self.value_bytes += size
        self._values[token] = value

    def _is_read(self, token: int) -> bool:
        return self._kind == READ_DONE or can_read(self.commands[token])

    def _undelivered_bytes(self) -> int:
        return self.value_bytes + self._proposer.backlog.undelivered_bytes(self._peer)

    @property
    def count(self) -> int:
        """How many replies there will be."""
        return len(self._values)

    def cut(self, count: int) -> None:
        """Answers only the first `count`."""
        del self._values[count:]

    def fail(self, ok: bytes, error: RespError) -> None:
        self.failed = error

    def expect(self, value_bytes: int) -> None:
        self.value_bytes += value_bytes
        self._tell_later(value_bytes)

    def postpone(self) -> None:
        self._tell_later(LONG_BYTES_PER_S)

    def _tell_later(self, value_bytes: int) -> None:
        self._proposer.send(self._peer, (LATER, self._proposer.shard, self._request, value_bytes))

    def _cut_at_overflow(self) -> None:
        """Leaves out the reads that did not fit beside earlier ones, so that their node asks for them again."""
        error = backlog_full()
        for token, value in enumerate(self._values):
            if type(value) is RespError and value == error:
                self.cut(max(1, token))
                return

    def done(self) -> None:
        if self._kind == READ_DONE and RespError in map(type, self._values):
            self._cut_at_overflow()
        parts: Parts | None = None
        status: int = APPLIED
        content: Any = self._values
        if self.failed is None:
            parts = Parts(part for value in content if isinstance(value, LongBulk) for part in value.parts)
        elif self._kind == READ_DONE:
            status, content = REFUSED, self._proposer.leader()
        else:
            status, content = FAILED, self.failed
        message = (self._kind, self._proposer.shard, self._request, status, content)
        self._proposer.send(self._peer, (*message, parts) if parts else message)


class Requests:
    """Takes them for `proposer`. `counts`: how many commands each node has sent."""

    def __init__(self, proposer: Proposer) -> None:
        self.counts: Counter[str] = Counter()
        self._proposer = proposer

    def on_forward(self, peer: str, request: int, term: int, encoded: bytes, body: list[bytes] | None = None) -> None:
        """A batch. Raises BadMessage: nothing has changed."""
        proposer = self._proposer
        if not proposer.leadership.leads_in(term):
            proposer.send(peer, (FORWARDED, proposer.shard, request, REFUSED, proposer.leader()))
            return
        assert proposer.machine is not None
        runs = checked_runs(encoded, body or [], proposer.machine.can_run)
        # The forwarding node checks `maxmemory` itself. All other limits are known only here.
        refusal = strictest(refusal for resource, refusal in proposer.refusals.items() if resource != "memory")
        if refusal is not None and growth_of_runs(runs) >= refusal.least:
            proposer.send(peer, (FORWARDED, proposer.shard, request, FAILED, refusal.error))
            return
        self.counts[peer] += count_commands(runs)
        count, size = count_ops(runs), len(encoded) + sum(map(len, body or ()))
        caller = Forwarded(proposer, peer, FORWARDED, request, count)
        caller.commands = [args for run in runs if isinstance(run, Ops) for args in run.commands]
        caller.pending = 1
        sinks: list[Sink] = [(caller, token) for token in range(count)]
        batch = proposer.batch(runs, sinks, [caller], body or [], size, proposer.now())
        batch.origin, batch.request = peer, request
        batch.term = proposer.group.term if proposer.group is not None else -1
        proposer.outcomes.close(proposer)
        proposer.outcomes.add(batch)

    def on_read(self, peer: str, request: int, term: int, commands: list[list[bytes]]) -> None:
        """Reads. Raises BadMessage: nothing has changed."""
        proposer = self._proposer
        if not proposer.leadership.leads_in(term):
            proposer.send(peer, (READ_DONE, proposer.shard, request, REFUSED, proposer.leader()))
            return
        assert proposer.machine is not None
        check_commands(commands, proposer.machine.can_read)
        caller = Forwarded(proposer, peer, READ_DONE, request, len(commands))
        caller.pending = 1
        for token, args in enumerate(commands):
            if caller.value_bytes > REPLY_BYTES_MAX:
                caller.cut(token)
                break
            if proposer in caller.proposers:  # one before it is in doubt and waits for an entry
                proposer.write(caller, token, args)
            elif (value := self._plain_value(args)) is not False:
                caller.put(token, value)
            else:
                proposer.read(caller, token, args)
        self.counts[peer] += caller.count
        finish(caller)

    def _plain_value(self, args: list[bytes]) -> bytes | Literal[False] | None:
        """The value for a plain GET; False if it has to go through `read`."""
        proposer, machine = self._proposer, self._proposer.machine
        if machine is None or machine.db.observer is not None or not proposer.serves_reads or args[0] != b"GET":
            return False
        try:
            value = proposer.get_plain(slot_of(args[1]), args[1])
        except Damaged:
            return False
        if value is not False:
            machine.count_lookups(value)
        return value
