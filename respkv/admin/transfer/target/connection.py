"""The connection through which an import writes to its target.

After a transient error, `TargetUnavailable` is raised, and `reconnect` connects to the next node. Commands behind a
refused one may have been applied, so only the caller knows what to repeat. It gives each command a tag, such as its
position in the input, and `reconnect` returns the tags of the unacknowledged commands.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import cycle
from typing import Any, Final, Generic, NamedTuple, Self, TypeVar

import hiredis
import msgspec

from respkv.admin.addresses import standalone_addresses
from respkv.admin.client import Address, ClientError, Outcome, error_code, is_transient, outcome_of
from respkv.admin.overview import gather, own_address, query_node
from respkv.admin.transfer.pipeline import Pipeline, checked
from respkv.admin.transfer.rewriting import error_in
from respkv.constants.tunables import Tunables
from respkv.replies.errors import busy_key

_BATCH_BYTES: Final = 1 << 20
_TRIES: Final = 5  # the fewest attempts per command
_SCAN_KEYS: Final = 1000
_PROBE: Final = (("MULTI",), ("EXISTS", *range(32)), ("EXEC",))  # these keys are on several shards, if there are any
_PREPARING: Final = (b"*2\r\n$6\r\nSELECT", b"*2\r\n$6\r\nEXISTS")  # each retry repeats these, so they are no progress
_UNKNOWN_DATABASE: Final = -1

T = TypeVar("T")
R = TypeVar("R")
OnReply = Callable[[Any], bool]
"""Receives a command's reply, which may be an error, and returns whether it is acceptable."""


class _Sent(msgspec.Struct, Generic[T], gc=False):
    """A command in flight. For an EXEC, `queued` has the tags of its transaction's commands."""

    packed: bytes
    tag: T
    may_fail: bool
    queued: Sequence[T] = ()
    on_reply: OnReply | None = None


class Unacknowledged(NamedTuple, Generic[T]):
    tag: T
    may_be_applied: bool


class TargetError(ClientError):
    """An error of the target, as opposed to one of the server or file that is being imported."""


class TargetUnavailable(TargetError):
    """A transient error has left commands unacknowledged."""


@contextmanager
def _as_target_error() -> Iterator[None]:
    """Raises a `ClientError` of the block as `TargetUnavailable` if it is transient, or else as `TargetError`."""
    try:
        yield
    except ClientError as error:
        raise (TargetUnavailable if is_transient(error) else TargetError)(str(error), error.code) from None


def _describe(reply: Any, packed: bytes) -> str:
    """Returns an error reply followed by the name and the first argument of its command."""
    words = [word[:60].decode(errors="replace") for word in packed.split(b"\r\n", 6)[2:6:2]]
    return f"{busy_key().text if reply is None else reply} ({' '.join(words)})"  # null is the refusal of SET NX


def _cause(reply: Any) -> Any:
    """Returns the error that an EXECABORT quotes, or else `reply`."""
    return (
        hiredis.ReplyError(str(reply).partition(" because of: ")[2] or "ERR")
        if error_code(reply) == "EXECABORT"
        else reply
    )


def nodes_of(address: Address) -> list[Address]:
    """Returns `address` and the other reachable nodes of its cluster. Raises ClientError.

    The other nodes' addresses have their `port` (or `tls-port`), which serves all keys without MOVED redirections.
    """
    with Pipeline(address):
        pass
    found = [address]
    for node in gather(address)[1:]:
        if node.error or node.membership is None or (reached := own_address(node, address)).relay_to:
            continue
        if (listed := standalone_addresses(node.membership, reached, "").get(node.node)) is None:
            continue
        standalone = replace(reached, port=listed.port)
        # Behind a port mapping, that port may be closed, or belong to another server.
        if standalone == reached or query_node(standalone).info.get("run_id") == node.info.get("run_id"):
            found.append(standalone)
    return found


def has_one_shard(node: Address) -> bool:
    """Whether the cluster of `node` is known to have a single shard."""
    cluster = query_node(node).membership
    return cluster is not None and len(cluster.shards) == 1


def has_database(nodes: Sequence[Address], tunables: Tunables, database: int) -> bool:
    """Whether the cluster of `nodes` has this database. Raises ClientError."""
    if database == 0:
        return True
    with Target[None](nodes, tunables) as target:
        return target.repeating(lambda: target.try_select(database))


