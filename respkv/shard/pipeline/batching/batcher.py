"""Collects the writes of a node's clients to one shard into batches.

A batch is proposed to Raft as a unit or, if another node leads the shard, forwarded to that node. A `ClientBatch` holds
the runs of commands of several callers, which are applied or fail together. The `Batcher` builds the open batch.

A plain SET is encoded here as a record. It gets a provisional `+OK` that is replaced with an error if the batch fails.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Iterable, Sequence
from itertools import chain, dropwhile, repeat
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from respkv.constants.tunables import Tunables
from respkv.keyspace.system import bucket_of
from respkv.replies.reply import RespError
from respkv.shard.pipeline.callers import Caller, Sink, finish
from respkv.shard.protocol.large_values import split_columns
from respkv.shard.protocol.operations import can_read
from respkv.shard.protocol.runs import LargePut, Ops, Puts, Run
from respkv.storage.fetching import Fetch
from respkv.storage.record import encode_puts
from respkv.system.clock import Clock

TRANSFER_BYTES_PER_S = 8 << 20  # a batch's timeout grows by one second for this many bytes
BATCH_COMMANDS_MAX = 2048  # each execution that ends within a batch divides it, in time proportional to its length
UNCUT_READS_MAX = 32  # of a batch that cannot be cut; this many replies of 16 MiB are within a client's limit
NO_OK = b"no reply is this object"  # the `ok` of a batch without plain SETs

PlainSets = tuple[Caller, Sequence[int], list[list[bytes]]]
"""Consecutive plain SETs of one caller: their reply tokens, and the commands."""


class BatchOrigin(NamedTuple):
    """The node that forwarded a batch here under the number `request`, and the term in which it was accepted."""

    node: str
    request: int
    term: int
    is_own_term: bool = False  # see `Forward`


class ClientBatch(msgspec.Struct, eq=False):
    """A batch of commands that share one outcome. Exactly one call of `applied` or `fail` ends it.

    It holds only what outlasts a retry. Its state is kept by `respkv.shard.pipeline.batching.inflight`.
    """

    runs: list[Any]
    sinks: list[Sink]  # the destinations of the replies, in command order; plain SETs have none
    callers: list[Caller]  # the callers that wait for the batch as a whole; may contain duplicates
    deadline: float  # the time at which it fails if it has no outcome
    size: int  # in bytes
    ok: bytes = NO_OK  # the provisional reply of its plain SETs; no other batch may have this object
    # The parts of its large values (`respkv.shard.protocol.large_values`).
    body: list[bytes] = []
    replies: list[Any] = []  # set when the leader has executed the commands
    slot_epoch: int = 0  # by which its commands were routed (`respkv.shard.pipeline.batching.epochs`)
    sequence: int = 0  # its position among the batches of this node
    commands_after: int = 0  # how many commands were cut off after it; orders the parts that share a `sequence`
    origin: BatchOrigin | None = None  # None for the commands of this node's clients
    leaders_lost: int = 0  # how many leaders failed while they held it
    has_retried_scripts: bool = False  # after a leader has failed, which is allowed once
    fetch: Fetch | None = None  # of the data that it needs (`respkv.shard.pipeline.leading.cold_batches`)
    fetch_began_at: float = 0.0
    preempted_s: float = 0.0  # the estimated CPU time of its preempted executions
    may_overtake: frozenset[int] = frozenset()  # request numbers of the node that forwards it
    may_be_cut: bool = False  # the node that forwards it takes back the commands that the leader has no time for
    is_cold_on_leader: bool = False  # it was forwarded, and the leader has reported that it waits for the disk
    is_retried: bool = False
    is_overdue: bool = False  # it has timed out, and stays in flight (`respkv.shard.pipeline.batching.overdue`)
    poppers: Collection[Caller] = ()  # the callers that have not been told of that, because they may have popped
    plain_sets: Sequence[PlainSets] = ()  # for `respkv.shard.pipeline.batching.splitting`
    turn_s: float = 0.0  # its expected cost if it is a turn (`respkv.shard.pipeline.throttling.turns`), and otherwise 0
    screened_with: int = -1  # `Costs.measurements` when it last needed no turn

    @property
    def commands(self) -> list[list[bytes]]:
        """Its commands other than plain SETs, one for each of `sinks`."""
        return [*chain.from_iterable(run.commands for run in self.runs if type(run) is Ops)]

    @property
    def awaits_disk(self) -> bool:
        return self.is_cold_on_leader or self.is_fetching

    @property
    def is_fetching(self) -> bool:
        return self.fetch is not None and not self.fetch.is_done

    @property
    def senders(self) -> set[Any]:
        return {sender for caller in self.callers for sender in caller.senders}

    @property
    def is_tracked(self) -> bool:
        return any(caller.on_overdue is not None for caller in self.callers)

    @property
    def is_plain(self) -> bool:
        """Whether the batch holds only plain SETs, which are already encoded as records."""
        return not self.sinks and all(type(run) is Puts for run in self.runs)

    def may_end_after(self, count: int) -> bool:
        """Whether the batch may be cut after the first `count` of `commands`. Its `body` must stay whole."""
        if self.origin is not None and not self.may_be_cut:
            return False
        runs = dropwhile(lambda run: type(run) is not LargePut, reversed(self.runs)) if self.body else ()
        return count > sum(len(run.commands) for run in runs if type(run) is Ops)

    @property
    def is_repeatable(self) -> bool:
        """Whether a forwarded batch only reads, and no later command of its clients is under way.

        The leader may leave it out of the log, so a node that loses the response must send it again.
        """
        return self.may_be_cut and all(type(run) is Ops and all(map(can_read, run.commands)) for run in self.runs)

    @property
    def replies_min(self) -> int:
        """The fewest replies with which the leader may answer the batch."""
        return min(1, len(self.sinks)) if self.may_be_cut else len(self.sinks)

    def truncate(self, count: int) -> None:
        """Removes all that follows the first `count` of `commands`, including plain SETs. `count` must be positive."""
        self.sinks = self.sinks[:count]
        for at, run in enumerate(self.runs):
            if type(run) is Ops:
                if count <= len(run.commands):
                    self.runs = [*self.runs[:at], Ops(run.commands[:count])]
                    return
                count -= len(run.commands)

    def has_only(self, names: Container[bytes]) -> bool:
        """Whether the batch consists of commands or internal operations that are in `names`."""
        return all(type(run) is Ops and all(args[0] in names for args in run.commands) for run in self.runs)

    def extract(self, names: Container[bytes]) -> ClientBatch | None:
        """Moves the internal operations in `names` to a new batch. Their callers must have submitted nothing else.

        Returns None if there are none, or if the batch was forwarded here, because its node expects one response.
        """
        commands = self.commands
        moved = [(args, sink) for args, sink in zip(commands, self.sinks, strict=True) if args[0] in names]
        if not moved or self.origin is not None:
            return None
        owners = {caller for _, (caller, _) in moved}
        runs, sinks = [Ops([args for args, _ in moved])], [sink for _, sink in moved]
        batch = ClientBatch(runs, sinks, [each for each in self.callers if each in owners], self.deadline, 0)
        batch.slot_epoch, batch.sequence = self.slot_epoch, self.sequence
        self.callers = [each for each in self.callers if each not in owners]
        self.sinks = [sink for args, sink in zip(commands, self.sinks, strict=True) if args[0] not in names]
        self.runs = [
            Ops([args for args in run.commands if args[0] not in names]) if type(run) is Ops else run
            for run in self.runs
        ]
        self.runs = [run for run in self.runs if type(run) is not Ops or run.commands]
        return batch

    def time_out(self, error: RespError) -> None:
        """Fails the callers with `error`, except `poppers`, and those with `on_overdue`, which are notified once."""
        tracked = [caller for caller in self.callers if caller.on_overdue is not None]
        kept, nobody = {*tracked, *self.poppers}, Caller()
        others = replace(
            self,
            sinks=[sink for sink in self.sinks if sink[0] not in kept],
            callers=[caller for caller in self.callers if caller not in kept],
        )
        self.sinks = [sink if sink[0] in kept else (nobody, 0) for sink in self.sinks]
        self.plain_sets = [sets if sets[0] in kept else (nobody, *sets[1:]) for sets in self.plain_sets]
        self.callers = [caller for caller in self.callers if caller in kept]
        was_overdue, self.is_overdue = self.is_overdue, True
        others.fail(error)
        for caller in () if was_overdue else tracked:
            assert caller.on_overdue is not None
            caller.on_overdue(error)

    def applied(self, replies: list[Any]) -> None:
        for (caller, token), reply in zip(self.sinks, replies, strict=True):
            caller.put(token, reply)
        for caller in self.callers:
            caller.pending -= 1
            if caller.pending == 0:
                caller.done()
            else:
                caller.confirm(self.ok)

    def fail(self, error: RespError) -> None:
        for caller, token in self.sinks:
            caller.fail_command(token, error)
        for caller in self.callers:
            caller.fail(self.ok, error)
            finish(caller)


def replace_command(batches: list[ClientBatch], position: int, args: list[bytes]) -> None:
    """Replaces the command at `position` of `batches` with `args`. Plain SETs do not count for the position."""
    for batch in batches:
        for run in batch.runs:
            if not isinstance(run, Ops):
                continue
            if position < len(run.commands):
                run.commands[position] = args
                return
            position -= len(run.commands)


def _new_ok() -> bytes:
    """Returns a distinct object, by whose identity a failed batch finds the provisional replies of its plain SETs."""
    return bytes(bytearray(b"+OK\r\n"))


class Batcher:
    """Collects the writes of this node's clients to one shard, in order.

    Plain SETs go through `set_all`, and all other commands through `write`.

    `on_first_write` is called when a new batch is opened. `owner` is an opaque value that is added to
    `Caller.handles`, so that the server can tell which shards hold writes of a caller. While `is_cold` is set,
    or if the open batch is full, `close` is called to end it before a caller joins.
    """

    def __init__(
        self,
        clock: Clock,
        tunables: Tunables,
        on_first_write: Callable[[], None] = lambda: None,
        owner: object = None,
        close: Callable[[], None] = lambda: None,
    ) -> None:
        self._close = close
        self.owner = owner
        self._on_first_write = on_first_write
        self._ok = _new_ok()
        self._keys: list[bytes] = []  # of the plain SETs that are not encoded yet
        self._values: list[bytes] = []
        self._plain_sets: list[PlainSets] = []
        self.caller: Caller | None = None  # the caller that joined last
        self.is_cold = False  # this node leads, and its engine is cold
        self.timeout_s = 5.0  # how long a command waits for its outcome before it fails
        self.slot_epoch = 0  # of this shard, in the map by which this node routes commands
        self.size = 0  # of the open batch, in bytes
        self.now = clock.now
        self.tunables = tunables
        self.runs: list[Run] = []
        self._ops: list[list[bytes]] | None = None  # the commands of the last run, while it can be extended
        self._sinks: list[Sink] = []
        self.callers: list[Caller] = []  # may contain duplicates
        self._body: list[bytes] = []
        self._since = 0.0

    @property
    def batched(self) -> int:
        """The approximate number of writes in the open batch."""
        return len(self._keys) + len(self._sinks)

    @property
    def has_commands(self) -> bool:
        """Whether the open batch holds anything other than plain SETs."""
        return bool(self._sinks)

    def is_past_deadline(self, now: float) -> bool:
        """Whether the open batch has waited for the whole timeout."""
        return bool(self.callers) and self._since + self.timeout_s <= now

    def restart_timeout(self) -> None:
        """Restarts the timeout of the open batch."""
        self._since = self.now()

    def new_deadline(self) -> float:
        return self.now() + self.timeout_s

    def later(self, deadline: float, value_bytes: int) -> float:
        """Returns the extended deadline for a request whose response is delayed and will have `value_bytes` bytes."""
        return max(deadline, self.now() + self.timeout_s) + value_bytes / TRANSFER_BYTES_PER_S

    def _join(self, caller: Caller) -> None:
        """Registers `caller` for the outcome of the open batch."""
        if self.is_cold or len(self._sinks) >= BATCH_COMMANDS_MAX:
            self._close()
        if not self.callers:
            self._since = self.now()
            self._on_first_write()
        self.caller = caller
        caller.pending += 1
        caller.handles.append(self.owner)
        self.callers.append(caller)
        self.size += caller.size

    def set_all(self, caller: Caller, tokens: Sequence[int], commands: list[list[bytes]]) -> bytes:
        """Adds plain SETs, each with the corresponding token. Returns their provisional reply."""
        _, keys, values = zip(*commands, strict=True)
        # A batch cannot be cut before a large value. A short one stays whole, so that the log has the old value.
        if len(self._sinks) > UNCUT_READS_MAX and max(map(len, values)) >= self.tunables.large_value_bytes:
            self._close()
        if self.caller is not caller:
            self._join(caller)
        self._keys += keys
        self._values += values
        self._plain_sets.append((caller, tokens, commands))
        return self._ok

    def write(self, caller: Caller, token: int, args: list[bytes]) -> None:
        """Adds a command whose reply goes to `caller.put(token, ...)`. `args[0]` must be upper case."""
        self.write_all(caller, [token], [args])

    def write_all(self, caller: Caller, tokens: Iterable[int], commands: list[list[bytes]]) -> None:
        """Adds several commands as `write` does, each with the corresponding token."""
        if self.caller is not caller:
            self._join(caller)
        if self._keys:
            self._close_puts()
        if self._ops is None:
            self._ops = []
            self.runs.append(Ops(self._ops))
        self._ops += commands
        self._sinks += zip(repeat(caller), tokens, strict=False)

    def _close_puts(self) -> None:
        """Encodes the collected plain SETs as runs."""
        keys, values = self._keys, self._values
        slots = list(map(bucket_of, keys))
        self._keys, self._values = [], []
        self._ops = None
        large_bytes = self.tunables.large_value_bytes
        if max(map(len, values)) < large_bytes:
            self.runs.append(Puts(slots, keys, *encode_puts(keys, values)))
            return
        runs, body = split_columns(slots, keys, values, large_bytes)
        self.runs += runs
        self._body += body
        self.size += sum(map(len, body))

    def seal(self) -> ClientBatch:
        """Closes the open batch and returns it. The next write opens a new one."""
        if self._keys:
            self._close_puts()
        batch = self.batch(self.runs, self._sinks, self.callers, self._body, self.size, self._since)
        self.runs, self._sinks, self.callers, self._ops, self._body = [], [], [], None, []
        self.size, self.caller = 0, None
        if self._plain_sets:
            batch.plain_sets, self._plain_sets = self._plain_sets, []
            batch.ok, self._ok = self._ok, _new_ok()
        return batch

    def batch(
        self, runs: list[Any], sinks: list[Sink], callers: list[Caller], body: list[bytes], size: int, since: float
    ) -> ClientBatch:
        """Creates a batch whose timeout starts at `since`, the arrival time of its first command.

        `sinks` has the caller and token of each command other than a plain SET. `body` holds the large values.
        """
        batch = ClientBatch(runs, sinks, callers, since + self.timeout_s + size / TRANSFER_BYTES_PER_S, size)
        batch.body, batch.slot_epoch = body, self.slot_epoch
        return batch
