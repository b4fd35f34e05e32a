"""Paces the server side of TLS handshakes, each of which takes milliseconds of the event loop.

A *handshake step* is the work on one piece of a client's input. The first step answers the *hello*, and costs most. The
event loop would run each step as soon as its input arrives, however many do so at once. Here they wait in a queue,
which gets one time slice per loop iteration. A silent connection is not queued, and so delays nobody.
"""

from __future__ import annotations

import asyncio
import ssl
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final, cast

from respkv.net.tls_stream import RECORD_BYTES, TlsStream
from respkv.system import platform

SLICE_S_MIN: Final = 0.005
SLICE_S_MAX: Final = 0.02
"""Within this range, a time slice is as long as the loop's other work since the last one, so neither starves."""


class StepQueue:
    """The waiting handshake steps of some listeners.

    Handshakes that have begun go first. Hellos are answered in their order of arrival until a client gives up, and then
    newest first until none is left: the oldest clients would time out in the middle of their handshakes.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._hellos: deque[PacedHandshake] = deque()
        self._begun: deque[PacedHandshake] = deque()
        self._is_newest_first = self._is_scheduled = False
        self._scheduled_at = 0.0

    def add(self, handshake: PacedHandshake) -> None:
        (self._begun if handshake.has_begun else self._hellos).append(handshake)
        self._schedule()

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled, self._scheduled_at = True, self._now()
            asyncio.get_running_loop().call_soon(self._run)

    def _run(self) -> None:
        now = self._now()
        until = now + min(max(SLICE_S_MIN, now - self._scheduled_at), SLICE_S_MAX)
        while self._begun or self._hellos:
            self._take_next().step()
            if self._now() >= until:
                break
        self._is_scheduled = False
        if not self._hellos:
            self._is_newest_first = False
        if self._begun or self._hellos:
            self._schedule()

    def _take_next(self) -> PacedHandshake:
        if self._begun:
            return self._begun.popleft()
        if self._hellos[0].has_departed:
            self._is_newest_first = True
            return self._hellos.popleft()
        return self._hellos.pop() if self._is_newest_first else self._hellos.popleft()


class PacedHandshake(asyncio.Protocol):
    """The protocol of a TCP transport until its TLS handshake has ended. It then connects `protocol` to a `TlsStream`.

    `deadline` is postponed by the time in `queue`, for which the client is not to blame.

    Attributes:
        done: ends with the handshake. Its exception is an OSError.
        has_begun: the first step has run.
    """

    def __init__(
        self, protocol: asyncio.BaseProtocol, context: ssl.SSLContext, queue: StepQueue, deadline: asyncio.Timeout
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self.done: asyncio.Future[None] = self._loop.create_future()
        self.has_begun = False
        self._protocol = protocol
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self._queue = queue
        self._deadline = deadline
        self._left_s = 0.0
        self._input = b""
        self._transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        self._transport.pause_reading()
        if not (self.done.done() or self._deadline.expired()):
            self._input, self._left_s = data, cast("float", self._deadline.when()) - self._loop.time()
            self._deadline.reschedule(None)
            self._queue.add(self)

    def connection_lost(self, exc: Exception | None) -> None:
        if not self.done.done():
            self.done.set_exception(exc or ConnectionResetError())

    @property
    def has_departed(self) -> bool:
        sock = self._transport.get_extra_info("socket")  # a cancelled `attach` removes it without `is_closing`
        return sock is None or self._transport.is_closing() or platform.has_hung_up(sock.fileno())

    def step(self) -> None:
        """Passes the waiting input to OpenSSL."""
        if self.done.done() or self._transport.is_closing():
            return
        if not self.has_begun and self.has_departed:  # later input may end with a command, which must run
            self._transport.abort()
            return
        self.has_begun = True
        self._deadline.reschedule(self._loop.time() + self._left_s)
        self._transport.resume_reading()
        try:
            rest = self._advance()
            self._transport.write(self._outgoing.read())
            if rest is not None:
                self._hand_over(rest)
        except ssl.SSLError as error:
            self.done.set_exception(error)
            self._transport.abort()
        except Exception as error:  # noqa: BLE001 - a bug in one protocol must not stop the queue
            self._loop.call_exception_handler({"message": "TLS handshake step failed", "exception": error})
            self.done.cancel()
            self._transport.abort()

    def _advance(self) -> bytes | None:
        """Returns the input that OpenSSL has not been given once the handshake is complete, or None before that."""
        data, self._input = self._input, b""
        for end in range(RECORD_BYTES, len(data) + RECORD_BYTES, RECORD_BYTES):
            self._incoming.write(data[end - RECORD_BYTES : end])
            with suppress(ssl.SSLWantReadError):
                self._tls.do_handshake()
                return data[end:]
        return None

    def _hand_over(self, rest: bytes) -> None:
        stream = TlsStream(self._transport, self._protocol, self._tls, self._incoming, self._outgoing)
        self._transport.set_protocol(stream)
        self._protocol.connection_made(stream)
        self.done.set_result(None)
        stream.data_received(rest)
