"""Simulated clients, which use real connections (`respkv.server.clients.connection`) over an in-memory transport.

A client sends a pipeline of commands, waits for all replies, pauses, and repeats. It switches to another node when its
node dies, when a reply times out, and occasionally at random. Its commands and replies are recorded in the history.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any
from unittest.mock import ANY

import hiredis

from respkv.replies import errors
from respkv.server.clients.connection import Connection
from respkv.shard.protocol.entry import OMITTED_REPLY
from respkv.shard.protocol.migration import outdated_routing
from tests.sim.checks.freshness import Indexes
from tests.sim.checks.invariants import Broken
from tests.sim.checks.linearizable import FOREVER, Operation
from tests.sim.checks.model import (
    BLOCKING,
    READS,
    SCRIPTS,
    TRANSACTIONS,
    Failure,
    commands_of,
    keys_of,
    reply_of,
)
from tests.sim.checks.watch_check import WatchedExec
from tests.sim.sockets import Transport
from tests.sim.workloads import bank

if TYPE_CHECKING:
    from tests.sim.node import SimNode
    from tests.sim.world import World

LATENCY_S = (0.0001, 0.001)
PACKET_GAPS_S = (0.002, 0.002, 0.04)
PATIENCE_S = (0.01, 0.1, 0.5)
BURST_THINK_TIMES = 1.5  # the time between two bursts
WATCH_AND_GET = 2
CORRUPT_VALUE = "ERR the value is corrupt on disk"
SCRIPT_KILLED = "ERR Error running script: Script killed"
TIMEOUT_MARGIN_S = 4.0  # added to the server's own timeout


class Client:
    """One client. `node` is the node that it is connected to, or None while it is reconnecting."""

    def __init__(self, world: World, number: int) -> None:
        self.world = world
        self.number = number
        self.node: SimNode | None = None
        self.stopped = False
        self.latency_s = LATENCY_S
        self.waiting: list[Operation] = []
        self._replies: list[Any] = []
        self._unsent: list[bytes] = []
        self._database = 0
        self._selects: dict[Operation, int] = {}  # the operations that follow a SELECT whose reply is outstanding
        self._process_number = 0
        self._receives_at = self._arrives_at = 0.0
        self._is_half_closed = False
        self._watch_times = (0.0, 0.0)  # when the key was watched, and when the transaction was sent
        self._required = Indexes({}, (), {})  # what the replies to `waiting` must reflect
        self._epoch = 0
        self._connection: Connection | None = None
        self._reader = hiredis.Reader()
        self._rng = world.rng
        self._later(self._rng.random() * 0.1, self._begin_operation)

    def _later(self, seconds: float, action: Callable[[], None]) -> None:
        self.world.at(self.world.now + seconds, None, partial(self._if_same_epoch, self._epoch, action))

    def _if_same_epoch(self, epoch: int, action: Callable[[], None]) -> None:
        if epoch == self._epoch:
            action()

    # -- connecting

    def lost(self, process_number: int) -> None:
        """Handles the end of the node's process. The outcome of outstanding commands stays unknown."""
        if self.node is not None and self._process_number < process_number:
            self._leave()

    def _leave(self) -> None:
        self._epoch += 1
        self._is_half_closed = False
        if self.node is not None and self.node.up:
            for operation in self.waiting:
                operation.is_abandoned = True
        self.waiting, self._replies, self._unsent = [], [], []
        if (
            self.node is not None
            and self.node.up
            and self.node.process_number == self._process_number
            and self._connection is not None
        ):
            self.world.at(self.world.now, self.node, partial(self._connection.connection_lost, None))
        self.node = self._connection = None
        self._later(self._rng.uniform(0.01, 0.1), self._begin_operation)

    def connect(self, *nodes: SimNode) -> bool:
        """Chooses one of `nodes`, by default of all nodes, that accepts clients; returns False if there is none."""
        up = [node for node in nodes or self.world.nodes.values() if node.accepts_clients]
        if not up:
            return False
        crowded = self.world.parameters.skewed_clients and self._rng.random() < 0.9
        self.node = up[0] if crowded else self._rng.choice(up)
        self._process_number = self.node.process_number
        self._reader = hiredis.Reader()
        self._database, self._selects = 0, {}
        return True

    # -- commands

    def _begin_operation(self) -> None:
        if self.stopped:
            return
        if self.node is not None and self._rng.random() < 0.03:
            self._leave()
            return
        if self.node is None and not self.connect():
            self._later(0.1, self._begin_operation)
            return
        count = self._rng.randint(1, self.world.parameters.pipeline_max)
        may_wait = self.number > 0  # client 0 never blocks, so that it can push what the others wait for
        self.send([self.world.workload.command(self._rng, may_wait=may_wait) for _ in range(count)])
        if (share := self.world.parameters.gives_up) and self._rng.random() < share:
            self._later(self._rng.random() * self._rng.choice(PATIENCE_S), partial(self._give_up, self.waiting[-1]))

    def _give_up(self, last: Operation) -> None:
        """Mostly closes only its side, so that the history has the outcomes. That would cancel a blocking command."""
        if last not in self.waiting:
            return
        if self._rng.random() < 0.1:
            self._leave()
        elif not (self._unsent or any(operation.args[0] in BLOCKING for operation in self.waiting)):
            self._is_half_closed = True
            self.world.at(max(self.world.now, self._arrives_at), self.node, partial(self._end_input, self._epoch))

    def _end_input(self, epoch: int) -> None:
        if epoch == self._epoch and self._connection is not None:
            self._connection.eof_received()

    def send(self, commands: list[list[bytes]]) -> None:
        world = self.world
        session = (self.number, len(world.history.operations))
        self.waiting = [world.history.invoke(self.number, args, world.now, session) for args in commands]
        assert self.node is not None
        world.slot_tables[session] = [self.node.core.topology.slots]
        self._required = world.freshness.required(self.node)
        for operation in self.waiting:
            if (database := world.workload.database_of(operation.args)) != self._database:
                self._database = self._selects[operation] = database
        self._unsent = _chunks(
            self.waiting,
            self._selects,
            RUN_ALL_OR_NONE if world.parameters.degrades or world.parameters.fills_disks else RUN_ALL,
        )
        self._send_next()
        timeout_s = world.timeout_ms / 1000 + TIMEOUT_MARGIN_S + sum(map(_wait_s, commands))
        if timeout_s < FOREVER:
            self._later(timeout_s, partial(self._time_out, len(world.history.operations)))

    def _send_next(self) -> None:
        at = self.world.now + self._rng.uniform(*self.latency_s)
        data = self._unsent.pop(0)
        # Only a command in a later packet gets into another batch or request, where it could overtake a waiting one.
        may_wait = self.world.parameters.has_cold_reads or self.world.parameters.cost_s
        while may_wait and (end := data.find(b"\r\n*") + 2) > 1 and self._rng.random() < 0.5:
            self.world.at(at, self.node, partial(self._arrive, self._epoch, data[:end]))
            at, data = at + self._rng.random() * self._rng.choice(PACKET_GAPS_S), data[end:]
        self.world.at(at, self.node, partial(self._arrive, self._epoch, data))
        self._arrives_at = at

    def _send_after_watch(self) -> None:
        """Sends the transaction, now or after a delay, once WATCH and the GET of its key have been answered."""
        now, watch_delay_s = self.world.now, self.world.parameters.watch_delay_s
        sends_at = now + self._rng.random() * watch_delay_s if watch_delay_s else now
        self._watch_times = now, sends_at
        if sends_at > now:
            self._later(sends_at - now, self._send_next)
        else:
            self._send_next()

    def _arrive(self, epoch: int, data: bytes) -> None:
        if epoch != self._epoch or self.node is None:
            return
        if self._connection is None:
            self._connection = self.node.server.connect(cluster_view=False)
            self._connection.connection_made(Transport(partial(self._receive, epoch, self.node)))
        self._connection.data_received(data)

    def _time_out(self, then: int) -> None:
        if self.waiting and self.waiting[-1] is self.world.history.operations[then - 1]:
            self._leave()

    def _receive(self, epoch: int, node: SimNode, data: bytes) -> None:
        """Delivers the server's output to the client after a delay, preserving its order."""
        self._receives_at = max(self._receives_at, self.world.now + self._rng.uniform(*self.latency_s))
        self.world.at(self._receives_at, None, partial(self._on_reply, epoch, data, self.world.freshness.reached(node)))

    def _on_reply(self, epoch: int, data: bytes, reached: Indexes) -> None:
        if epoch != self._epoch:
            return
        self._reader.feed(data)
        while self.waiting and (reply := self._reader.gets()) is not False:
            if self._selects.pop(self.waiting[0], None) is not None:
                if reply != b"OK" and not self._is_drop(reply):
                    raise Broken(f"SELECT has failed: {reply}")
                continue
            self._replies.append(reply)
            if len(self._replies) == WATCH_AND_GET and _watches(self.waiting[0].args):
                self._send_after_watch()
            if len(self._replies) < len(_sent(self.waiting[0].args)):
                continue
            operation, replies, self._replies = self.waiting.pop(0), self._replies, []
            if operation.args[0] in TRANSACTIONS:
                self._complete_transaction(operation, replies)
            else:
                self._complete(operation, reply)
            self.world.freshness.check_reply(operation, self._required, reached)
            if not self.waiting and self._is_half_closed:
                self._leave()
            elif not self.waiting:
                self._later(self._pause_s(), self._begin_operation)

    def _pause_s(self) -> float:
        """Under a seed, the clients send in bursts of about one round trip, so that executions run ahead."""
        parameters = self.world.parameters
        if parameters.is_scenario:
            return self._rng.expovariate(1 / parameters.think_s)
        period_s = BURST_THINK_TIMES * parameters.think_s
        return -self.world.now % period_s + self._rng.random() * (parameters.latency_s[1] + parameters.sync_s[1])

    def _is_drop(self, reply: Any) -> bool:
        return self._is_half_closed and str(reply) == errors.dropped().text

    def _complete(self, operation: Operation, reply: Any) -> None:
        error = isinstance(reply, Exception)
        if error and str(reply) == outdated_routing().text:
            self.world.event_log.counts["refused as outdated"] += 1
        if self._is_drop(reply):
            self.world.event_log.counts["refused as dropped"] += 1
            operation.complete(self.world.now, Failure("DROPPED"))
            return
        if error and str(reply).startswith(SCRIPT_KILLED):
            operation.complete(self.world.now, Failure("KILLED"))
            return
        if error and str(reply).startswith(CORRUPT_VALUE):
            check_corruption_error(self.world, reply, operation.invoked)
            operation.complete(self.world.now, Failure("CORRUPT"))
            return
        operation.complete(self.world.now, reply_of(operation.args, str(reply) if error else reply, error=error))
        operation.is_abandoned = operation.outcome == "unknown"

    def _complete_transaction(self, operation: Operation, replies: list[Any]) -> None:
        """Records a transaction's result. An aborted one is recorded as just the read of its watched key."""
        result, now = replies[-1], self.world.now
        is_guarded = operation.args[1] != b"" and not isinstance(replies[0], Exception)
        has_read = is_guarded and not isinstance(replies[1], Exception)
        if isinstance(result, Exception):
            self._complete(operation, result)
        elif isinstance(result, list):
            results = [
                ANY if _is_omitted(words, reply) else reply_of(words, reply, error=isinstance(reply, Exception))
                for words, reply in zip(commands_of(operation.args), result, strict=True)
            ]
            if is_guarded:
                self.world.watched_execs.append(WatchedExec(operation.args[1], *self._watch_times, operation))
            if not has_read:
                operation.args = (operation.args[0], b"", *operation.args[2:])
            operation.complete(now, [replies[1], *results] if has_read else results)
        elif has_read:
            operation.args = (b"GET", operation.args[1])
            self._complete(operation, replies[1])
        elif is_guarded:
            operation.complete(now, Failure("EXECABORT"))
        else:
            raise Broken(f"a transaction that watches nothing was aborted: {operation}")


