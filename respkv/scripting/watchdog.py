"""Ends a process that hangs in a script.

Lua polls whether a script must end, but not while one of its C functions runs. Those that can run for long are wrapped
or replaced (`prelude.lua`, `patterns.lua`). The watchdog is the last resort for any that were overlooked.
"""

from __future__ import annotations

import os
import threading
import time
from typing import Final

import structlog

log = structlog.get_logger()

HANG_S: Final = 10.0
LOOK_EVERY_S: Final = 1.0
EXIT_STATUS: Final = 70


class Watchdog:
    """Whether a script is running, for a thread that looks now and then. It counts processor time: a process that is
    not run at all does not hang."""

    def __init__(self) -> None:
        self.turns = 0
        """Scripts that have begun or ended: odd while one is running."""
        threading.Thread(target=self._watch, daemon=True, name="watchdog").start()

    def _watch(self) -> None:
        seen, since = 0, time.process_time()
        while True:
            time.sleep(LOOK_EVERY_S)
            if self.turns != seen or not self.turns % 2:
                seen, since = self.turns, time.process_time()
            elif time.process_time() - since > HANG_S:
                log.error("script_hangs", seconds=HANG_S, consequence="this process ends")
                os._exit(EXIT_STATUS)
