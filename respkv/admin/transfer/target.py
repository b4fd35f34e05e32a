"""The cluster that an import writes to.

When a node fails, `OutcomeUnknown` is raised, and `reconnect` connects to another node or to the same one after its
restart. The commands in flight may or may not have been executed, so each command carries a tag that tells the caller
what to repair.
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
from respkv.admin.transfer.pipeline import TRANSIENT_CODES, Pipeline

_BATCH_BYTES: Final = 1 << 20
_BATCH_COMMANDS: Final = 1000
_CONNECT_TIMEOUT_S: Final = 60.0
_RETRY_S: Final = 1.0  # long enough for commands that a failed node forwarded to finish
_TRIES: Final = 5  # attempts per command

T = TypeVar("T")


class TargetError(ClientError):
    """An error of the target, as opposed to one of the source."""


class OutcomeUnknown(TargetError):
    """The outcome of the commands in flight is unknown."""


def nodes_of(address: Address) -> list[Address]:
    """Returns `address` and the standalone addresses of its cluster's other reachable nodes. Raises ClientError."""
    with Pipeline(address):
        pass
    found = [address]
    for node in gather(address)[1:]:
        with suppress(ClientError):
            endpoint = Address.parse(node.address)
            with Pipeline(replace(address, host=endpoint.host, port=endpoint.port)) as other:  # its cluster view
                _, port = other.call("CONFIG", "GET", "tls-port" if address.tls else "port")
            found.append(replace(address, host=endpoint.host, port=int(port)))
    return found


class Target(Generic[T]):
    """Sends commands in pipelined batches to any one of `nodes`. Every method may raise ClientError.

    The next batch is sent before the replies to the previous one are read. Each command has a tag of type `T`.
    """

    def __init__(self, nodes: Sequence[Address]) -> None:
        self._nodes = cycle(nodes)
        self._databases = {0}  # known to exist at the target
        self._tries_left = _TRIES
        self._connect()

    def _connect(self) -> None:
        deadline = time.monotonic() + _CONNECT_TIMEOUT_S
        while True:
            try:
                self._link = Pipeline(next(self._nodes))
                self._link.call("DBSIZE")  # succeeds once every shard has a leader
                break
            except ClientError as error:
                if time.monotonic() > deadline or error.code not in ("", *TRANSIENT_CODES):
                    raise TargetError(str(error), error.code) from None
                time.sleep(_RETRY_S)
        self._database = 0
        self._unsent: list[bytes] = []
        self._unsent_bytes = 0
        self._in_flight: deque[tuple[bytes, T, bool]] = deque()
        self._rejected: list[T] = []

    def add(self, database: int, command: Sequence[Any], tag: T, *, may_fail: bool = False) -> None:
        """Sends the command in a batch, at the latest when `flush` is called. An error reply raises ClientError, from
        this or a later call; with `may_fail` it is reported by `take_rejected` instead."""
        if database != self._database:
            self._select(database, tag)
        self._add(command, tag, may_fail=may_fail)
        if self._unsent_bytes >= _BATCH_BYTES or len(self._unsent) >= _BATCH_COMMANDS:
            self._send()

    def _select(self, database: int, tag: T) -> None:
        """Selects a database. If it does not exist, raises ClientError before any further command is sent."""
        self._add(("SELECT", database), tag)
        if database not in self._databases:
            self.flush()
            self._databases.add(database)
        self._database = database

    def _add(self, command: Sequence[Any], tag: T, *, may_fail: bool = False) -> None:
        packed = hiredis.pack_command(tuple(command))
        self._unsent.append(packed)
        self._unsent_bytes += len(packed)
        self._in_flight.append((packed, tag, may_fail))

    def _send(self) -> None:
        """Sends the current batch, then reads the replies to all earlier batches."""
        before = len(self._in_flight) - len(self._unsent)
        data, self._unsent, self._unsent_bytes = b"".join(self._unsent), [], 0
        try:
            self._link.send(data)
        except ClientError as error:
            raise OutcomeUnknown(str(error)) from None
        self._receive(before)

    def flush(self) -> None:
        """Sends the current batch and waits for all replies."""
        self._send()
        self._receive(len(self._in_flight))

    def take_rejected(self) -> list[T]:
        """Returns the tags of the `may_fail` commands that have failed since the last call."""
        rejected, self._rejected = self._rejected, []
        return rejected

    def now_ms(self) -> int:
        """The target's Unix time. Call it only after `flush`."""
        try:
            seconds, microseconds = self._link.call("TIME")
        except ClientError as error:
            raise (OutcomeUnknown if error.code in ("", *TRANSIENT_CODES) else TargetError)(
                str(error), error.code
            ) from None
        return int(seconds) * 1000 + int(microseconds) // 1000

    def _receive(self, count: int) -> None:
        try:
            replies = self._link.replies(count)
        except ClientError as error:
            raise OutcomeUnknown(str(error)) from None
        for reply in replies:
            if isinstance(reply, hiredis.ReplyError):
                packed, tag, may_fail = self._in_flight[0]
                code = str(reply).split(" ", 1)[0]
                if code in TRANSIENT_CODES or not may_fail:
                    words = [word[:60].decode(errors="replace") for word in packed.split(b"\r\n", 6)[2:6:2]]
                    raise (OutcomeUnknown if code in TRANSIENT_CODES else TargetError)(
                        f"{reply} ({' '.join(words)})", code
                    )
                self._rejected.append(tag)
            self._in_flight.popleft()
            self._tries_left = _TRIES

    def reconnect(self) -> list[T]:
        """Reconnects and returns the tags of the unacknowledged commands, in order.

        Call it while handling `OutcomeUnknown`; it re-raises that exception after `_TRIES` attempts without progress.
        """
        self._tries_left -= 1
        if not self._tries_left:
            raise  # noqa: PLE0704
        unacknowledged = [tag for _, tag, _ in self._in_flight]
        self._link.close()
        time.sleep(_RETRY_S)
        self._connect()
        return unacknowledged

    def close(self) -> None:
        self._link.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
