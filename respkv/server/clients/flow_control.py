"""Back-pressure for one connection: the reasons why it is paused, and the input that waits meanwhile.

A pause stops parsing, but not reading: the node must notice a client that gives up, and a synchronous client reads no
reply until it has sent its whole pipeline. The input is kept as it arrived, and is parsed a piece at a time when it is
about to run. Reading stops once the unparsed input reaches the connection's *allowance*, which
`respkv.server.limits.read_ahead` raises while the connection makes no progress.

Any pause but `HELD` also sets the reason `BUSY`, which is cleared last, when no input is left.
"""

from __future__ import annotations

import asyncio
from collections import deque
from itertools import chain
from math import inf
from typing import Final

# The pause reasons, as bits.
HELD: Final = 1 << 0
"""The next command must wait for a command in flight, for the end of CLIENT PAUSE, or for a slot handover."""
YIELDED: Final = 1 << 1
"""The client waits in a line, for a time slice or for room in a window (`respkv.server.dispatch.windows`)."""
WRITE_BLOCKED: Final = 1 << 2
"""The transport's write buffer is above its high-water mark."""
BUSY: Final = 1 << 3
"""The client has input waiting or too much in flight."""
SUSPECTED: Final = 1 << 4
"""The client is suspected of having left unnoticed, so a reply must reach it before its pipeline continues."""

BURST_COMMANDS: Final = 512
BURSTS_IN_FLIGHT_MAX: Final = 2  # per client
READ_AHEAD_BYTES: Final = 256 << 10
"""The usual allowance. It is also the most input that is parsed at once, for the fence of a client that has left."""
PIECE_BYTES: Final = 128 << 10  # a piece ends with the socket read that reaches this size
_JOINED_BYTES: Final = 4 << 10  # smaller reads are joined, or their objects could be larger than their bytes


class FlowControl:
    """The pauses and the waiting input of one client.

    Attributes:
        reasons: a bit mask of the pause reasons; 0 while the connection executes its input as it arrives.
        backlog: commands that were parsed but cannot be executed yet.
        unparsed_bytes: the size of the input that follows the backlog.
        received_at: when the last input arrived that had to wait.
        follows_blocking: the unparsed input has waited behind a blocking command, so its wait is no latency.
        acknowledged_bytes: how much output the client had received when it was last found `SUSPECTED`.
        transport: the one to read from, or None once the input has ended.
    """

    __slots__ = (
        "_unparsed", "acknowledged_bytes", "allowance_bytes", "backlog", "follows_blocking", "is_reading", "reasons",
        "received_at", "transport", "unparsed_bytes",
    )  # fmt: skip

    def __init__(self) -> None:
        self.reasons = self.unparsed_bytes = self.acknowledged_bytes = 0
        self.backlog: list[list[bytes]] = []
        self.allowance_bytes = READ_AHEAD_BYTES
        self.received_at = -inf
        self.transport: asyncio.Transport | None = None
        self.is_reading = True
        self.follows_blocking = False
        self._unparsed: deque[bytes] | None = None  # an empty deque has 600 bytes, and most clients never need one

    @property
    def has_input(self) -> bool:
        return bool(self.backlog or self.unparsed_bytes)

    @property
    def has_burst(self) -> bool:
        """Whether the backlog has enough for the next burst, so that no more needs to be parsed."""
        return len(self.backlog) >= BURST_COMMANDS or sum(map(len, chain.from_iterable(self.backlog))) >= PIECE_BYTES

    @property
    def is_unfenced(self) -> bool:
        """Whether some input would run without a fence if the client had left.

        Before the input ends, that is so if reading may have stopped. Afterwards, it is whatever was too much to parse.
        """
        return self.unparsed_bytes >= (READ_AHEAD_BYTES if self.transport is not None else 1)

    def estimate_commands(self) -> int:
        """Returns about how many commands wait, without parsing any."""
        if not self._unparsed:
            return len(self.backlog)
        first = self._unparsed[0]
        return len(self.backlog) + first.count(b"\n*") * self.unparsed_bytes // len(first)

    def pause(self, reason: int) -> None:
        """Adds a pause reason."""
        self.reasons |= HELD if reason == HELD else reason | BUSY

    def clear(self, reason: int) -> None:
        """Removes a pause reason without executing anything.

        `BUSY` stays set until the connection has executed its input, which it does when its commands in flight
        complete.
        """
        self.reasons &= ~reason

    def keep(self, data: bytes, now: float) -> None:
        """Appends input that has arrived during a pause."""
        self.reasons |= BUSY
        self.received_at = now
        self.unparsed_bytes += len(data)
        if not self._unparsed:
            self._unparsed = deque()
        elif len(self._unparsed[-1]) + len(data) <= _JOINED_BYTES:
            data = self._unparsed.pop() + data
        self._unparsed.append(data)
        self._update_reading()

    def take_piece(self) -> bytes:
        """Removes and returns the next piece of the unparsed input."""
        reads, size = [], 0
        while self._unparsed and size < PIECE_BYTES:
            reads.append(self._unparsed.popleft())
            size += len(reads[-1])
        self.unparsed_bytes -= size
        self._update_reading()
        return b"".join(reads)

    def drop_unparsed(self) -> None:
        self._unparsed, self.unparsed_bytes = None, 0
        self._update_reading()

    def drop_input(self) -> None:
        self.backlog.clear()
        self.drop_unparsed()

    def allow(self, allowance_bytes: int) -> None:
        self.allowance_bytes = allowance_bytes
        self._update_reading()

    def _update_reading(self) -> None:
        has_room = self.unparsed_bytes < self.allowance_bytes
        if has_room != self.is_reading and self.transport is not None and not self.transport.is_closing():
            self.is_reading = has_room
            (self.transport.resume_reading if has_room else self.transport.pause_reading)()
