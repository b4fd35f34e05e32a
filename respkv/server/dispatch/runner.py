"""Decides when the commands of clients are executed, and which route each command takes.

Most clients send one small command and wait for its reply. Such reads are collected until every ready socket has been
read, and are then executed as if they were one pipeline. That saves about a tenth of the CPU time of a GET and a fifth
of that of a SET. A long pipeline is executed in segments, so that other clients are served in between.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import repeat, takewhile
from typing import Any, Final

from respkv.commands.core.table import find
from respkv.raft.group import Clock
from respkv.reply import RespError
from respkv.resp.encoder import encode_commands
from respkv.resp.unpipelined import single_command
from respkv.server.clients.batches import CrossClientBatch, PipelineBatch
from respkv.server.clients.connection import SMALL_READ_BYTES, Connection
from respkv.server.clients.flow_control import BUSY, HELD, WRITE_BLOCKED, YIELDED
from respkv.server.clients.reply_queue import QueuedReplies
from respkv.server.clients.reply_writer import ReplyWriter
from respkv.server.dispatch.batched import BatchedRoute
from respkv.server.dispatch.general import GeneralRoute, may_block
from respkv.server.limits.fairness import FOREVER, TimeSlices
from respkv.server.metrics.timekeeper import Timekeeper
from respkv.shard.handle import ShardHandle

SEGMENT_COMMANDS: Final = 512
SEGMENTS_IN_FLIGHT_MAX: Final = 2  # per client
REPLY_BYTES_MAX: Final = 1 << 20  # a segment ends here, so that the client consumes large replies before more are made
_STOP_REASONS: Final = HELD | WRITE_BLOCKED


class CommandRunner:
    """Executes the commands of all connections of a node.

    Args:
        on_fault: handles an unexpected exception in one client's commands, so that other clients are not affected.

    Attributes:
        arrived: the connections whose `chunk` is waiting, in order of arrival.
        pending_bytes_max: clients that write to a shard pause when it has more bytes than this in flight.
    """

    def __init__(
        self,
        batched: BatchedRoute,
        general: GeneralRoute,
        writer: ReplyWriter,
        shares: TimeSlices,
        timekeeper: Timekeeper,
        on_fault: Callable[[Connection, Exception], None],
    ) -> None:
        self.arrived: list[Connection] = []
        self.pending_bytes_max = 0
        self._batched = batched
        self._general = general
        self._writer = writer
        self._shares = shares
        self._timekeeper = timekeeper
        self._stats = timekeeper.stats
        self._on_fault = on_fault

    def count_error(self, args: Sequence[bytes], error: RespError) -> None:
        """Records that a shard has answered a command with an error."""
        self._timekeeper.failed(args, error)

    def is_congested(self, batch: QueuedReplies) -> bool:
        """Returns whether a shard that the batch writes to has too many bytes in flight."""
        limit = self.pending_bytes_max
        for handle in batch.handles:  # noqa: SIM110 - runs once per batch, and `any` costs three times as much
            if handle.pending_bytes > limit:
                return True
        return False

    # -- all clients

    def run_arrived(self) -> None:
        """Parses and executes the waiting chunks. A loop iteration must be running or scheduled to send the replies."""
        lookup = self._batched.commands.get
        while arrived := self.arrived:
            self.arrived = []
            began_at = Clock.now()  # no shard changes its state during this pass, so all reads are as of this time
            unpipelined: list[Connection] = []
            commands: list[list[bytes]] = []
            others: list[tuple[Connection, list[list[bytes]], int]] = []
            keep_order = False  # a write must not overtake a blocking XREAD that arrived before it
            for connection in arrived:
                chunk, connection.chunk = connection.chunk, b""
                is_idle = connection.batchable and not (connection.flow.reasons or connection.reply_queue)
                is_idle = is_idle and connection.parser.at_boundary
                args = single_command(chunk) if is_idle else None
                if args is None:
                    try:
                        parsed = connection.parse(chunk)
                    except Exception as error:  # noqa: BLE001 - a bug must only affect this client
                        self._on_fault(connection, error)
                        continue
                    is_small = is_idle and len(chunk) <= SMALL_READ_BYTES and connection.protocol_error is None
                    if not is_small or len(parsed) != 1:
                        others.append((connection, parsed, len(chunk)))
                        keep_order = keep_order or (bool(parsed) and may_block(find(parsed[-1][0])))
                        continue
                    args = parsed[0]
                command = lookup(args[0])
                if command is not None and not (keep_order and command.spec.is_write):
                    unpipelined.append(connection)
                    commands.append(args)
                else:
                    others.append((connection, [args], len(chunk)))
                    keep_order = keep_order or may_block(find(args[0]))
            if unpipelined:
                self._run_unpipelined(unpipelined, commands, began_at)
            for connection, parsed, size in others:  # in order of arrival: a PUBLISH must not overtake a SUBSCRIBE
                self._submit(connection, parsed, size)
            self._stats.batched_s += Clock.now() - began_at

    def _submit(self, connection: Connection, commands: list[list[bytes]], size: int) -> None:
        """Counts one read of `size` bytes and passes its commands through the connection's flow control."""
        if connection.closing:
            return
        stats = self._stats
        stats.reads += 1
        stats.commands += len(commands)
        try:
            connection.submit(commands, size)
        except Exception as error:  # noqa: BLE001 - a bug must only affect this client
            self._on_fault(connection, error)

    def _run_unpipelined(self, connections: list[Connection], commands: list[list[bytes]], now: float) -> None:
        """Executes one command for each of several clients that have nothing else in flight."""
        batched, writer, handled = self._batched, self._writer, len(commands)
        groups: dict[tuple[ShardHandle, bool], CrossClientBatch] = {}
        replies = batched.read(connections, commands, now, FOREVER, in_order=False)
        for connection, args, reply in zip(connections, commands, replies, strict=True):
            if reply is not None:
                connection.session.last_at, connection.session.last_args = now, args
                writer.queued.append((connection, reply))
            elif batched.group_write(groups, connection, args):
                connection.session.last_at, connection.session.last_args = now, args[:1]
            else:
                handled -= 1
                self._submit(connection, [args], len(encode_commands([args])))
        if groups:
            batched.submit_groups(groups)
            for (handle, _), batch in groups.items():
                if handle.pending_bytes > self.pending_bytes_max:
                    for connection in batch.connections:
                        connection.flow.pause(BUSY)
        self._stats.reads += handled
        self._stats.commands += handled

    # -- one client

    def execute(self, connection: Connection, commands: list[list[bytes]], size: int) -> list[list[bytes]]:
        """Executes a client's commands, `size` bytes on the wire, in segments. Returns those that have to wait.

        Execution stops when the client is held, does not consume its replies, or has used up its time slice.
        """
        shares, flow, is_single = self._shares, connection.flow, len(commands) == 1
        began_at = 0.0 if is_single else Clock.now()
        until = FOREVER if is_single else shares.until(began_at)
        try:
            while commands and not (flow.reasons & _STOP_REASONS or connection.closing):
                if not is_single and Clock.now() >= until:
                    flow.pause(YIELDED)
                    shares.defer_commands(connection)
                    break
                segment_size = size * SEGMENT_COMMANDS // max(len(commands), SEGMENT_COMMANDS)
                rest = self.execute_segment(connection, commands[:SEGMENT_COMMANDS], segment_size, until)
                commands = rest + commands[SEGMENT_COMMANDS:]
                if not commands or (rest and connection.reply_queue) or _has_many_segments_in_flight(connection):
                    break
                self._writer.send_queued()
        finally:
            if not is_single:
                shares.spent_s += Clock.now() - began_at
        return commands

    def execute_backlog(self, connection: Connection, commands: list[list[bytes]]) -> list[list[bytes]]:
        """Executes commands that had to wait, and accounts for their time. Returns those that have to wait again."""
        began_at = Clock.now()
        rest = self.execute(connection, commands, 0)
        self._stats.batched_s += Clock.now() - began_at
        return rest

    def execute_segment(
        self, connection: Connection, commands: list[list[bytes]], size: int, until: float
    ) -> list[list[bytes]]:
        """Executes commands as one batch, and starts none after the time `until`. Returns those that remain."""
        batched, session, now = self._batched, connection.session, Clock.now()
        session.last_at, session.last_args = now, commands[-1][:2]
        replies: list[Any] = []
        ready: Iterable[list[bytes]] = commands
        if not connection.batchable:
            ready = takewhile(bool, map(batched.with_database_prefix, repeat(connection), commands))
        first = batched.commands.get(commands[0][0])
        if first is not None and first.spec.is_write:
            batch = PipelineBatch(connection, size, replies, commands)
            ready = list(ready)
            if len(ready) == len(commands) and batched.submit_all(batch, ready):
                connection.enqueue(batch)
                return []
        elif first is not None and not connection.reply_queue:
            replies = batched.read(repeat(connection), ready, now, until, in_order=True)
        if len(replies) == len(commands):
            connection.write(replies[0] if len(replies) == 1 else b"".join(replies))
            return []
        batch = PipelineBatch(connection, size, replies, commands)
        reply_bytes = sum(map(len, replies))
        while len(replies) < len(commands) and not connection.closing:
            if reply_bytes + batch.expected_bytes >= REPLY_BYTES_MAX or (replies and Clock.now() >= until):
                break
            if not (batched.submit_next(batch) or self._general.dispatch(batch, commands[len(replies)])):
                break
            reply_bytes += len(replies[-1])
        connection.enqueue(batch)
        return commands[len(replies) :]


def _has_many_segments_in_flight(connection: Connection) -> bool:
    """Returns whether so much of a client's pipeline waits for execution that other clients should go first."""
    queue = connection.reply_queue
    if len(queue) < SEGMENTS_IN_FLIGHT_MAX:
        return False
    last = queue[-1]
    return isinstance(last, PipelineBatch) and last.replies[-1:] == [b""]
