"""The shell's connection to its server, and the state that its commands have given that connection."""

from __future__ import annotations

import socket
import sys
from collections.abc import Sequence
from dataclasses import replace
from typing import Final, NamedTuple

import hiredis

from respkv.admin.client import Address, Client, ClientError, encoded, error_code
from respkv.cli.shell import replies
from respkv.cli.shell.prerequisites import is_prerequisite
from respkv.cli.shell.replies import ARRAY, ERROR, PUSH, STATUS, Reply

_LOGIN_S: Final = 10.0
_SEND_BYTES: Final = 1 << 16
_QUEUED: Final = Reply(STATUS, b"QUEUED")
STREAMING: Final = (b"monitor", b"subscribe", b"psubscribe", b"ssubscribe")
_UNSUBSCRIBING: Final = (b"unsubscribe", b"punsubscribe", b"sunsubscribe")
NOT_PIPELINED: Final = (b"exec", b"shutdown", *_UNSUBSCRIBING)
"""The commands whose replies only `Session.run` handles."""
_REPORTS: Final = (
    b"info", b"lolwut", b"client info", b"client list", b"cluster info", b"cluster nodes", b"latency doctor",
    b"latency graph", b"memory doctor", b"memory malloc-stats",
)  # fmt: skip
"""The commands whose reply is a text, which is never quoted."""


class _State(NamedTuple):
    """What a new connection takes over from the last one, as the arguments of the commands that restore it."""

    auth: Sequence[bytes] = ()
    protocol: Sequence[bytes] = ()
    set_name: Sequence[bytes] = ()
    select: Sequence[bytes] = ()

    def commands(self) -> list[list[bytes]]:
        arguments = {b"AUTH": self.auth, b"HELLO": [*self.protocol, *self.set_name], b"SELECT": self.select}
        return [[name, *args] for name, args in arguments.items() if args]

    def after(self, words: Sequence[bytes]) -> _State:
        """Returns the state that the command gives if it succeeds."""
        name, args = words[0].lower(), words[1:]
        if name == b"reset" and not args:
            return _State()
        if name == b"auth" and args:
            return self._replace(auth=args)
        if name == b"select" and args:
            return self._replace(select=() if args[0] == b"0" and len(args) == 1 else args)
        if name != b"hello" or not args:
            return self
        state, options = self._replace(protocol=args[:1]), args[1:]
        while options:
            if options[0].lower() == b"auth":
                state, options = state._replace(auth=options[1:3]), options[3:]
            else:
                state, options = state._replace(set_name=options[:2]), options[2:]
        return state


def packed(words: Sequence[bytes]) -> bytes:
    data: bytes = hiredis.pack_command(tuple(words))  # type: ignore[arg-type]  # it takes any length
    return data


class _Connection(Client):
    """Starts in `state`. It then waits for replies while the server is reachable, because a command may block."""

    def __init__(self, address: Address, state: _State) -> None:
        super().__init__(replace(address, password=""), _LOGIN_S, is_admin=True)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # a command may take several writes
        self._stream = self._socket.makefile("rb")
        try:
            for words in state.commands():
                self.send_command(words)
                if (reply := self.read_reply()).kind == ERROR:
                    text = reply.text.decode(errors="replace")
                    raise ClientError(text, error_code(text))
        except BaseException:
            self.close()
            raise
        self._socket.settimeout(None)

    def send_command(self, words: Sequence[bytes]) -> None:
        data = bytearray(b"*%d\r\n" % len(words))
        for word in words:
            data += b"$%d\r\n" % len(word)
            if len(data) + len(word) > _SEND_BYTES:  # a large argument is not copied
                self.send(bytes(data))
                self.send(word)
                data.clear()
            else:
                data += word
            data += b"\r\n"
        self.send(bytes(data))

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
        self._stream.close()
        super().close()


