"""Back-pressure for one connection: the reasons why it is paused, and the commands that wait meanwhile.

Any pause but `HELD` also sets the reason `BUSY`, which is cleared last, when reading resumes. A paused client usually
waits for its replies, and the node must notice if it gives up. Reading therefore stops only once it has sent more, or
after `collect` a whole burst, or if it does not consume its replies.
"""

from __future__ import annotations

import asyncio
from typing import Final

# The pause reasons, as bits.
HELD: Final = 1 << 0
"""The next command must wait for a command in flight, for the end of CLIENT PAUSE, or for a slot handover."""
YIELDED: Final = 1 << 1
"""The client has used up its time slice on the event loop and continues in a later loop iteration."""
WRITE_BLOCKED: Final = 1 << 2
"""The transport's write buffer is above its high-water mark."""
BUSY: Final = 1 << 3
"""The client has commands waiting or too much in flight."""

READ_AHEAD_COMMANDS: Final = 512
COLLECTED_BYTES_MAX: Final = 256 << 10


class FlowControl:
    """Pauses and resumes reading from one client.

    Attributes:
        reasons: a bit mask of the pause reasons; 0 while the connection reads and executes normally.
        backlog: commands that were parsed but cannot be executed yet.
        read_ahead_bytes: the size of the input that has arrived after a blocking command that is still waiting.
    """

    __slots__ = (
        "_collects_bytes",
        "_is_reading",
        "_reads_ahead",
        "backlog",
        "read_ahead_bytes",
        "reasons",
        "transport",
    )

    def __init__(self) -> None:
        self.reasons = 0
        self.backlog: list[list[bytes]] = []
        self.read_ahead_bytes = 0
        self.transport: asyncio.Transport | None = None
        self._is_reading = True
        self._reads_ahead = False
        self._collects_bytes = 0

    def pause(self, reason: int) -> None:
        """Adds a pause reason."""
        if reason == HELD:
            self.reasons |= HELD
            return
        self.reasons |= reason | BUSY
        if reason == WRITE_BLOCKED and not self._reads_ahead:
            self._set_reading(False)

    def clear(self, reason: int) -> None:
        """Removes a pause reason without executing anything.

        `BUSY` stays set until the connection has executed the backlog and calls `resume_reading`, which it does when
        its commands in flight complete.
        """
        self.reasons &= ~reason
        if reason & HELD:
            self._collects_bytes = 0
        if reason & HELD and self._reads_ahead:
            self._reads_ahead, self.read_ahead_bytes = False, 0
            if self.reasons:
                self._set_reading(False)

    def resume_reading(self) -> None:
        """Ends the pause if `BUSY` is its only remaining reason."""
        if self.reasons == BUSY and self.transport is not None:
            self.reasons = 0
            self._set_reading(True)

    def read_ahead(self) -> None:
        """Keeps reading during a blocking command, up to `READ_AHEAD_COMMANDS`, so that a disconnect is noticed."""
        self._reads_ahead = True
        if not self._is_reading:
            self._set_reading(True)

    def collect(self) -> None:
        """Keeps reading while the client is `HELD`, so that a burst of its next commands can share a commit."""
        if not (self._reads_ahead or self.reasons & ~(HELD | BUSY)):
            self._collects_bytes = COLLECTED_BYTES_MAX
            self._set_reading(True)

    def defer(self, commands: list[list[bytes]]) -> None:
        """Appends commands that arrived during a pause to the backlog."""
        self.backlog += commands
        if self._collects_bytes > 0 and commands and len(self.backlog) < READ_AHEAD_COMMANDS:
            self._collects_bytes -= sum(sum(map(len, args)) for args in commands)
            if self._collects_bytes > 0:
                self.reasons |= BUSY
                return
        self.reasons |= BUSY
        if self._reads_ahead:
            self.read_ahead_bytes += sum(sum(map(len, args)) for args in commands)
        if not self._reads_ahead or len(self.backlog) > READ_AHEAD_COMMANDS:
            self._set_reading(False)

    def _set_reading(self, is_reading: bool) -> None:
        if is_reading != self._is_reading and self.transport is not None:
            self._is_reading = is_reading
            (self.transport.resume_reading if is_reading else self.transport.pause_reading)()
