"""The shell's connection to its server, and the state that its commands have given that connection."""

from __future__ import annotations

import socket
import sys
from collections.abc import Sequence
from typing import Final

import hiredis

from respkv.admin.client import Address, Client, ClientError
from respkv.cli.shell import replies
from respkv.cli.shell.replies import ARRAY, ERROR, PUSH, STATUS, Reply

_LOGIN_S: Final = 10.0
_QUEUED: Final = Reply(STATUS, b"QUEUED")
_STREAMING: Final = (b"monitor", b"subscribe", b"psubscribe", b"ssubscribe")
_UNSUBSCRIBING: Final = (b"unsubscribe", b"punsubscribe", b"sunsubscribe")
_REPORTS: Final = (
    b"info", b"lolwut", b"client info", b"client list", b"cluster info", b"cluster nodes", b"latency doctor",
    b"latency graph", b"memory doctor", b"memory malloc-stats",
)  # fmt: skip
"""The commands whose reply is a text, which is never quoted."""


class _Connection(Client):
    """Waits for a reply for as long as the server is reachable, because a command may block."""

    def __init__(self, address: Address) -> None:
        super().__init__(address, _LOGIN_S)
        self._socket.settimeout(None)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        self._stream = self._socket.makefile("rb")

    def send_command(self, words: Sequence[bytes]) -> None:
        self.send(hiredis.pack_command(tuple(words)))  # type: ignore[arg-type]  # it takes any length

    def read_reply(self) -> Reply:
        try:
            reply = replies.read_reply(self._stream)
        except EOFError:
            raise self._fail(f"the server closed the connection{self._hint}") from None
        except OSError as error:
            raise self._no_answer(error) from None
        except (ValueError, RecursionError) as error:
            raise self._fail(f"not a Redis server: {error}") from None
        self._hint = ""
        return reply

    def close(self) -> None:
        if stream := getattr(self, "_stream", None):  # a failed login closes the connection earlier
            stream.close()
        super().close()


class Session:
    """Sends commands and prints their replies. It connects when it has to, and never sends a command twice.

    A new connection gets the login, protocol and database of the last one, but not its transaction.

    Attributes:
        queued: the commands of the open transaction, or None.
    """

    def __init__(self, address: Address, database: int, *, is_raw: bool) -> None:
        self.address = address
        self.database = database
        self.queued: list[Sequence[bytes]] | None = None
        self._is_raw = is_raw
        self._logins: list[Sequence[bytes]] = []  # the AUTH and HELLO commands that have succeeded
        self._connection: _Connection | None = None

    @property
    def is_connected(self) -> bool:
        return self._connection is not None

    def connect(self) -> _Connection:
        """Raises ClientError."""
        if self._connection is None:
            self._connection = connection = _Connection(self.address)
            try:
                for words in [*self._logins, *[[b"SELECT", b"%d" % self.database]] * bool(self.database)]:
                    connection.send_command(words)
                    if (reply := connection.read_reply()).kind == ERROR:
                        raise ClientError(reply.text.decode(errors="replace"))
            except BaseException:
                self.close()
                raise
        return self._connection

    def close(self) -> None:
        """Closing the connection also withdraws a blocked command, and ends subscriptions."""
        if self._connection is not None:
            self._connection.close()
        self._connection = self.queued = None

    def run(self, words: Sequence[bytes]) -> bool:
        """Returns whether the command has succeeded. Raises ClientError if the connection fails."""
        connection, name = self.connect(), words[0].lower()
        is_sent = is_answered = False
        try:
            if name == b"shutdown" and self.queued is None:  # a wrong port also closes the connection without a reply
                connection.send_command([b"PING"])
                while connection.read_reply().kind == PUSH:
                    pass
            is_sent = True
            connection.send_command(words)
            while (reply := self._print_next(connection, words)).kind == PUSH and not _confirms(reply, name):
                pass
            is_answered = True
            if reply.kind != ERROR and reply != _QUEUED:
                while name in _STREAMING:
                    self._print_next(connection, words)
                for _ in words[2:] if name in _UNSUBSCRIBING else ():  # one reply for each channel
                    self._print_next(connection, words)
        except ClientError as error:
            self.close()
            if not is_sent or is_answered:
                raise
            if name == b"shutdown":
                return True
            raise ClientError(f"{error}; the command may have been applied") from None
        except BaseException:
            self.close()
            raise
        self._note(words, reply)
        return not reply.has_error

    def _print_next(self, connection: _Connection, words: Sequence[bytes]) -> Reply:
        reply = connection.read_reply()
        is_report = words[0].lower() in _REPORTS or b" ".join(words[:2]).lower() in _REPORTS
        if is_report and reply.kind in (replies.STRING, replies.VERBATIM):
            output = reply.text if reply.text.endswith(b"\n") else reply.text + b"\n"
        else:
            output = (replies.raw(reply) if self._is_raw else b"\n".join(replies.formatted(reply))) + b"\n"
        sys.stdout.buffer.write(replies.for_terminal(output) if sys.stdout.isatty() else output)
        sys.stdout.buffer.flush()
        return reply

    def _note(self, words: Sequence[bytes], reply: Reply) -> None:
        """Records how the command has changed the connection."""
        name, queued = words[0].lower(), self.queued
        if queued is not None and reply == _QUEUED:
            queued.append(words)
        elif name == b"exec" and queued is not None:
            self.queued = None
            if reply.kind == ARRAY:
                for each in zip(queued, reply.items, strict=False):
                    self._note(*each)
        elif reply.kind == ERROR:
            return
        elif name in (b"multi", b"discard"):
            self.queued = [] if name == b"multi" else None
        elif name == b"select":
            self.database = int(words[1])
        elif name in (b"auth", b"hello"):
            self._logins.append(words)
        elif name == b"reset":
            self.database, self.queued, self._logins = 0, None, []


def _confirms(push: Reply, name: bytes) -> bool:
    """Whether `push` is the reply to the command `name`, as it is for subscriptions in RESP3."""
    return bool(push.items) and push.items[0].text == name