class Session:
    """Sends commands and prints their replies, unless it `is_quiet`. It never repeats a data command.

    It connects when it has to. A new connection gets the login, protocol and database of the last one, but not its
    transaction.

    Attributes:
        queued: the commands of the open transaction, or None. Only prerequisites keep their arguments.
    """

    def __init__(self, address: Address, database: int, *, is_raw: bool, is_quiet: bool = False) -> None:
        self.address = address
        self.queued: list[Sequence[bytes]] | None = None
        self._is_raw = is_raw
        self.is_quiet = is_quiet
        login = (address.user, address.password) if address.user else (address.password,)
        self._state = _State(
            auth=encoded(login) if address.password else (), select=[b"%d" % database] if database else ()
        )
        self._selectable: set[tuple[bytes, ...]] = set()
        self._connection: _Connection | None = None

    @property
    def is_connected(self) -> bool:
        return self._connection is not None

    @property
    def database(self) -> int:
        return int(self._state.select[0]) if self._state.select else 0

    def connect(self, next_command: Sequence[bytes] = ()) -> _Connection:
        """Raises ClientError. If `next_command` replaces a password or database, the old one need not work any more."""
        if self._connection is None:
            state = self._state.after(next_command) if next_command else self._state
            self._connection, self._state = _Connection(self.address, state), state
        return self._connection

    def close(self) -> None:
        """Closing the connection also withdraws a blocked command, and ends subscriptions."""
        if self._connection is not None:
            self._connection.close()
        self._connection = self.queued = None

    def run(self, words: Sequence[bytes]) -> Reply:
        """Returns the command's reply. Raises ClientError, after which the connection is closed."""
        connection, name = self.connect(words), words[0].lower()
        is_sent = is_answered = False
        try:
            if name == b"shutdown" and self.queued is None:  # a wrong port also closes the connection without a reply
                connection.send_command([b"PING"])
                while connection.read_reply().kind == PUSH:
                    pass
            if name == b"select" and self.queued is not None:
                self._check_selectable(words)
            is_sent = True
            connection.send_command(words)
            while (reply := self._print_next(connection, words)).kind == PUSH and not _confirms(reply, name):
                pass
            is_answered = True
            if reply.kind != ERROR and reply != _QUEUED:
                while name in STREAMING:
                    self._print_next(connection, words)
                for _ in words[2:] if name in _UNSUBSCRIBING else ():  # one reply for each channel
                    self._print_next(connection, words)
        except ClientError as error:
            self.close()
            if not is_sent or is_answered:
                raise
            if name == b"shutdown":
                return Reply(STATUS)
            raise ClientError(f"{error}; the command may have been applied") from None
        except BaseException:
            self.close()
            raise
        self._note(words, reply)
        return reply

    def send_pipeline(self, data: bytes) -> None:
        """Sends `packed` commands, none of them a prerequisite or in `NOT_PIPELINED`. Raises ClientError."""
        self.connect().send(data)

    def read_pipelined(self, words: Sequence[bytes]) -> Reply:
        """Returns the reply to `words`, the next command of the pipeline. Raises ClientError."""
        connection = self.connect()
        while (reply := connection.read_reply()).kind == PUSH:
            pass
        if self.queued is not None:  # otherwise only a prerequisite changes the connection
            self._note(words, reply)
        return reply

    def print_replies(self, items: Sequence[Reply]) -> None:
        lines = (replies.raw(each) if self._is_raw else b"\n".join(replies.formatted(each)) for each in items)
        _write(b"".join(line + b"\n" for line in lines))

    def _check_selectable(self, words: Sequence[bytes]) -> None:
        """Tries a SELECT on another connection. If it failed during EXEC, the rest would run in the wrong database."""
        if (key := tuple(words[1:])) not in self._selectable:
            try:
                _Connection(self.address, self._state.after(words)).close()
            except ClientError as error:
                raise ClientError(f"the transaction was discarded, because its SELECT fails: {error}") from None
            self._selectable.add(key)

    def _print_next(self, connection: _Connection, words: Sequence[bytes]) -> Reply:
        reply = connection.read_reply()
        if self.is_quiet:
            return reply
        is_report = words[0].lower() in _REPORTS or b" ".join(words[:2]).lower() in _REPORTS
        if is_report and reply.kind in (replies.STRING, replies.VERBATIM):
            _write(reply.text if reply.text.endswith(b"\n") else reply.text + b"\n")
        else:
            self.print_replies([reply])
        return reply

    def _note(self, words: Sequence[bytes], reply: Reply) -> None:
        """Records how the command has changed the connection."""
        name, queued = words[0].lower(), self.queued
        if queued is not None and reply == _QUEUED:
            queued.append(words if is_prerequisite(words) else words[:1])
        elif name == b"exec" and queued is not None:
            self.queued = None
            if reply.kind == ARRAY:
                for each in zip(queued, reply.items, strict=False):
                    self._note(*each)
        elif reply.kind == ERROR:
            return
        elif name in (b"multi", b"discard"):
            self.queued = [] if name == b"multi" else None
        else:
            self._state = self._state.after(words)
            if name == b"reset":
                self.queued = None


def _write(output: bytes) -> None:
    sys.stdout.buffer.write(replies.for_terminal(output) if sys.stdout.isatty() else output)
    sys.stdout.buffer.flush()


def _confirms(push: Reply, name: bytes) -> bool:
    """Whether `push` is the reply to the command `name`, as it is for subscriptions in RESP3."""
    return bool(push.items) and push.items[0].text == name
