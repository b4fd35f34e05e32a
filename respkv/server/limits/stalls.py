"""Keeps large requests and slow commands from causing elections.

A node announces a stall by asking the other replicas of all its shards to wait (`Attachment.announce_stall`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from respkv.constants.tunables import Tunables
from respkv.server.clients.connection import Connection
from respkv.server.limits.fairness import TimeSlices
from respkv.server.session.subscriptions import Subscriptions
from respkv.server.session.transaction import ARGUMENT_BYTES, Transaction
from respkv.shard.handle import ShardHandle, announce_stall
from respkv.shard.pipeline.leader_hint import ELECTION_EXTENSION_S
from respkv.system.clock import Clock

STALL_S: Final = 10
"""How long the other replicas wait. Applying a million records takes a few seconds, and more on a loaded machine."""
RENEW_AFTER_S: Final = 1.0


class Stalls:
    """Announces the stalls of one node. `flush` sends the queued peer messages."""

    def __init__(
        self,
        handles: Sequence[ShardHandle],
        flush: Callable[[], None],
        shares: TimeSlices,
        clock: Clock,
        tunables: Tunables,
    ) -> None:
        self._handles = handles
        self._flush = flush
        self._shares = shares
        self._now = clock.now
        self._tunables = tunables
        self._renew_at = float("-inf")

    def announce(self, seconds: int = STALL_S) -> None:
        """Announces a stall immediately, so that the caller may go on to block the event loop."""
        self._renew_at = self._now() + RENEW_AFTER_S
        announce_stall(self._handles, seconds)
        self._flush()

    def renew(self) -> None:
        """Announces a shorter stall, at most once a second, for slow work whose next step is unknown."""
        if self._now() >= self._renew_at:
            self.announce(ELECTION_EXTENSION_S)

    def before_routing(self, transaction: Transaction) -> None:
        """Announces a transaction that is as large as a request that `on_incomplete` would announce."""
        tunables = self._tunables
        if transaction.bytes >= tunables.slow_arguments * ARGUMENT_BYTES and (
            transaction.bytes >= tunables.slow_request_bytes
            or sum(len(request.args) for request in transaction.requests) >= tunables.slow_arguments
        ):
            self.announce()

    def before_response(self, reply_bytes: int) -> None:
        """Announces a leader's large response, which is decoded, encoded for the client and freed in one step."""
        if reply_bytes >= self._tunables.slow_request_bytes:
            self.announce()
        elif reply_bytes >= self._tunables.slow_response_bytes:
            self.renew()

    def before_deleting(self, file_bytes: int) -> None:
        """Announces the deletion of more journal segments than a steady load frees at once."""
        if file_bytes > 4 * self._tunables.slow_request_bytes:
            self.renew()

    def before_unsubscribing(self, subscriptions: Subscriptions | None) -> None:
        """Announces that all of a client's subscriptions are about to be removed, if it has many."""
        if subscriptions is not None and sum(map(len, subscriptions.names)) >= self._tunables.slow_arguments:
            self.announce()

    def on_incomplete(self, connection: Connection) -> bool:
        """Called after a read that completed no command. Returns whether the request is large."""
        parser, tunables = connection.parser, self._tunables
        has_many_arguments = parser.argument_count >= tunables.slow_arguments
        if has_many_arguments and not connection.flow.reasons:  # or the loop would parse megabytes in one iteration
            self._shares.defer_commands(connection, [])
        if parser.pending_bytes < tunables.slow_request_bytes:
            return has_many_arguments
        self.renew()  # a later read may copy the whole buffer to grow it
        return True
