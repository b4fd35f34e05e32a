"""Batches: what clients write to one shard, gathered until it is proposed or forwarded as one.

A `Caller` waits for replies, a `ClientBatch` carries commands of several callers to one outcome, and `Batcher`
collects the next one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import repeat
from typing import Any

from respkv.reply import Reply, RespError
from respkv.shard.protocol.large_values import LONG_BYTES, split_columns
from respkv.shard.protocol.runs import Ops, Puts, Run
from respkv.storage.record import encode_puts

LONG_BYTES_PER_S = 8 << 20  # a batch has a second more for as many bytes


class Caller:
    """Who waits for replies: the commands of one read of a connection, a command that spans shards, another node.

    pending    how many batches and reads are open; `done` is called when there is none left
    proposers  those that hold writes of this caller
    size       bytes of its commands, for back-pressure
    """

    __slots__ = ("pending", "proposers", "size")

    def __init__(self, size: int = 0) -> None:
        self.pending = 0
        self.proposers: list[Any] = []
        self.size = size

    @property
    def client(self) -> Any:
        """Who sent the commands: a connection, or the name of a node."""
        return ""

    def client_of(self, token: int) -> Any:
        """Who sent the command that was registered with `token`."""
        return self.client

    def put(self, token: int, value: Reply) -> None:
        """The reply of the command that was registered with `token`."""
        raise NotImplementedError

    def fail_command(self, token: int, error: RespError) -> None:
        """The command that was registered with `token` gets no reply from the shard: it was refused or timed out."""
        self.put(token, error)

    def prepared(self, token: int, value: Reply, check: Callable[[], None]) -> Reply:
        """`value`, for `put`, which may be long: what takes time is done now, and `check` is called now and then."""
        return value

    def fail(self, ok: bytes, error: RespError) -> None:
        """Plain SETs that were answered in advance with the object `ok` have failed with `error`."""
        raise NotImplementedError

    def done(self) -> None:
        raise NotImplementedError

    def expect(self, value_bytes: int) -> None:
        """A value of this size is on its way, which takes its time."""

    def postpone(self) -> None:
        """What it waits for takes another second at least."""


class Nobody(Caller):
    """For commands whose reply nobody waits for."""

    __slots__ = ()

    def put(self, token: int, value: Reply) -> None: ...

    def fail(self, ok: bytes, error: RespError) -> None: ...

    def done(self) -> None: ...


Sink = tuple[Caller, int]
"""Where a reply goes: the caller and its token for the command."""


def finish(caller: Caller) -> None:
    caller.pending -= 1
    if caller.pending == 0:
        caller.done()


@dataclass(slots=True, eq=False)
class ClientBatch:
    """Writes that share one outcome: `applied` or `fail` is called once."""

    runs: list[Any]
    sinks: list[Sink]  # where the replies of its commands go, in order
    callers: list[Caller]  # who waits for the batch as a whole; a caller may be there several times
    ok: bytes  # the object that stands for the replies of plain SETs
    deadline: float  # loop time at which it fails if it has no outcome
    size: int  # in bytes
    body: list[bytes] = field(
        default_factory=list
    )  # the parts of its long values (`respkv.shard.protocol.large_values`)
    replies: list[Any] = field(default_factory=list)  # of its commands, once they were run
    sequence: int = 0  # its place among the batches of this node
    term: int = -1  # in which it was proposed, forwarded or (from another node) accepted
    origin: str | None = None  # the node that forwarded it, and its request number
    request: int = 0
    target: str = ""  # the node it was forwarded to
    link_lost: bool = False  # the link to `target` has broken since
    takes_long: bool = False  # as `target` says
    has_lost_leader: bool = False  # the process of a leader that had it has ended
    only_target_knows: bool = False  # whether it was applied: this node's log will not tell
    must_not_retry: bool = False  # a later batch may have been applied since
    leaders_lost: int = 0  # so many that had it, without applying it

    @property
    def is_plain(self) -> bool:
        """Whether it holds nothing but plain SETs, encoded as an entry holds them."""
        return all(type(run) is Puts for run in self.runs)

    @property
    def holds_up(self) -> bool:
        """Whether those behind it wait until it is answered, to leave together: not for one that may take long."""
        return not (self.link_lost or self.takes_long)

    @property
    def is_divisible(self) -> bool:
        """Whether it may be `cut`: another node gets one answer for all that it has forwarded, and plain SETs of one
        caller fail together."""
        return self.origin is None and all(type(run) is Ops for run in self.runs)

    def cut(self, count: int, deadline: float) -> ClientBatch:
        """Keeps the first `count` commands, and returns a batch of the others."""
        commands = [args for run in self.runs for args in run.commands]
        rest = ClientBatch(
            [Ops(commands[count:])], self.sinks[count:], list(self.callers), self.ok, deadline, self.size
        )
        rest.sequence = self.sequence
        for caller in self.callers:  # each waits for both
            caller.pending += 1
        self.runs, self.sinks, self.size = [Ops(commands[:count])], self.sinks[:count], 0
        return rest

    def applied(self, replies: list[Any]) -> None:
        for (caller, token), reply in zip(self.sinks, replies, strict=True):
            caller.put(token, reply)
        for caller in self.callers:
            caller.pending -= 1
            if caller.pending == 0:
                caller.done()

    def fail(self, error: RespError) -> None:
        for caller, token in self.sinks:
            caller.fail_command(token, error)
        for caller in self.callers:
            caller.fail(self.ok, error)
            finish(caller)


def replace_command(batches: list[ClientBatch], position: int, args: list[bytes]) -> None:
    """Puts `args` in the place of the command at `position` of all that have replies."""
    for batch in batches:
        for run in batch.runs:
            if not isinstance(run, Ops):
                continue
            if position < len(run.commands):
                run.commands[position] = args
                return
            position -= len(run.commands)


class Batcher:
    """Collects what this node's clients write to the shard, in order. The base of `Proposer`.

    Plain SETs become columns: after `join`, add them with `put`, or many at once to `slots`, `keys` and `values`.
    Their reply is the object `ok` until the batch has its outcome. Everything else goes through `write`.
    """

    def __init__(
        self, now: Callable[[], float], on_first_write: Callable[[], None] = lambda: None, owner: object = None
    ) -> None:
        self.owner = owner
        self._on_first_write = on_first_write
        self.ok = bytes(bytearray(b"+OK\r\n"))  # an object of its own, compared by identity
        self.slots: list[int] = []
        self.keys: list[bytes] = []
        self.values: list[bytes] = []
        self.caller: Caller | None = None  # the last one that has joined
        self.timeout_s = 5.0
        self.size = 0  # of what was gathered, in bytes
        self.now = now
        self._runs: list[Run] = []
        self._ops: list[list[bytes]] | None = None  # the commands of the last run, if more may be added to it
        self._sinks: list[Sink] = []
        self.callers: list[Caller] = []  # a caller may be there several times
        self._body: list[bytes] = []
        self._since = 0.0

    @property
    def gathered(self) -> int:
        """About how many writes have been gathered."""
        return len(self.keys) + len(self._sinks)

    @property
    def has_commands(self) -> bool:
        """Whether anything but plain SETs has been gathered."""
        return bool(self._sinks)

    def is_overdue(self, now: float) -> bool:
        """Whether the open batch has waited for the whole timeout."""
        return bool(self.callers) and self._since + self.timeout_s <= now

    def keep_gathering(self) -> None:
        """What was gathered may wait as if it had just come."""
        self._since = self.now()

    def later(self, deadline: float, value_bytes: int) -> float:
        """The new deadline of what another node is still busy with, and will answer with so many bytes."""
        return max(deadline, self.now() + self.timeout_s) + value_bytes / LONG_BYTES_PER_S

    def join(self, caller: Caller) -> None:
        """`caller` is about to write; it will hear of the batch's outcome."""
        if not self.callers:
            self._since = self.now()
            self._on_first_write()
        self.caller = caller
        caller.pending += 1
        caller.proposers.append(self.owner)
        self.callers.append(caller)
        self.size += caller.size

    def put(self, slot: int, key: bytes, value: bytes) -> None:
        """Adds a plain SET of the caller that has joined last."""
        self.slots.append(slot)
        self.keys.append(key)
        self.values.append(value)

    def write(self, caller: Caller, token: int, args: list[bytes]) -> None:
        """Adds a command, whose reply goes to `caller.put(token, ...)`. `args[0]` is upper case."""
        self.write_all(caller, [token], [args])

    def write_all(self, caller: Caller, tokens: Iterable[int], commands: list[list[bytes]]) -> None:
        """`write` for commands, each with the token beside it."""
        if self.caller is not caller:
            self.join(caller)
        if self.keys:
            self._close_puts()
        if self._ops is None:
            self._ops = []
            self._runs.append(Ops(self._ops))
        self._ops += commands
        self._sinks += zip(repeat(caller), tokens, strict=False)

    def _close_puts(self) -> None:
        """Makes runs of the plain SETs gathered so far."""
        slots, keys, values = self.slots, self.keys, self.values
        self.slots, self.keys, self.values = [], [], []
        self._ops = None
        if max(map(len, values)) < LONG_BYTES:
            self._runs.append(Puts(slots, keys, *encode_puts(keys, values)))
            return
        runs, body = split_columns(slots, keys, values)
        self._runs += runs
        self._body += body
        self.size += sum(map(len, body))

    def seal(self) -> ClientBatch:
        """Makes a batch of what was gathered; the next one begins empty."""
        if self.keys:
            self._close_puts()
        batch = self.batch(self._runs, self._sinks, self.callers, self._body, self.size, self._since)
        self._runs, self._sinks, self.callers, self._ops, self._body = [], [], [], None, []
        self.size, self.caller = 0, None
        return batch

    def batch(
        self, runs: list[Any], sinks: list[Sink], callers: list[Caller], body: list[bytes], size: int, since: float
    ) -> ClientBatch:
        """`since`: when its first command came."""
        batch = ClientBatch(runs, sinks, callers, self.ok, since + self.timeout_s + size / LONG_BYTES_PER_S, size)
        batch.body = body
        return batch
