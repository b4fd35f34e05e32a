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
from typing import Any, Final, cast

import uvloop.loop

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


class PacedHandshake(asyncio.BufferedProtocol):
    """Stands between a TCP transport and the TLS layer of `protocol` until the handshake has ended.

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
        # The loop's own methods create this layer too, but reveal it only after the handshake.
        self._tls: asyncio.BufferedProtocol = cast("Any", uvloop.loop).SSLProtocol(
            self._loop, protocol, context, self.done, server_side=True
        )
        self._queue = queue
        self._deadline = deadline
        self._left_s = 0.0
        self._input_bytes = 0  # in the buffer of `_tls`, which has yet to be told
        self._transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._tls.connection_made(transport)

    def get_buffer(self, sizehint: int) -> Any:
        return self._tls.get_buffer(sizehint)

    def buffer_updated(self, nbytes: int) -> None:
        self._transport.pause_reading()
        if not (self.done.done() or self._deadline.expired()):
            self._input_bytes, self._left_s = nbytes, cast("float", self._deadline.when()) - self._loop.time()
            self._deadline.reschedule(None)
            self._queue.add(self)

    @property
    def has_departed(self) -> bool:
        sock = self._transport.get_extra_info("socket")  # a cancelled `attach` removes it without `is_closing`
        return sock is None or self._transport.is_closing() or platform.has_hung_up(sock.fileno())

    def step(self) -> None:
        """Passes the waiting input to the TLS layer."""
        if self.done.done() or self._transport.is_closing():
            return
        if not self.has_begun and self.has_departed:  # later input may end with a command, which must run
            self._tls.eof_received()
            return
        self.has_begun = True
        self._deadline.reschedule(self._loop.time() + self._left_s)
        self._transport.resume_reading()
        try:
            self._tls.buffer_updated(self._input_bytes)
            if self.done.done() and not self._transport.is_closing():
                self._transport.set_protocol(self._tls)
                self._tls.buffer_updated(0)  # delivers the rest of the input, which an end of file would discard
        except Exception as error:  # noqa: BLE001 - a bug in one protocol must not stop the queue
            self._loop.call_exception_handler({"message": "TLS handshake step failed", "exception": error})
            self.done.cancel()
            self._transport.abort()

    def eof_received(self) -> bool | None:
        return self._tls.eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        self._tls.connection_lost(exc)

    def pause_writing(self) -> None:
        self._tls.pause_writing()

    def resume_writing(self) -> None:
        self._tls.resume_writing()
