"""Terminates the process if a Lua script hangs.

A debug hook periodically checks whether a running script must be aborted, but it cannot fire inside Lua's built-in C
functions. The slow ones are therefore wrapped or replaced with interruptible versions (in `prelude.lua` and
`patterns.lua`). The watchdog is the last resort for any that were overlooked.
"""

from __future__ import annotations

import os
import threading
import time
from typing import Final

import structlog

log = structlog.get_logger()

HANG_S: Final = 10.0
POLL_INTERVAL_S: Final = 1.0
EXIT_STATUS: Final = 70


class Watchdog:
    """A thread that exits the process when Lua runs for `hang_s` without returning to Python.

    It measures CPU time, so a process that is merely not scheduled does not count as hanging.
    """

    def __init__(self, hang_s: float = HANG_S) -> None:
        self._hang_s = hang_s
        self.transitions = 0
        """Incremented whenever control enters or leaves Lua, so it is odd while Lua is running."""
        threading.Thread(target=self._watch, daemon=True, name="watchdog").start()

    def _watch(self) -> None:
        seen, since = 0, time.process_time()
        while True:
            time.sleep(POLL_INTERVAL_S)
            if self.transitions != seen or not self.transitions % 2:
                seen, since = self.transitions, time.process_time()
            elif time.process_time() - since > self._hang_s:
                log.error("script_hangs", seconds=self._hang_s, consequence="the process exits")
                os._exit(EXIT_STATUS)
