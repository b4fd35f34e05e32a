"""The cluster that data is copied into.

If it loses a node, `Lost` is raised and `reconnect` finds another one, or the same one after its restart. The commands
in flight may or may not have been executed, so each command carries a tag that tells the caller what to repair.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import cycle
from typing import Any, Final, Generic, Self, TypeVar

import hiredis

from respkv.admin.client import Address, ClientError
from respkv.admin.overview import gather
from respkv.admin.transfer.pipeline import PASSING, Pipeline

_BATCH_BYTES: Final = 1 << 20
_BATCH_COMMANDS: Final = 1000
_PATIENCE_S: Final = 60.0
_RETRY_S: Final = 1.0  # what a dead node has passed on is done by then
_TRIES: Final = 5  # of the same command

T = TypeVar("T")


class TargetError(ClientError):
    """An error of the target, as opposed to one of the source."""


class Lost(TargetError):
    """The outcome of the commands in flight is unknown."""


def nodes_of(address: Address) -> list[Address]:
    """The node there, and all others of its cluster that answer, where they have all databases. Raises ClientError."""
    with Pipeline(address):
        pass
    found = [address]
    for node in gather(address)[1:]:
        with suppress(ClientError):
            place = Address.parse(node.address)
            with Pipeline(replace(address, host=place.host, port=place.port)) as other:  # its cluster view
                _, port = other.call("CONFIG", "GET", "tls-port" if address.tls else "port")
            found.append(replace(address, host=place.host, port=int(port)))
    return found


class Target(Generic[T]):
    """Commands go in batches, and the next one goes before the last one is answered. A `T` tells what a command belongs
    to. `nodes`: any of them will do. Raises ClientError from every method."""

    def __init__(self, nodes: Sequence[Address]) -> None:
        self._nodes = cycle(nodes)
        self._databases = {0}  # that it is known to have
        self._tries_left = _TRIES
        self._connect()

    def _connect(self) -> None:
        until = time.monotonic() + _PATIENCE_S
        while True:
            try:
                self._link = Pipeline(next(self._nodes))
                self._link.call("DBSIZE")  # all shards have leaders
                break
            except ClientError as error:
                if time.monotonic() > until or error.code not in ("", *PASSING):
                    raise TargetError(str(error), error.code) from None
                time.sleep(_RETRY_S)
        self._database = 0
        self._unsent: list[bytes] = []
        self._unsent_bytes = 0
        self._unanswered: deque[tuple[bytes, T, bool]] = deque()
        self._rejected: list[T] = []

    def add(self, database: int, command: Sequence[Any], part_of: T, *, may_fail: bool = False) -> None:
        """Sends the command in a batch, at the latest when `flush` is called. An error reply raises ClientError, from
        this or a later call; with `may_fail` it is reported by `take_rejected` instead."""
        if database != self._database:
            self._select(database, part_of)
        self._add(command, part_of, may_fail=may_fail)
        if self._unsent_bytes >= _BATCH_BYTES or len(self._unsent) >= _BATCH_COMMANDS:
            self._send()

    def _select(self, database: int, part_of: T) -> None:
        """Raises ClientError before anything else is sent if there is no such database."""
        self._add(("SELECT", database), part_of)
        if database not in self._databases:
            self.flush()
            self._databases.add(database)
        self._database = database

    def _add(self, command: Sequence[Any], part_of: T, *, may_fail: bool = False) -> None:
        packed = hiredis.pack_command(tuple(command))
        self._unsent.append(packed)
        self._unsent_bytes += len(packed)
        self._unanswered.append((packed, part_of, may_fail))

    def _send(self) -> None:
        """Sends what waits; returns when all before it is answered."""
        before = len(self._unanswered) - len(self._unsent)
        data, self._unsent, self._unsent_bytes = b"".join(self._unsent), [], 0
        try:
            self._link.send(data)
        except ClientError as error:
            raise Lost(str(error)) from None
        self._receive(before)

    def flush(self) -> None:
        """Returns when all have their replies."""
        self._send()
        self._receive(len(self._unanswered))

    def take_rejected(self) -> list[T]:
        """What the commands belong to that were allowed to fail and have failed since the last call."""
        rejected, self._rejected = self._rejected, []
        return rejected

    def now_ms(self) -> int:
        """The target's Unix time. Call it only after `flush`."""
        try:
            seconds, microseconds = self._link.call("TIME")
        except ClientError as error:
            raise (Lost if error.code in ("", *PASSING) else TargetError)(str(error), error.code) from None
        return int(seconds) * 1000 + int(microseconds) // 1000

    def _receive(self, count: int) -> None:
        try:
            replies = self._link.replies(count)
        except ClientError as error:
            raise Lost(str(error)) from None
        for reply in replies:
            if isinstance(reply, hiredis.ReplyError):
                packed, part_of, may_fail = self._unanswered[0]
                code = str(reply).split(" ", 1)[0]
                if code in PASSING or not may_fail:
                    words = [word[:60].decode(errors="replace") for word in packed.split(b"\r\n", 6)[2:6:2]]
                    raise (Lost if code in PASSING else TargetError)(f"{reply} ({' '.join(words)})", code)
                self._rejected.append(part_of)
            self._unanswered.popleft()
            self._tries_left = _TRIES

    def reconnect(self) -> list[T]:
        """While `Lost` is handled: what the commands belong to that were not answered, in their order. Raises it again
        if that is of no use."""
        self._tries_left -= 1
        if not self._tries_left:
            raise  # noqa: PLE0704
        doubtful = [part_of for _, part_of, _ in self._unanswered]
        self._link.close()
        time.sleep(_RETRY_S)
        self._connect()
        return doubtful

    def close(self) -> None:
        self._link.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
