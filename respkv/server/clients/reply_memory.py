"""Limits the memory of the replies that a node holds for all of its clients together.

If a large reply does not fit, clients that have stopped reading are disconnected. If it still does not fit, it is
refused: the client gets an error instead. Some replies cannot be refused: small ones, and those of writes that were
already applied. If they take the total a quarter above the limit (the *hard limit*), the clients with the most
undelivered replies are disconnected.

Only clients with a large reply (over 64 KiB) or a full write buffer are tracked, so ordinary commands pay nothing.

A client is *stalled* if it has read nothing for `STALLED_POLLS` calls of `ReplyMemory.poll`. To *evict* a client is to
disconnect it.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from typing import Final, Protocol

import structlog

from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.replies.reply_limit import ALLOWANCE_BYTES
from respkv.server.session.session import Session

log = structlog.get_logger()

STALLED_POLLS: Final = 10
"""A client that has read nothing for this many polls (five seconds) may be disconnected to make room."""


class Client(Protocol):
    """The part of a connection that `ReplyMemory` uses."""

    session: Session

    @property
    def unsent_bytes(self) -> int: ...

    @property
    def undelivered_bytes(self) -> int: ...

    def abort(self) -> None: ...


@dataclass(slots=True)
class _Usage:
    """The accounting for one client: the sizes of its recent large replies, and whether it has stopped reading."""

    new_bytes: int = 0  # large replies of this loop iteration, which may not have reached a buffer yet
    largest_bytes: int = 0  # a reply stays in memory as a whole until its last byte is sent
    unsent_bytes: int = 0  # at the last poll
    idle_polls: int = 0  # consecutive polls at which the client had read nothing


class ReplyMemory:
    """Accounts for undelivered replies. `evicted` counts the clients that any limit on memory has closed."""

    def __init__(self) -> None:
        self.limit_bytes = DEFAULT_TUNABLES.reply_memory_bytes  # until `ClientLimits.configure` sets it
        self.evicted = 0
        self._usage: defaultdict[Client, _Usage] = defaultdict(_Usage)
        self._new: list[_Usage] = []
        self._total_bytes = 0  # the last measurement plus the large replies since then

    def make_room(self, client: Client, size: int, reserved_bytes: int = 0) -> bool:
        """Returns whether `client` may get a reply of `size` bytes, after evicting stalled clients if necessary.

        `reserved_bytes` is the size of other replies that are already in memory but not yet counted by `add`.
        """
        available_bytes = self.limit_bytes - reserved_bytes - size
        if self._total_bytes <= available_bytes:
            return True
        self._evict(available_bytes, spared=client, only_stalled=True)
        return self._total_bytes <= available_bytes

    def admit(self, client: Client, size: int) -> bool:
        """Counts a large reply of `size` bytes against the limit if it fits. Returns False if it must be refused."""
        is_admitted = self.make_room(client, size) or self._held_bytes(client) + size <= ALLOWANCE_BYTES
        if is_admitted:
            self.add(client, size)
        return is_admitted

    def add(self, client: Client, size: int) -> None:
        """Counts a large reply that cannot be refused, and disconnects other clients if it exceeds the hard limit."""
        if self._total_bytes + size > self._hard_limit_bytes:
            self._evict(self._hard_limit_bytes - size, spared=client)
        usage = self._usage[client]
        usage.new_bytes += size
        usage.largest_bytes = max(usage.largest_bytes, size)
        self._new.append(usage)
        self._total_bytes += size

    def track(self, client: Client) -> None:
        """Starts tracking a client whose write buffer is full, even if none of its replies is large."""
        self._usage.setdefault(client, _Usage())

    def end_iteration(self) -> None:
        """Ends an event loop iteration. Replies counted by `add` are then measured in their clients' buffers."""
        while self._new:
            self._new.pop().new_bytes = 0

    def poll(self) -> None:
        """Detects stalled clients and enforces the hard limit. Call it twice per second."""
        self.end_iteration()
        for client, usage in self._usage.items():
            unsent_bytes = client.unsent_bytes
            usage.idle_polls = usage.idle_polls + 1 if 0 < unsent_bytes == usage.unsent_bytes else 0
            usage.unsent_bytes = unsent_bytes
        self._evict(self._hard_limit_bytes)

    def evict(self, client: Client, held_bytes: int) -> None:
        """Disconnects a client for the `held_bytes` of memory that it uses."""
        log.warning("client_evicted", client=client.session.id, address=client.session.address, bytes=held_bytes)
        client.abort()
        self.evicted += 1

    @property
    def _hard_limit_bytes(self) -> int:
        return self.limit_bytes + self.limit_bytes // 4

    def _held_bytes(self, client: Client) -> int:
        usage = self._usage.get(client) or _Usage()
        return max(usage.new_bytes, client.undelivered_bytes, usage.largest_bytes if client.unsent_bytes else 0)

    def _evict(self, target_bytes: int, *, spared: Client | None = None, only_stalled: bool = False) -> None:
        """Disconnects the clients with the most undelivered bytes until the total is within `target_bytes`.

        It skips the client `spared`, clients with CLIENT NO-EVICT and, with `only_stalled`, those that are not stalled.
        """
        held = {client: self._held_bytes(client) for client in self._usage}
        self._total_bytes = sum(held.values())
        for client in sorted(held, key=held.__getitem__, reverse=True):
            if not held[client]:
                del self._usage[client]
            elif self._total_bytes > target_bytes and client is not spared and not client.session.no_evict:
                if only_stalled and self._usage[client].idle_polls < STALLED_POLLS:
                    continue
                self.evict(client, held[client])
                del self._usage[client]
                self._total_bytes -= held[client]
