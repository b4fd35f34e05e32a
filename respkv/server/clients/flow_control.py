"""Back-pressure for one connection: the reasons why it is paused, and the commands that wait meanwhile.

Every pause also sets the reason `BUSY`, which is cleared last, when reading resumes.
"""

from __future__ import annotations

import asyncio
from typing import Final

# The pause reasons, as bits. A paused connection does not read from its socket.
HELD: Final = 1 << 0
"""The next command must wait for a command in flight, for the end of CLIENT PAUSE, or for a slot handover."""
YIELDED: Final = 1 << 1
"""The client has used up its time slice on the event loop and continues in a later loop iteration."""
WRITE_BLOCKED: Final = 1 << 2
"""The transport's write buffer is above its high-water mark."""
BUSY: Final = 1 << 3
"""The client has commands waiting or too much in flight. Every pause sets this bit, and it is cleared last."""

READ_AHEAD_COMMANDS: Final = 512


class FlowControl:
    """Pauses and resumes reading from one client.

    Attributes:
        reasons: a bit mask of the pause reasons; 0 while the connection reads and executes normally.
        backlog: commands that were parsed but cannot be executed yet.
        read_ahead_bytes: the size of the input that has arrived after a blocking command that is still waiting.
    """

    __slots__ = ("_reads_ahead", "backlog", "read_ahead_bytes", "reasons", "transport")

    def __init__(self) -> None:
        self.reasons = 0
        self.backlog: list[list[bytes]] = []
        self.read_ahead_bytes = 0
        self.transport: asyncio.Transport | None = None
        self._reads_ahead = False

    def pause(self, reason: int) -> None:
        """Adds a pause reason and stops reading."""
        if not self.reasons and self.transport is not None:
            self.transport.pause_reading()
        self.reasons |= reason | BUSY

    def clear(self, reason: int) -> None:
        """Removes a pause reason without executing anything.

        `BUSY` stays set until the connection has executed the backlog and calls `resume_reading`, which it does when
        its commands in flight complete.
        """
        self.reasons &= ~reason
        if reason & HELD and self._reads_ahead:
            self._reads_ahead, self.read_ahead_bytes = False, 0
            if self.transport is not None:
                self.transport.pause_reading()

    def resume_reading(self) -> None:
        """Ends the pause if `BUSY` is its only remaining reason."""
        if self.reasons == BUSY and self.transport is not None:
            self.reasons = 0
            self.transport.resume_reading()

    def read_ahead(self) -> None:
        """Keeps reading during a blocking command, up to `READ_AHEAD_COMMANDS`, so that a disconnect is noticed."""
        self._reads_ahead = True
        if self.transport is not None:
            self.transport.resume_reading()

    def defer(self, commands: list[list[bytes]]) -> None:
        """Appends commands that arrived during a pause to the backlog."""
        self.backlog += commands
        if self._reads_ahead:
            self.read_ahead_bytes += sum(sum(map(len, args)) for args in commands)
            if len(self.backlog) > READ_AHEAD_COMMANDS and self.transport is not None:
                self.transport.pause_reading()
