"""One connection to the Sentinel port.

The port shares the event loop with Raft and is often open without a password, so the cost of a client is bounded. A
request is limited by `LIMITS`. At most `BYTES_PER_ITERATION` bytes of input are processed per loop iteration, and the
socket is not read while more input is buffered or while the client does not read its replies.
"""

from __future__ import annotations

import asyncio
from typing import Final, Protocol, cast

from respkv.replies import errors
from respkv.replies.reply import RespError
from respkv.resp.encoder import encode
from respkv.resp.limits import Limits, ProtocolError
from respkv.resp.strict import StrictParser
from respkv.server.clients.sockets import address_of
from respkv.server.sentinel.commands import SentinelClient

LIMITS: Final = Limits(max_bulk_bytes=4 << 10, max_array=128, query_buffer_bytes=16 << 10)
BYTES_PER_ITERATION: Final = 512  # a typical request has about 60
WRITE_BUFFER_BYTES: Final = 64 << 10


class Owner(Protocol):
    """The node's Sentinel service (`respkv.server.sentinel.service.Sentinel`), as a connection uses it.

    `admit` registers a new connection or rejects it, and `remove` forgets a closed one.
    `refresh` updates the choice of master.
    """

    def admit(self, connection: SentinelConnection) -> None: ...

    def remove(self, connection: SentinelConnection) -> None: ...

    def refresh(self) -> None: ...


class SentinelConnection(asyncio.Protocol):
    """Parses a client's requests, executes them in order, and writes the replies and Pub/Sub messages."""

    transport: asyncio.Transport

    def __init__(self, owner: Owner, client: SentinelClient) -> None:
        self.client = client
        self._owner = owner
        self._parser = StrictParser(LIMITS)
        self._unparsed = bytearray()
        self._is_write_blocked = self._is_scheduled = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self.transport.set_write_buffer_limits(high=WRITE_BUFFER_BYTES)
        session = self.client.session
        session.address = address_of(transport.get_extra_info("peername"))
        session.local_address = address_of(transport.get_extra_info("sockname"))
        session.is_tls = transport.get_extra_info("sslcontext") is not None
        self._owner.admit(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self._owner.remove(self)

    def data_received(self, data: bytes) -> None:
        self._unparsed += data
        self._serve()

    def pause_writing(self) -> None:
        self._is_write_blocked = True

    def resume_writing(self) -> None:
        self._is_write_blocked = False
        self._schedule()

    def _serve(self) -> None:
        """Executes the commands in the next `BYTES_PER_ITERATION` bytes of input, then pauses or resumes reading."""
        self._owner.refresh()
        if self.transport.is_closing():
            return
        data = bytes(self._unparsed[:BYTES_PER_ITERATION])
        del self._unparsed[:BYTES_PER_ITERATION]
        commands, failure = self._parse(data)
        replies = [self.client.execute(args) for args in commands if not self.client.has_quit]
        if failure is not None and not self.client.has_quit:
            replies.append(encode(failure, self.client.session.protocol))
        self.transport.write(b"".join(replies))
        self.publish_events()  # a new subscriber's events start from the current state
        if failure is not None or self.client.has_quit:
            self.transport.close()
        elif self._unparsed or self._is_write_blocked:
            self.transport.pause_reading()
            self._schedule()
        else:
            self.transport.resume_reading()

    def _parse(self, data: bytes) -> tuple[list[list[bytes]], RespError | None]:
        """Returns the commands that `data` completes, and the protocol error that follows them, if any."""
        try:
            commands = self._parser.feed(data)
        except ProtocolError as error:
            return error.commands, errors.protocol(error.text)
        if self._parser.pending_bytes > LIMITS.query_buffer_bytes:  # the parser itself allows longer inline commands
            return commands, errors.protocol("Protocol error: too big inline request")
        return commands, None

    def _schedule(self) -> None:
        if not (self._is_scheduled or self._is_write_blocked):
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._continue)

    def _continue(self) -> None:
        self._is_scheduled = False
        self._serve()

    def publish_events(self) -> None:
        """Sends a subscriber the events that are due, or disconnects it if it is not reading."""
        messages = self.client.event_messages()
        if not messages or self.transport.is_closing():
            return
        if self._is_write_blocked:
            self.transport.abort()
        else:
            self.transport.write(messages)
