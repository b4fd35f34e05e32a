"""Many commands to one server without waiting for each: what copies and compares whole databases."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any, Final

import hiredis

from respkv.admin.client import READ_BYTES, Address, Client, ClientError

TIMEOUT_S: Final = 60.0
PASSING: Final = frozenset(("TIMEOUT", "CLUSTERDOWN", "LOADING"))
"""Errors that a cluster answers while it has lost a node."""
_TRIES: Final = 10
_RETRY_S: Final = 1.0


def checked(reply: Any) -> Any:
    """Raises ClientError for an error."""
    if isinstance(reply, hiredis.ReplyError):
        raise ClientError(str(reply), str(reply).split(" ", 1)[0])
    return reply


class Pipeline(Client):
    """Raises ClientError from every method."""

    def __init__(self, address: Address) -> None:
        super().__init__(address, TIMEOUT_S)

    def ask(self, commands: Sequence[Sequence[Any]]) -> list[Any]:
        """The replies to all of them; errors are `hiredis.ReplyError`."""
        self.send_all(commands)
        return self.replies(len(commands))

    def checked(self, commands: Sequence[Sequence[Any]]) -> list[Any]:
        """`ask`, which raises ClientError for an error."""
        return [checked(reply) for reply in self.ask(commands)]

    def send_all(self, commands: Sequence[Sequence[Any]]) -> None:
        """Their `replies` are taken later."""
        self.send(b"".join([hiredis.pack_command(tuple(command)) for command in commands]))

    def send(self, data: bytes) -> None:
        """The same with commands that are packed already."""
        try:
            self._socket.sendall(data)
        except OSError as error:
            raise ClientError(f"no answer: {error.strerror or error}") from None

    def replies(self, count: int) -> list[Any]:
        """The next ones."""
        found: list[Any] = []
        try:
            while len(found) < count:
                reply = self._reader.gets()
                if reply is not False:
                    found.append(reply)
                elif data := self._socket.recv(READ_BYTES):
                    self._reader.feed(data)
                else:
                    raise ClientError("the server closed the connection")
        except OSError as error:
            raise ClientError(f"no answer: {error.strerror or error}") from None
        except hiredis.ProtocolError as error:
            raise ClientError(f"not a Redis server: {error}") from None
        return found


class ReadingPipeline(Pipeline):
    """For commands that change nothing: what a cluster does not answer while it has lost a node is asked again."""

    _asked: Sequence[Sequence[Any]] = ()

    def send_all(self, commands: Sequence[Sequence[Any]]) -> None:
        self._asked = commands
        super().send_all(commands)

    def replies(self, count: int) -> list[Any]:
        """To all that was sent."""
        found = super().replies(count)
        for at in range(count):
            tries_left = _TRIES
            while tries_left and _is_passing(found[at]):
                tries_left -= 1
                time.sleep(_RETRY_S)
                super().send_all([self._asked[at]])
                found[at] = super().replies(1)[0]
        return found


def _is_passing(reply: Any) -> bool:
    return isinstance(reply, hiredis.ReplyError) and str(reply).split(" ", 1)[0] in PASSING
