"""A pipelining client, for copying and comparing whole databases."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from typing import Any, Final

import hiredis

from respkv.admin.client import Address, Client, ClientError, encoded, error_code, is_transient
from respkv.admin.client_name import BULK_CLIENT_NAME
from respkv.constants.tunables import DEFAULT_TUNABLES, Tunables
from respkv.replies.errors import KnownError

TIMEOUT_S: Final = 60.0


def checked(reply: Any) -> Any:
    """Returns `reply`, or raises ClientError if it is an error reply."""
    if isinstance(reply, hiredis.ReplyError):
        raise ClientError(str(reply), error_code(reply))
    return reply


class Pipeline(Client):
    """A connection that sends many commands before reading their replies. Every method may raise ClientError."""

    def __init__(self, address: Address, timeout_s: float | None = None) -> None:
        super().__init__(address, timeout_s or TIMEOUT_S)

    def waive_order(self) -> None:
        """Lets respkv execute pipelined commands on different shards in any order. Other servers may refuse that."""
        try:
            self._call_server("HELLO", "2", "SETNAME", BULK_CLIENT_NAME)  # no ACL rule can deny HELLO
        except ClientError as error:
            if not error.code:
                raise
            self._hint = f" after `{error}`"  # the server may have refused the whole connection

    def ask(self, commands: Sequence[Sequence[Any]]) -> list[Any]:
        """Sends the commands and returns their replies. Error replies are returned as `hiredis.ReplyError`."""
        self.send_all(commands)
        return self.replies(len(commands))

    def checked(self, commands: Sequence[Sequence[Any]]) -> list[Any]:
        """Sends the commands and returns their replies. An error reply raises ClientError."""
        return [checked(reply) for reply in self.ask(commands)]

    def select(self, database: int) -> bool:
        """Selects `database`. Returns False if the server does not have it."""
        reply = self.ask([("SELECT", database)])[0]
        is_missing = KnownError.of(reply) in (KnownError.DB_OUT_OF_RANGE, KnownError.SELECT_IN_CLUSTER)
        return not is_missing and bool(checked(reply))

    def scan(self, command: Sequence[Any], *options: Any) -> Iterator[list[bytes]]:
        """Yields the batches that a `command` such as SCAN returns. `options` follow its cursor."""
        cursor = None
        while cursor != b"0":
            cursor, items = self.checked([(*command, cursor or b"0", *options)])[0]
            yield items

    def send_all(self, commands: Sequence[Sequence[Any]]) -> None:
        """Sends the commands without waiting; read their results with `replies`."""
        prefix: Any = self._prefix
        self.send(b"".join([hiredis.pack_command((*prefix, *command)) for command in commands]))

    def replies(self, count: int) -> list[Any]:
        """Reads the next `count` replies."""
        return self._read_replies(count)


class ReadingPipeline(Pipeline):
    """A pipeline that retries commands after transient errors, so they must be idempotent and independent."""

    def __init__(self, address: Address, tunables: Tunables = DEFAULT_TUNABLES) -> None:
        self._tunables = tunables
        self._sent: Sequence[Sequence[Any]] = ()
        super().__init__(address)

    def call(self, *args: str | bytes) -> Any:
        return self.checked([encoded(args)])[0]

    def send_all(self, commands: Sequence[Sequence[Any]]) -> None:
        self._sent = commands
        super().send_all(commands)

    def replies(self, count: int) -> list[Any]:
        """Reads the replies to the last `send_all`; `count` must be the number of its commands."""
        found = super().replies(count)
        deadline = time.monotonic() + self._tunables.import_give_up_s
        while (failed := [at for at in range(count) if is_transient(found[at])]) and time.monotonic() < deadline:
            time.sleep(self._tunables.import_retry_s)
            super().send_all([self._sent[at] for at in failed])
            for at, reply in zip(failed, super().replies(len(failed)), strict=True):
                found[at] = reply
        return found

    def next_replies(self, count: int) -> list[Any]:
        """Reads some of the replies, without retries."""
        return super().replies(count)


def lacks_password(address: Address) -> bool:
    """Whether the server answers NOAUTH to a client with the credentials of `address`. Raises ClientError."""
    with Pipeline(address) as server:
        return error_code(server.ask([("PING",)])[0]) == "NOAUTH"
