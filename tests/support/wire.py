"""A minimal client that exposes replies as sent."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from typing import Any, Self

import hiredis

HOST = "127.0.0.1"
_TIMEOUT_S = 120.0  # generous, for a heavily loaded machine
_MARK = b"<the end>"


class Wire:
    """A client connection. Calling it returns the reply parsed by hiredis; `raw` returns the reply's bytes.

    A command is either a space-separated string or a list of arguments.

    Args:
        to: a loopback port, or a connected object with a socket's `sendall`, `recv` and `close`.
    """

    def __init__(self, to: Any) -> None:
        self.socket = socket.create_connection((HOST, to), timeout=_TIMEOUT_S) if isinstance(to, int) else to
        self._reader = hiredis.Reader()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *args: object) -> None:
        self.socket.close()

    def send(self, *commands: str | Sequence[bytes]) -> None:
        arguments = [c.encode().split() if isinstance(c, str) else list(c) for c in commands]
        self.socket.sendall(b"".join(hiredis.pack_command(tuple(args)) for args in arguments))

    def raw(self, command: str | Sequence[bytes]) -> bytes:
        """Returns the raw reply to `command`. An ECHO marks its end, so the client must be allowed to run ECHO."""
        self.send(command, [b"ECHO", _MARK])
        end = b"$%d\r\n%b\r\n" % (len(_MARK), _MARK)
        found = b""
        while not found.endswith(end):
            found += self._receive()
        return found.removesuffix(end)

    def __call__(self, command: str | Sequence[bytes]) -> object:
        """Sends `command` and returns the next reply. An error is returned as `hiredis.ReplyError`, not raised."""
        self.send(command)
        return self.reply()

    def reply(self) -> object:
        """Waits for and returns the next reply or push message."""
        while (reply := self._reader.gets()) is False:
            self._reader.feed(self._receive())
        return reply

    def replies(self, count: int) -> list[Any]:
        return [self.reply() for _ in range(count)]

    def pipeline(self, *commands: str | Sequence[bytes]) -> list[Any]:
        """Sends `commands` together, and returns one reply for each."""
        self.send(*commands)
        return self.replies(len(commands))

    def rest_of_line(self) -> bytes:
        """Reads exactly one line from the socket, without reading ahead."""
        found = b""
        while not found.endswith(b"\r\n"):
            byte = self.socket.recv(1)
            assert byte, "the server closed the connection"
            found += byte
        return found

    def rest(self) -> bytes:
        """Reads until the server closes the connection."""
        found = b""
        try:
            while data := self.socket.recv(65536):
                found += data
        except ConnectionResetError:
            pass
        return found

    def _receive(self) -> bytes:
        data = self.socket.recv(1 << 20)
        if not data:
            raise EOFError("the server closed the connection")
        return data
