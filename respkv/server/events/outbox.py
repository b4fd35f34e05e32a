"""Buffers push messages for subscribers, monitors and clients that use client-side caching.

Messages accumulate while commands execute and are sent with the replies, in one write per client. They are queued after
the replies to the client's earlier commands, including those that are still pending, so that an invalidation never
arrives before the value that it invalidates. They overtake only a command that waits for a key or for replicas.
`respkv.server.events.invalidation_order` puts some invalidations earlier.

A slow client is disconnected: immediately above the hard limit of `client-output-buffer-limit pubsub`, or after staying
above the soft limit for too long. There is no other bound on the buffer, and no publisher waits for it.

A *broadcast* holds the pending messages of a subscription that many clients share. Each is queued once, and joined once
for all clients that have the same broadcasts.

Delivery is not split over loop iterations, because a write's acknowledgement would overtake it. It counts against the
node's budget, so that further publishers wait, and is announced as a stall if it far exceeds that. Its cost is
estimated, because it must be known in advance, and transports do part of the writing after the iteration.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterable
from dataclasses import dataclass, field
from itertools import chain
from typing import Final

import structlog

from respkv.config.limits import Limit
from respkv.replies.reply import Push
from respkv.resp.encoder import encode
from respkv.server.clients.connection import Connection
from respkv.shard.overload.budget import Budget

log = structlog.get_logger()

BYTE_S: Final = 1e-9
"""The estimated time to send one byte to one client."""
VISIT_S: Final = 3e-7
"""The estimated time to visit one subscriber, or to match one pattern."""
_MERGE_S: Final = 5e-8  # per message
_WRITE_S: Final = 1e-5
_STALL_S: Final = 0.05  # beyond the budget; far below the election timeout, because a machine may be much slower
_LONG_STALL_S: Final = 0.5


@dataclass(slots=True, eq=False)
class _Broadcast:
    positions: list[int] = field(default_factory=list)  # in `Outbox._encoded`
    size_bytes: int = 0
    clients: int = 0


class Outbox:
    """The pending push messages of one node's clients.

    `wake` schedules a loop iteration to send them. `on_stall` is called with whether the stall may take seconds.
    `closed` counts the clients disconnected for being too slow.
    """

    def __init__(self, wake: Callable[[], None], budget: Budget, on_stall: Callable[[bool], None]) -> None:
        self.limit = Limit()
        self.closed = 0
        self.wake = wake
        self._budget = budget
        self._on_stall = on_stall
        self._now = budget.now
        self._messages: dict[Connection, list[bytes]] = {}  # these precede the client's broadcasts
        self._broadcasts: dict[Connection, list[_Broadcast]] = {}
        self._open: dict[Hashable, dict[int, _Broadcast]] = {}  # by subscription and protocol version
        self._encoded: list[bytes] = []  # the messages of all broadcasts, in order
        self._above_since: dict[Connection, float] = {}

    def push(self, connection: Connection, data: bytes) -> None:
        """Queues `data`, already encoded for this client, to be sent in the current loop iteration."""
        if connection in self._broadcasts:
            self._broadcasts[connection].append(_Broadcast([len(self._encoded)], len(data), 1))
            self._encoded.append(data)
            return
        messages = self._messages.get(connection)
        if messages is None:
            if not self._messages:
                self.wake()
            messages = self._messages[connection] = []
        messages.append(data)

    def broadcast(self, subscription: Hashable, clients: Iterable[Connection], message: Push) -> int:
        """Queues `message` for the `clients` of `subscription`, and returns their number."""
        if subscription not in self._open:
            self._open[subscription] = self._open_broadcasts(clients)
        count = 0
        for protocol, broadcast in self._open[subscription].items():
            data = encode(message, protocol)
            broadcast.positions.append(len(self._encoded))
            broadcast.size_bytes += len(data)
            self._encoded.append(data)
            count += broadcast.clients
        return count

    def _open_broadcasts(self, clients: Iterable[Connection]) -> dict[int, _Broadcast]:
        by_protocol = {2: _Broadcast(), 3: _Broadcast()}
        for connection in clients:
            broadcast = by_protocol[connection.session.protocol]
            broadcast.clients += 1
            self._broadcasts.setdefault(connection, []).append(broadcast)
        self.wake()
        self.charge(VISIT_S * sum(each.clients for each in by_protocol.values()))
        return {protocol: each for protocol, each in by_protocol.items() if each.clients}

    def close_broadcasts(self) -> None:
        """Makes later messages start new broadcasts. Call it when a client's subscriptions or protocol change."""
        self._open.clear()

    def charge(self, cost_s: float) -> None:
        """Counts work that is about to be done against the budget."""
        self._budget.left_s = left_s = self._budget.left_s - cost_s
        if left_s <= 0:
            self.wake()  # only a loop iteration renews the budget
            if left_s < -_STALL_S:
                self._on_stall(left_s < -_LONG_STALL_S <= left_s + cost_s)

    def take(self, connection: Connection) -> bytes:
        """Removes and returns the client's pending messages, so that the caller can put them before a reply."""
        data = b"".join(self._messages.pop(connection, ()))
        if connection in self._broadcasts:
            self.close_broadcasts()
            data += self._join(self._broadcasts.pop(connection))
        return data

    def waiting_bytes(self, connection: Connection) -> int:
        size = sum(map(len, self._messages.get(connection, ()))) if self._messages else 0
        if connection in self._broadcasts:
            size += sum(each.size_bytes for each in self._broadcasts[connection])
        return size

    def move_to_connections(self) -> Collection[Connection]:
        """Moves the pending messages to their connections, and returns those connections."""
        if self._encoded:
            self._distribute_broadcasts()
        if not self._messages:
            return ()
        messages, self._messages = self._messages, {}
        # Not charged: a smaller budget would put fewer messages into each write, and so multiply the writes.
        if self._budget.left_s - _WRITE_S * len(messages) < -_STALL_S:
            self._on_stall(False)
        for connection, parts in messages.items():
            connection.push_ahead_of_blocked(b"".join(parts))
            self._enforce_limit(connection)
        return messages.keys()

    def _distribute_broadcasts(self) -> None:
        joined: dict[tuple[_Broadcast, ...], bytes] = {}
        for connection, broadcasts in self._broadcasts.items():
            if (key := tuple(broadcasts)) not in joined:
                joined[key] = self._join(broadcasts)
            self._messages.setdefault(connection, []).append(joined[key])
        self._broadcasts, self._open, self._encoded = {}, {}, []

    def _join(self, broadcasts: list[_Broadcast]) -> bytes:
        positions = sorted(chain.from_iterable(each.positions for each in broadcasts))
        self.charge(_MERGE_S * len(positions))
        return b"".join(map(self._encoded.__getitem__, positions))

    def tick(self) -> None:
        """Disconnects clients that have been above the soft limit for too long. Call about once per second."""
        for connection in list(self._above_since):
            self._enforce_limit(connection)

    def forget(self, connection: Connection) -> None:
        self._messages.pop(connection, None)
        self._broadcasts.pop(connection, None)
        self._above_since.pop(connection, None)

    def _enforce_limit(self, connection: Connection) -> None:
        limit, waiting = self.limit, connection.output_bytes
        if limit.hard_bytes and waiting > limit.hard_bytes:
            self._close(connection, "hard", waiting)
        elif limit.soft_bytes and waiting > limit.soft_bytes:
            since = self._above_since.setdefault(connection, self._now())
            if self._now() - since > limit.soft_s:
                self._close(connection, "soft", waiting)
        else:
            self._above_since.pop(connection, None)

    def _close(self, connection: Connection, which: str, waiting: int) -> None:
        session = connection.session
        log.warning("slow_subscriber", client=session.id, address=session.address, limit=which, waiting_bytes=waiting)
        self.closed += 1
        connection.abort()
