"""Keeps large requests and slow commands from causing elections.

A node announces a stall by asking the other replicas of all its shards to wait (`Attachment.announce_stall`).
Meanwhile they could not replace it if it failed, so it *withdraws* the announcement once the work has ended. Callers do
not report that. The work has ended when nothing has been announced or renewed for a few ticks, these were on time, and
no large request or response is under way.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from respkv.constants.tunables import Tunables
from respkv.peers.peers import Peers
from respkv.peers.service import TICK_S
from respkv.server.clients.connection import Connection
from respkv.server.limits.fairness import TimeSlices
from respkv.server.session.subscriptions import Subscriptions
from respkv.server.session.transaction import ARGUMENT_BYTES, Transaction
from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.leader_hint import ELECTION_EXTENSION_S
from respkv.system.clock import Clock

STALL_S: Final = 10
"""How long the other replicas wait. Applying a million records takes a few seconds, and more on a loaded machine."""
RENEW_AFTER_S: Final = 1.0
QUIET_TICKS: Final = 6
"""How long an announcement outlasts its work, which may be followed by more. After brief work it is shorter."""
LATE_TICK_S: Final = 4 * TICK_S


class Stalls:
    """Announces the stalls of one node, and withdraws the announcements."""

    def __init__(
        self,
        handles: Sequence[ShardHandle],
        peers: Peers,
        shares: TimeSlices,
        clock: Clock,
        tunables: Tunables,
    ) -> None:
        self._handles = handles
        self._peers = peers
        self._shares = shares
        self._now = clock.now
        self._tunables = tunables
        self._renew_at = self._ticked_at = float("-inf")
        self._is_announced = False
        self._is_renewed = False  # since the last tick
        self._ticks_left = 0
        # By client or request: until when it is announced, and whether it may still stall.
        self._under_way: dict[object, tuple[float, Callable[[], bool]]] = {}

    def announce(self) -> None:
        """Announces a stall immediately, so that the caller may go on to block the event loop."""
        self._ticks_left = QUIET_TICKS
        self._send(STALL_S)

    def renew(self) -> None:
        """Announces a shorter stall, at most once a second, for slow work whose next step is unknown."""
        self._is_renewed = True
        if not self._is_announced or self._now() >= self._renew_at:
            self._send(ELECTION_EXTENSION_S)

    def _send(self, seconds: int) -> None:
        self._renew_at, self._is_announced = self._now() + RENEW_AFTER_S, seconds > 0
        for handle in self._handles:
            handle.attachment.announce_stall(seconds)
        self._peers.flush()

    def tick(self) -> None:
        """Withdraws the announcement if its work has ended. Call it every `TICK_S`."""
        before, self._ticked_at = self._ticked_at, self._now()
        if not self._is_announced:
            return
        if self._has_large_work() or self._ticked_at - before > LATE_TICK_S:
            self._ticks_left = QUIET_TICKS
        else:
            self._ticks_left = min(self._ticks_left + 1, QUIET_TICKS) if self._is_renewed else self._ticks_left - 1
        self._is_renewed = False
        if self._ticks_left <= 0:
            self._ticks_left = 0
            self._send(0)

    def _follow(self, work: object, may_stall: Callable[[], bool]) -> None:
        """Keeps the announcement while `may_stall`, but at most for `STALL_S`: a busy client is never idle."""
        self._under_way[work] = self._now() + STALL_S, may_stall

    def _has_large_work(self) -> bool:
        """Whether work that was announced may have further steps, after a wait for a peer, a client or the disk."""
        now = self._now()
        self._under_way = {work: each for work, each in self._under_way.items() if now < each[0] and each[1]()}
        return (
            bool(self._under_way)
            or any(handle.pending_bytes >= self._tunables.slow_response_bytes for handle in self._handles)
            or any(map(self._peers.waiting_bytes, self._peers.links))  # the next announcement would wait behind them
        )

    def before_executing(self, connection: Connection) -> None:
        """Announces a large request, until its client has the reply."""
        self._follow(connection, partial(self._is_serving, connection))
        self.announce()

    def _is_serving(self, connection: Connection) -> bool:
        is_receiving = connection.parser.pending_bytes >= self._tunables.slow_request_bytes
        return not connection.closing and bool(is_receiving or connection.flow.backlog or connection.reply_queue)

    def before_routing(self, connection: Connection, transaction: Transaction) -> None:
        """Announces a transaction that is as large as a request that `on_incomplete` would announce."""
        tunables = self._tunables
        if transaction.bytes >= tunables.slow_arguments * ARGUMENT_BYTES and (
            transaction.bytes >= tunables.slow_request_bytes
            or sum(len(request.args) for request in transaction.requests) >= tunables.slow_arguments
        ):
            self.before_executing(connection)

    def before_response(self, handle: ShardHandle, request: int, reply_bytes: int) -> None:
        """Announces a leader's large response, which is decoded, encoded for the client and freed in one step."""
        if reply_bytes >= self._tunables.slow_request_bytes:
            self.announce()
        elif reply_bytes >= self._tunables.slow_response_bytes:
            self.renew()
        else:
            return
        self._follow((handle, request), lambda: request in handle.reads.asked or request in handle.inflight.forwards)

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
        self._follow(connection, partial(self._is_serving, connection))
        self.renew()  # a later read may copy the whole buffer to grow it
        return True
