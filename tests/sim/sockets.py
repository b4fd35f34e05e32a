"""Client connections to simulated nodes."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import redis

from respkv.admin.client import error_code
from tests.support.wire import Wire

if TYPE_CHECKING:
    from tests.sim.node import SimNode

LATENCY_S = 0.0001
REPLY_S = 60.0

Address = tuple[str, int]
LOCAL = ("127.0.0.1", 1)


class Transport:
    """The server's end of a connection. Its output goes straight to `receive`."""

    def __init__(self, receive: Callable[[bytes], None], address: Address = LOCAL) -> None:
        self._receive = receive
        self._addresses = {"sockname": LOCAL, "peername": address}
        self.closed = False

    def write(self, data: bytes) -> None:
        self._receive(data)

    def close(self) -> None:
        self.closed = True

    def abort(self) -> None:
        self.close()

    def is_closing(self) -> bool:
        return self.closed

    def can_write_eof(self) -> bool:
        return False

    def get_extra_info(self, name: str) -> Any:
        return self._addresses.get(name)

    def set_write_buffer_limits(self, high: int) -> None: ...

    def get_write_buffer_size(self) -> int:
        return 0

    def pause_reading(self) -> None: ...

    def resume_reading(self) -> None: ...


class _FlowControlledTransport(Transport):
    """A transport that pauses reading, buffers output for a client that does not read, and reports its end."""

    def __init__(self, client: Socket, protocol: asyncio.Protocol) -> None:
        super().__init__(client.receive, client.address)
        self.protocol = protocol
        self._loop = client.node.loop
        self._input: deque[bytes] = deque()  # an empty chunk is the client's FIN
        self._is_reading = True
        self.is_orphaned = False  # the client has closed its socket, so any output causes a reset
        self.unsent: bytearray | None = None  # not None while the client does not read
        self._high_bytes = 0
        self._discarded = client.discarded

    def set_protocol(self, protocol: asyncio.Protocol) -> None:
        self.protocol = protocol

    @property
    def has_hung_up(self) -> bool:
        return b"" in self._input

    @property
    def waiting_bytes(self) -> int:
        return sum(map(len, self._input))

    @property
    def unacknowledged_bytes(self) -> int:
        return len(self._discarded)

    def leave(self) -> None:
        self.is_orphaned = True
        if self.unsent:
            self.abort()
        else:
            self.unsent = None
            self.arrive(b"")

    def arrive(self, data: bytes) -> None:
        self._input.append(data)
        self._read()

    def _read(self) -> None:
        while self._input and self._is_reading and not self.closed:
            if data := self._input.popleft():
                self.protocol.data_received(data)
            elif not self.protocol.eof_received():
                self.close()

    def pause_reading(self) -> None:
        self._is_reading = False

    def resume_reading(self) -> None:
        self._is_reading = True
        self._loop.call_soon(self._read)

    def write(self, data: bytes) -> None:
        if self.closed:
            self._discarded += data
            return
        if self.is_orphaned and data:
            self._discarded += data
            self._loop.call_later(2 * LATENCY_S, self.abort)
            return
        if self.unsent is None:
            super().write(data)
            return
        was_full = self._is_full
        self.unsent += data
        if self._is_full and not was_full:
            self.protocol.pause_writing()

    @property
    def _is_full(self) -> bool:
        return self.get_write_buffer_size() > self._high_bytes

    def set_write_buffer_limits(self, high: int) -> None:
        self._high_bytes = high

    def get_write_buffer_size(self) -> int:
        return len(self.unsent or b"")

    def hold_output(self) -> None:
        self.unsent = self.unsent or bytearray()

    def release_output(self) -> None:
        was_full, unsent, self.unsent = self._is_full, self.unsent, None
        self._receive(unsent or b"")
        if was_full and not self.closed:
            self.protocol.resume_writing()

    def close(self) -> None:
        if not self.closed:
            self.closed = True
            self._loop.call_soon(self.protocol.connection_lost, None)

    def abort(self) -> None:
        self.unsent = None
        self.close()