def _is_omitted(args: Sequence[bytes], reply: Any) -> bool:
    """Whether the reply to a read in a transaction was lost with the leader's response."""
    return args[0] in READS and isinstance(reply, Exception) and str(reply) == OMITTED_REPLY.text


def check_corruption_error(world: World, error: Exception, sent_at: float) -> None:
    """Raises Broken unless a leader has lacked an intact copy since the command was sent."""
    if not world.excuses.grant("corruption error (no intact copy)", world.lacked_intact_copy_at >= sent_at):
        raise Broken(f"a command has failed although an intact replica could take over: {error}")


def idle_client(world: World) -> Client:
    """Adds a client that sends no commands of its own."""
    client = Client(world, len(world.clients))
    client.stopped = True
    world.clients.append(client)
    return client


RUN_ALL = b"""
    local replies, command = {}, {}
    for i = 1, #ARGV + 1 do
      if ARGV[i] and ARGV[i] ~= '|' then
        command[#command + 1] = ARGV[i]
      elseif #command > 0 then
        replies[#replies + 1] = redis.pcall(unpack(command))
        command = {}
      end
    end
    return replies
"""
# The model has no partly rejected script. A script is rejected only before its first write, so it can stop there.
RUN_ALL_OR_NONE = RUN_ALL.replace(
    b"command = {}\n",
    b"""command = {}
        local last = replies[#replies]
        if type(last) == 'table' and last.err and last.err:find('^MISCONF') then return last end
""",
)


