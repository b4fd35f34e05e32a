"""The commands that a client has queued since MULTI."""

from __future__ import annotations

from typing import Final

from respkv.replies import errors
from respkv.server.session.request import Request

BYTES_MAX: Final = 256 << 20  # a transaction is one log entry, which is applied without interruption
COMMANDS_MAX: Final = 1 << 20
WATCHED_MAX: Final = 16_384
ARGUMENT_BYTES: Final = 57  # the memory overhead of one argument


class Transaction:
    """The queued commands of one transaction.

    Attributes:
        requests: the commands in order.
        count: how many commands were queued, including those that `abort` has discarded.
        bytes: the approximate memory that the commands use.
        aborted: a command was rejected, so EXEC will execute nothing.
        database: the database that will be selected after the commands queued so far.
    """

    def __init__(self, database: int, written_bytes_max: int) -> None:
        self._bytes_max = min(BYTES_MAX, written_bytes_max * 3 // 4)  # or EXEC could apply only its first commands
        self.database = database
        self.requests: list[Request] = []
        self.count = 0
        self.bytes = 0
        self.aborted = False

    def add(self, request: Request) -> None:
        """Queues a command unless the transaction is aborted. Raises RespError if the transaction is too large."""
        if self.aborted:
            return
        self.count += 1
        self.bytes += sum(map(len, request.args)) + ARGUMENT_BYTES * len(request.args)
        if self.bytes > self._bytes_max or self.count > COMMANDS_MAX:
            raise errors.transaction_too_large(COMMANDS_MAX, self._bytes_max)
        self.requests.append(request)

    def abort(self) -> None:
        """Discards the queued commands after one has been rejected."""
        self.aborted = True
        self.requests.clear()
        self.bytes = 0
