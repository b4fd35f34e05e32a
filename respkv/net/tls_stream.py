"""The server side of an established TLS connection, on top of a TCP transport.

The event loop's own TLS layer closes a connection as soon as the client half-closes it, and its buffers keep the size
of the largest request and reply. This one treats the end of the input as a TCP transport does. It passes OpenSSL one
record at a time, because an `ssl.MemoryBIO` never shrinks. Unsent data is buffered only by the TCP transport, whose
flow control therefore applies unchanged.
"""

from __future__ import annotations

import asyncio
import ssl
from contextlib import suppress
from typing import Any, Final, cast

TLS_RECORD: Final = b"\x16"  # the first byte of a TLS connection
RECORD_BYTES: Final = 16 << 10  # the most that one TLS record holds
LINGER_S: Final = 30.0
"""How long a closed connection waits for the client's end. Input to a closed socket would discard the unsent output."""


class TlsStream(asyncio.Protocol, asyncio.Transport):
    """The protocol of `tcp`, and the transport of `protocol`. `tls` reads from `incoming` and writes to `outgoing`."""

    def __init__(
        self,
        tcp: asyncio.Transport,
        protocol: asyncio.BaseProtocol,
        tls: ssl.SSLObject,
        incoming: ssl.MemoryBIO,
        outgoing: ssl.MemoryBIO,
    ) -> None:
        super().__init__({"sslcontext": tls.context, "ssl_object": tls})
        self._tcp = tcp
        self._tls, self._incoming, self._outgoing = tls, incoming, outgoing
        self._is_paused = self._has_input_ended = self._is_closing = False
        self._linger: asyncio.TimerHandle | None = None
        self._protocol = cast("asyncio.Protocol", protocol)

    # -- asyncio.Protocol

    def data_received(self, data: bytes) -> None:
        if self._is_closing:
            return
        records: list[bytes] = []
        try:
            if len(data) <= RECORD_BYTES:
                self._decrypt(data, records)
            else:
                view = memoryview(data)
                for start in range(0, len(data), RECORD_BYTES):
                    self._decrypt(view[start : start + RECORD_BYTES], records)
        except ssl.SSLError:
            self.abort()
            return
        if self._outgoing.pending:  # OpenSSL's own answer, such as the refusal to renegotiate
            self._tcp.write(self._outgoing.read())
        if records:
            self._protocol.data_received(b"".join(records))
        if self._has_input_ended:
            self._report_end()

    def _decrypt(self, data: bytes | memoryview, records: list[bytes]) -> None:
        """Appends the contents of the records that `data` completes. Raises SSLError."""
        if self._has_input_ended:  # nothing counts after the closure alert
            return
        incoming = self._incoming
        incoming.write(data)
        try:
            while incoming.pending:
                if not (record := self._tls.read(RECORD_BYTES)):  # the client's closure alert
                    self._has_input_ended = True
                    return
                records.append(record)
        except ssl.SSLWantReadError:
            pass

    def eof_received(self) -> bool:
        """OpenSSL is not told: without a closure alert, it would refuse to encrypt the remaining replies."""
        if self._is_closing:
            return False
        if not self._has_input_ended:
            self._has_input_ended = True
            self._report_end()
        return True

    def _report_end(self) -> None:
        """As with TCP, a protocol that has paused reading learns of the end only once it resumes."""
        if not (self._is_paused or self.is_closing() or self._protocol.eof_received()):
            self.close()

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_closing = True
        if self._linger is not None:
            self._linger.cancel()
        protocol, self._protocol = self._protocol, asyncio.Protocol()  # ends the reference cycle
        protocol.connection_lost(exc)

    # -- asyncio.Transport

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = cast("asyncio.Protocol", protocol)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return super().get_extra_info(name) or self._tcp.get_extra_info(name, default)

    def write(self, data: bytes | bytearray | memoryview[Any]) -> None:
        if self._is_closing:
            return
        if len(data) <= RECORD_BYTES:
            self._tls.write(data)
            self._tcp.write(self._outgoing.read())
            return
        view, records = memoryview(data), []
        for start in range(0, len(data), RECORD_BYTES):
            self._tls.write(view[start : start + RECORD_BYTES])
            records.append(self._outgoing.read())
        self._tcp.writelines(records)

    def get_write_buffer_size(self) -> int:
        return self._tcp.get_write_buffer_size()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._tcp.set_write_buffer_limits(high, low)

    def can_write_eof(self) -> bool:
        return False

    def pause_reading(self) -> None:
        if not self._is_closing:
            self._is_paused = True
            self._tcp.pause_reading()

    def resume_reading(self) -> None:
        if not self._is_closing:
            self._is_paused = False
            self._tcp.resume_reading()
            if self._has_input_ended:
                asyncio.get_running_loop().call_soon(self._report_end)

    def is_closing(self) -> bool:
        return self._is_closing or self._tcp.is_closing()

    def close(self) -> None:
        """Sends the buffered data and the closure alert. Further input is discarded until the client closes too."""
        if self.is_closing():
            return
        self._is_closing = True
        with suppress(ssl.SSLError):  # it cannot read the client's alert yet
            self._tls.unwrap()
        self._tcp.write(self._outgoing.read())
        if self._has_input_ended or self._tcp.is_closing():
            self._tcp.close()
        else:
            self._tcp.resume_reading()
            self._tcp.write_eof()
            self._linger = asyncio.get_running_loop().call_later(LINGER_S, self._tcp.close)

    def abort(self) -> None:
        self._is_closing = True
        self._tcp.abort()
