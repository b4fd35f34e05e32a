"""Decides how much input the node reads ahead for paused connections, and bounds the memory of that input.

A connection that makes progress keeps the usual allowance (`respkv.server.clients.flow_control`), which slows a bulk
loader or a slow reader to its pace. In each tick in which it makes none, it may read up to `STEP_BYTES` more:

- If its replies are unread, the client may be sending its whole pipeline first, and would otherwise wait forever.
- If it waits for the node, the client may have given up, and its close cannot arrive until the input before it is read.

Another write may be acknowledged after such a close, without a fence. The connection is therefore `SUSPECTED` after a
stall, and once its socket shows a close, until a reply has reached its client; a closed socket answers with a reset
instead. A client with unread replies needs no such test, because its close is a reset, which overtakes its input. One
with CLIENT REPLY OFF cannot be tested, and gets a fence on all keys once its close has been read.

All connections share one limit. At that limit reading stops, and the clients with the most input are disconnected
once their own behavior has stalled them for `STALLED_S`.
"""

from __future__ import annotations

from typing import Final

import structlog

from respkv.resp.limits import Limits
from respkv.server.clients.connection import Connection
from respkv.server.clients.flow_control import PIECE_BYTES, READ_AHEAD_BYTES, SUSPECTED
from respkv.server.clients.reply_memory import ReplyMemory
from respkv.server.session.session import REPLY_OFF
from respkv.system import platform
from respkv.system.clock import Clock

log = structlog.get_logger()

STEP_BYTES: Final = 8 << 20
"""It is small enough that a slow reader takes little of the limit before its progress first shows."""
STALLED_S: Final = 5.0


class _Progress:
    """Follows one connection from tick to tick.

    Attributes:
        acknowledged_bytes: the output that the client's TCP has acknowledged.
        is_listening: in the last tick the client has taken output, or has left some unread without a reset.
        has_closed: the client is known to have closed at least its side.
        idle_s: how long the connection has made no progress; 0 if it has in the last tick.
    """

    def __init__(self, connection: Connection, now: float) -> None:
        self._connection, self._at = connection, now
        self.acknowledged_bytes, self._outstanding_bytes, self._position = self._measure()
        self.is_listening = self.has_closed = False
        self.idle_s = 0.0
        self._gap_s = 0.0  # the longest time after which the client has gone on reading

    def _measure(self) -> tuple[int, int, int]:
        """Returns the acknowledged output, the rest, and a number that grows whenever input is parsed or executed."""
        connection, session = self._connection, self._connection.session
        outstanding = connection.unsent_bytes + platform.unacknowledged_bytes(connection.fd)
        position = session.received_bytes - connection.flow.unparsed_bytes + session.commands
        return session.sent_bytes - outstanding, outstanding, position

    def note_close(self) -> None:
        """From now on, only output that the client takes after its close shows that it listens."""
        self.has_closed, self._outstanding_bytes = True, 0
        self.acknowledged_bytes = self._measure()[0]

    def update(self, now: float) -> None:
        acknowledged, outstanding, position = self._measure()
        has_read, has_run = acknowledged > self.acknowledged_bytes, position > self._position
        self.is_listening = has_read or min(outstanding, self._outstanding_bytes) > 0
        self.acknowledged_bytes, self._outstanding_bytes, self._position = acknowledged, outstanding, position
        is_write_blocked = self._connection.is_write_blocked
        if has_read and is_write_blocked:
            self._gap_s = max(self._gap_s, self.idle_s)
        if has_read or (has_run and not is_write_blocked):
            self._at = now
        self.idle_s = now - self._at

    @property
    def is_stalled(self) -> bool:
        """TCP shows a slow reader's progress only now and then, so its usual gaps do not count."""
        return self.idle_s > (2 * self._gap_s if self._connection.is_write_blocked else 0)