class Socket:
    """The client's end of a connection, with the methods of a blocking socket. Simulated time passes while it waits.

    `accept` returns the server's protocol for the connection. `address` is the client's own. `on_output` is called
    whenever `received` has grown.
    """

    def __init__(
        self,
        node: SimNode,
        accept: Callable[[], asyncio.Protocol],
        address: Address = LOCAL,
        on_output: Callable[[], None] = lambda: None,
    ) -> None:
        if not node.up:
            raise ConnectionRefusedError(f"{node.name} is down")
        self.node = node
        self.address = address
        self.received = bytearray()
        self.discarded = bytearray()  # what the server has written between the reset and its `connection_lost`
        self._on_output = on_output
        self._process_number = node.process_number
        self._timeout_s: float | None = REPLY_S
        self._transport = transport = _FlowControlledTransport(self, accept())
        self._at_server(partial(transport.protocol.connection_made, transport))

    @property
    def protocol(self) -> Any:
        """The server's object for this connection."""
        return self._transport.protocol

    @property
    def is_closed(self) -> bool:
        return self._transport.closed or self.has_lost_process

    @property
    def has_lost_process(self) -> bool:
        return self.node.process_number != self._process_number

    @property
    def has_left(self) -> bool:
        """Whether the close of `leave` has reached the node's kernel."""
        return self._transport.is_orphaned

    @property
    def waiting_bytes(self) -> int:
        """The input that has arrived, and that the server has not read."""
        return self._transport.waiting_bytes

    @property
    def unread(self) -> bytes:
        """The output that has accumulated since `stop_reading`."""
        return bytes(self._transport.unsent or b"")

    def receive(self, data: bytes) -> None:
        self.received.extend(data)
        self._on_output()

    def _at_server(self, action: Callable[[], None]) -> None:
        world = self.node.world
        if self.node.process_number == self._process_number:
            world.at(world.now + LATENCY_S, self.node, action)

    def sendall(self, data: bytes) -> None:
        """Sends without letting time pass, so that the commands of several clients can arrive together."""
        self._at_server(partial(self._transport.arrive, bytes(data)))

    def wait(self, seconds: float | None) -> bool:
        """Waits until `recv` would not block, and returns whether that is so."""
        seconds = REPLY_S if seconds is None else seconds
        return self.node.world.step_until(lambda: bool(self.received) or self.is_closed, seconds)

    def recv(self, size: int) -> bytes:
        if not self.wait(self._timeout_s):
            raise TimeoutError(f"no reply from {self.node.name} within {self._timeout_s} simulated seconds")
        data = bytes(self.received[:size])
        del self.received[:size]
        return data

    def recv_into(self, buffer: bytearray) -> int:
        data = self.recv(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def settimeout(self, seconds: float | None) -> None:
        self._timeout_s = seconds

    def stop_reading(self) -> None:
        """Leaves all further output in the server's write buffer, as if the kernel's buffers were full."""
        self._transport.hold_output()

    def read_some(self, size: int) -> None:
        """Takes a little of the output that has accumulated since `stop_reading`."""
        self.receive(self._transport.unsent[:size])
        del self._transport.unsent[:size]

    def resume_reading(self) -> None:
        self._at_server(self._transport.release_output)

    def shutdown(self, _how: int) -> None:
        self._at_server(partial(self._transport.arrive, b""))

    def close_quietly(self) -> None:
        """Closes as a client without unread replies does: its FIN follows its input, and a reply causes a reset."""
        self._transport.is_orphaned = True
        self.shutdown(0)

    def leave(self) -> None:
        """Closes as a real socket does: with a reset if replies are unread, and otherwise quietly."""
        self._at_server(self._transport.leave)

    def close(self) -> None:
        """Resets the connection once the server has received what was sent."""
        self._at_server(self._transport.abort)


class SimWire(Wire):
    """A `Wire` over a `Socket`. The *outcome* of a command is its reply, or its error's code, such as "TIMEOUT"."""

    def __init__(self, socket: Socket) -> None:
        super().__init__(socket)
        self._unanswered = 0

    def send(self, *commands: str | Sequence[Any]) -> None:
        super().send(*commands)
        self._unanswered += len(commands)

    def raw(self, command: str | Sequence[Any]) -> bytes:
        found = super().raw(command)
        self._unanswered = 0
        return found

    def reply(self) -> Any:
        reply = super().reply()
        self._unanswered -= 1
        return reply

    @property
    def has_reply(self) -> bool:
        return bool(self.socket.received) or self._reader.has_data()

    def outcome(self, within_s: float = REPLY_S) -> Any:
        """Waits for the next reply, and returns its outcome."""
        if not (self.has_reply or self.socket.wait(within_s)):
            raise TimeoutError(f"no reply from {self.socket.node.name} within {within_s} simulated seconds")
        reply = self.reply()
        return error_code(reply) if isinstance(reply, Exception) else reply

    def outcomes(self) -> list[Any]:
        """Returns the outcomes of all unanswered commands. Push messages must not have been read."""
        return [self.outcome() for _ in range(self._unanswered)]


class RedisConnection(redis.Connection):
    """A redis-py connection over a `Socket`."""

    def __init__(self, connect: Callable[[], Socket], **options: Any) -> None:
        super().__init__(**options)
        self._open = connect

    def _connect(self) -> Socket:
        socket = self._open()
        socket.settimeout(self.socket_timeout)
        return socket

    def can_read(self, timeout: float = 0) -> bool:
        if self._sock is None:
            self.connect()
        return self._parser._reader.has_data() or self._sock.wait(timeout)