def _wait_s(args: Sequence[bytes]) -> float:
    """Returns how long a command may block."""
    return float(args[-1]) or FOREVER if args[0] in BLOCKING else 0.0


def _watches(args: Sequence[bytes]) -> bool:
    return args[0] == b"TRANSACTION" and args[1] != b""


def _chunks(operations: list[Operation], selects: dict[Operation, int], script: bytes) -> list[bytes]:
    """Encodes the commands, split wherever the client must wait for WATCH and GET before it sends a transaction."""
    chunks = [b""]
    for operation in operations:
        if operation in selects:
            chunks[-1] += encoded([b"SELECT", b"%d" % selects[operation]])
        for number, words in enumerate(_sent(operation.args, script)):
            if number == WATCH_AND_GET and _watches(operation.args):
                chunks.append(b"")
            chunks[-1] += encoded(words)
    return chunks


def _sent(args: Sequence[bytes], script: bytes = RUN_ALL) -> list[Sequence[bytes]]:
    """Returns the commands that one operation consists of."""
    if args[0] in SCRIPTS:
        keys = keys_of(args)[: SCRIPTS[args[0]]]
        return [[b"EVAL_RO" if args[0] == b"SCRIPT_RO" else b"EVAL", script, b"%d" % len(keys), *keys, *args[2:]]]
    if args[0] in bank.SCRIPTS:
        return [bank.as_eval(args)]
    if args[0] != b"TRANSACTION":
        return [args]
    watch: list[Sequence[bytes]] = [[b"WATCH", args[1]], [b"GET", args[1]]] if args[1] else []
    return [*watch, [b"MULTI"], *commands_of(args), [b"EXEC"]]


def encoded(args: Sequence[bytes]) -> bytes:
    return b"*%d\r\n" % len(args) + b"".join(b"$%d\r\n%s\r\n" % (len(arg), arg) for arg in args)