class ReadAhead:
    """Sets the allowances of one node's connections.

    Attributes:
        limit_bytes: bounds their unparsed input and unsent replies.
        exposed: the connections whose close may wait behind their input. While there are any, call `notice_closes`
            before each loop iteration's commands.
    """

    def __init__(self, limits: Limits, reply_memory: ReplyMemory, clock: Clock) -> None:
        self.limit_bytes = 0
        self.exposed: dict[Connection, None] = {}
        self._limits = limits
        self._reply_memory = reply_memory
        self._now = clock.now
        self._watched: dict[Connection, _Progress] = {}

    def watch(self, connection: Connection) -> None:
        """Starts following a connection whose allowance is used up, or whose input waits behind unread replies."""
        if connection not in self._watched:
            self._watched[connection] = _Progress(connection, self._now())
        if connection.flow.is_unfenced and not self._watched[connection].has_closed:
            self.exposed[connection] = None
            if connection.flow.transport is None:
                self._on_close(connection)

    def notice_closes(self) -> None:
        for connection in [each for each in self.exposed if platform.has_hung_up(each.fd)]:
            self._on_close(connection)

    def _on_close(self, connection: Connection) -> None:
        """Fences what is parsed or in flight, and suspends the rest until the client has proved to listen."""
        del self.exposed[connection]
        flow, progress = connection.flow, self._watched[connection]
        progress.note_close()
        if connection.session.reply_mode == REPLY_OFF or connection.closing or not flow.has_input:
            return
        has_test = bool(connection.reply_queue) or connection.session.sent_bytes > progress.acknowledged_bytes
        if flow.reasons & SUSPECTED and not has_test:  # even its next command may have been overtaken in the stall
            connection.drop_later_commands()
        flow.acknowledged_bytes = progress.acknowledged_bytes
        flow.pause(SUSPECTED)
        connection.note_hang_up()

    def tick(self) -> None:
        stalled = [connection for connection in list(self._watched) if self._review(connection)]
        if not stalled:
            return
        room_bytes = self._make_room(stalled)
        for connection in stalled:
            # Those that wait for the node are never disconnected, so they must leave room for the others.
            own_room_bytes = room_bytes if _waits_for_client(connection) else room_bytes - self.limit_bytes // 2
            step_bytes = min(STEP_BYTES, own_room_bytes // len(stalled))
            if step_bytes > 0 and _may_read_on(connection):
                connection.flow.allow(max(connection.flow.unparsed_bytes, READ_AHEAD_BYTES) + step_bytes)
                connection.writer.schedule_flush(connection)  # writes may now run behind unread replies

    def _review(self, connection: Connection) -> bool:
        """Takes back a connection's raised allowance, and returns whether it is stalled."""
        flow = connection.flow
        flow.allow(READ_AHEAD_BYTES)
        if connection.session.blocked and flow.unparsed_bytes > self._limits.query_buffer_bytes:
            log.warning("client_query_buffer_limit", client=connection.session.id, bytes=flow.unparsed_bytes)
            connection.abort()
        elif flow.reasons & SUSPECTED:
            connection.abort_if_reset()
        if connection.closing or not (flow.has_input or flow.reasons & SUSPECTED):
            del self._watched[connection]
            self.exposed.pop(connection, None)
            return False
        progress = self._watched[connection]
        progress.update(self._now())
        if progress.is_listening or connection.is_write_blocked or connection.session.reply_mode == REPLY_OFF:
            if flow.reasons & SUSPECTED:
                flow.clear(SUSPECTED)
                connection.writer.schedule_flush(connection)
        elif progress.is_stalled and flow.is_unfenced:
            flow.acknowledged_bytes = progress.acknowledged_bytes
            flow.pause(SUSPECTED)
        return progress.is_stalled

    def _make_room(self, stalled: list[Connection]) -> int:
        """Returns what is left of the limit, after disconnecting clients if the `stalled` ones cannot read on."""
        room_bytes = self.limit_bytes - sum(map(_held_bytes, self._watched))
        needed_bytes = PIECE_BYTES * sum(not each.flow.is_reading and _waits_for_client(each) for each in stalled)
        for connection in sorted(filter(self._may_evict, stalled), key=_held_bytes, reverse=True):
            if not needed_bytes or room_bytes >= needed_bytes:
                break
            held_bytes = _held_bytes(connection)
            self._reply_memory.evict(connection, held_bytes)
            room_bytes += held_bytes
        return room_bytes

    def _may_evict(self, connection: Connection) -> bool:
        is_long = self._watched[connection].idle_s >= STALLED_S
        return is_long and _waits_for_client(connection) and not connection.session.no_evict


def _may_read_on(connection: Connection) -> bool:
    """With CLIENT REPLY OFF, all writes of the node may have to wait for the input, so it must stay short."""
    is_short = connection.session.reply_mode != REPLY_OFF or connection.flow.unparsed_bytes < STEP_BYTES
    return connection.session.authenticated and (is_short or _waits_for_client(connection))


def _waits_for_client(connection: Connection) -> bool:
    """Whether the input waits behind unread replies or a blocking command, which may last forever."""
    return connection.is_write_blocked or bool(connection.session.blocked)


def _held_bytes(connection: Connection) -> int:
    return connection.flow.unparsed_bytes + connection.unsent_bytes