class Target(Generic[T]):
    """Sends commands in pipelined batches to any one of `nodes`. Every method may raise ClientError.

    The next batch is sent before the replies to the previous one are read. Each command has a tag of type `T`.
    Commands in flight keep their order only if they share a key.
    """

    def __init__(self, nodes: Sequence[Address], tunables: Tunables) -> None:
        self.tunables = tunables
        self._nodes = cycle(nodes)
        self._tries_left = _TRIES
        self._give_up_at: float | None = None
        self._connect()

    def _connect(self) -> None:
        deadline = time.monotonic() + self.tunables.import_give_up_s
        while True:
            try:
                self._link = Pipeline(next(self._nodes))
                self._link.call("DBSIZE")  # succeeds once every shard has a leader
                self._link.waive_order()
                break
            except ClientError as error:
                if time.monotonic() > deadline or not is_transient(error):
                    raise TargetError(str(error), error.code) from None
                time.sleep(self.tunables.import_retry_s)
        self._database = 0
        self._databases = {0}  # those that this connection has selected
        self._unsent: list[bytes] = []
        self._unsent_bytes = 0
        self._in_flight: deque[_Sent[T]] = deque()
        self._rejected: list[T] = []
        self._unacknowledged: list[Unacknowledged[T]] = []
        self._has_transactions: bool | None = None

    def add(
        self, database: int, command: Sequence[Any], tag: T, *, may_fail: bool = False, on_reply: OnReply | None = None
    ) -> None:
        """Sends the command in a batch, at the latest when `flush` is called.

        An error reply raises ClientError, from this or a later call; with `may_fail` it is reported by `take_rejected`
        instead. With `on_reply`, the replies that it does not accept raise ClientError, and the command must not
        depend on others in flight.
        """
        if database != self._database:
            self._select(database, tag)
        self._add(command, tag, may_fail, on_reply=on_reply)
        self._send_if_full()

    def call(self, database: int, command: Sequence[Any], tag: T, accepts: OnReply = lambda _reply: True) -> Any:
        """Sends the command and returns its reply, which may be an error that the caller `accepts`."""
        return self.call_all(database, [command], tag, accepts)[0]

    def call_all(
        self, database: int, commands: Sequence[Sequence[Any]], tag: T, accepts: OnReply = lambda _reply: True
    ) -> list[Any]:
        """Works like `call`, for several commands that do not depend on each other."""
        replies = []

        def on_reply(reply: Any) -> bool:
            replies.append(reply)
            return accepts(reply)

        self.flush()
        self.select(database, tag)
        for command in commands:
            self.add(database, command, tag, on_reply=on_reply)
        self.flush()
        return replies

    def select(self, database: int, tag: T) -> None:
        """Selects `database` and waits for the reply, because commands behind a refused SELECT would use another."""
        if database != self._database:
            self._select(database, tag)
            self.flush()

    def repeating(self, action: Callable[[], R]) -> R:
        """Calls the idempotent `action`, and again after each reconnection until its outcome is known."""
        while True:
            try:
                return action()
            except TargetUnavailable:
                self.reconnect()

    def add_transaction(self, commands: Sequence[tuple[int, Sequence[Any], T]]) -> None:
        """Sends `(database, command, tag)` tuples between MULTI and EXEC, each as `add` does with `may_fail`.

        Use it only if `has_transactions` returns True. If the target rejects the transaction as a whole, every command
        is rejected.
        """
        first_database, _, first_tag = commands[0]
        for database in dict.fromkeys(database for database, _, _ in commands if database not in self._databases):
            self._select(database, first_tag)  # inside MULTI, a failed SELECT would not stop the commands after it
        if first_database != self._database:
            self._select(first_database, first_tag)
        self._add(("MULTI",), first_tag)
        queued, selected = [], first_database
        for database, command, tag in commands:
            if database != selected:
                self._add(("SELECT", database), tag)
                queued.append(tag)
                selected, self._database = database, _UNKNOWN_DATABASE  # an aborted transaction selects nothing
            self._add(command, tag, may_fail=True)
            queued.append(tag)
        self._add(("EXEC",), first_tag, may_fail=True, queued=queued)
        self._send_if_full()

    def _send_if_full(self) -> None:
        if self._unsent_bytes >= _BATCH_BYTES or len(self._unsent) >= self.tunables.import_batch_commands:
            self.send()

    def _select(self, database: int, tag: T) -> None:
        """Selects a database. If it does not exist, raises ClientError before any further command is sent."""
        self._add(("SELECT", database), tag)
        if database not in self._databases:
            self.flush()
            self._databases.add(database)
        self._database = database

    def _add(
        self,
        command: Sequence[Any],
        tag: T,
        may_fail: bool = False,
        queued: Sequence[T] = (),
        on_reply: OnReply | None = None,
    ) -> None:
        packed = hiredis.pack_command(tuple(command))
        self._unsent.append(packed)
        self._unsent_bytes += len(packed)
        self._in_flight.append(_Sent(packed, tag, may_fail, queued, on_reply))

    def send(self) -> None:
        """Sends the current batch, then reads the replies to all earlier batches."""
        before = len(self._in_flight) - len(self._unsent)
        data, self._unsent, self._unsent_bytes = b"".join(self._unsent), [], 0
        if data:
            with _as_target_error():
                self._link.send(data)
        self._receive(before)

    def flush(self) -> None:
        """Sends the current batch and waits for all replies."""
        self.send()
        self._receive(len(self._in_flight))

    def take_rejected(self) -> list[T]:
        """Returns the tags of the `may_fail` commands that have failed since the last call."""
        rejected, self._rejected = self._rejected, []
        return rejected

    def now_ms(self) -> int:
        """The target's Unix time. Call it only after `flush`."""
        with _as_target_error():
            seconds, microseconds = self._link.call("TIME")
        return int(seconds) * 1000 + int(microseconds) // 1000

    def has_transactions(self) -> bool:
        """Whether this user may run transactions on any keys. Call it only after `flush`.

        False on the Redis Cluster port.
        """
        if self._has_transactions is None:
            with _as_target_error():
                replies = self._link.ask(_PROBE)
                checked(next(filter(is_transient, map(_cause, replies)), None))
            self._has_transactions = isinstance(replies[-1], list)
        return self._has_transactions

    def keys_in(self, database: int) -> Iterator[list[bytes]]:
        """Yields the names of all keys in `database`, in batches. Call it only after `flush`."""
        with _as_target_error():
            self._link.call("SELECT", str(database))
            self._database = database
            yield from self._link.scan(["SCAN"], "COUNT", _SCAN_KEYS)

    def try_select(self, database: int) -> bool:
        """Selects `database`, or returns False if the target does not have it. Call it only after `flush`."""
        with _as_target_error():
            exists = self._link.select(database)
        if exists:
            self._database = database
        return exists

    def _receive(self, count: int) -> None:
        """Handles the next `count` replies.

        After a failure it reads all others too, so that `on_reply` sees them, and no retry overtakes a delayed command.
        """
        failures: list[TargetError] = []
        try:
            self._handle_replies(count, failures)
            if failures:
                self._handle_replies(len(self._in_flight), failures)
        except TargetUnavailable as error:
            failures.append(error)
        if failures:
            raise next((each for each in failures if not isinstance(each, TargetUnavailable)), failures[0])

    def _handle_replies(self, count: int, failures: list[TargetError]) -> None:
        with _as_target_error():
            replies = self._link.replies(count)
        for reply in replies:
            sent = self._in_flight.popleft()
            code = error_code(reply) if isinstance(reply, hiredis.ReplyError) else None
            if code is not None and is_transient(reply):
                failures.append(TargetUnavailable(_describe(reply, sent.packed), code))
                self._unacknowledged.append(Unacknowledged(sent.tag, outcome_of(code) is Outcome.UNKNOWN))
                continue
            if self._unacknowledged and not sent.on_reply:  # it ran out of order, so its reply means nothing
                self._unacknowledged.append(Unacknowledged(sent.tag, may_be_applied=True))
                continue
            if not (sent.on_reply(reply) if sent.on_reply else code is None or sent.may_fail):
                failures.append(TargetError(_describe(reply, sent.packed), code or ""))
            elif code is not None and sent.may_fail:
                self._rejected += sent.queued or [sent.tag]
            elif sent.queued:
                results = zip(sent.queued, reply, strict=True)
                self._rejected += [each for each, result in results if error_in(result)]
            elif sent.may_fail and error_in(reply):
                self._rejected.append(sent.tag)
            if self._give_up_at is not None and not sent.packed.startswith(_PREPARING):
                self._tries_left, self._give_up_at = _TRIES, None

    def reconnect(self) -> list[Unacknowledged[T]]:
        """Reconnects and returns the unacknowledged commands, in order.

        Call it while handling `TargetUnavailable`. It re-raises that exception if there has been no progress for
        `_TRIES` attempts and for `import_give_up_s`.
        """
        self._tries_left -= 1
        self._give_up_at = self._give_up_at or time.monotonic() + self.tunables.import_give_up_s
        if self._tries_left <= 0 and time.monotonic() >= self._give_up_at:
            raise  # noqa: PLE0704
        found = self._unacknowledged + [Unacknowledged(sent.tag, may_be_applied=True) for sent in self._in_flight]
        self._link.close()
        time.sleep(self.tunables.import_retry_s)
        self._connect()
        return found

    def close(self) -> None:
        self._link.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
