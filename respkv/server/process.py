"""Information about the node's process, and the actions that commands such as SHUTDOWN can request from it."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass

from respkv.net.validity import Validity
from respkv.system.clock import Clock
from respkv.system.memory import process_memory


class ProcessInfo:
    """The run ID, start time, initial memory usage and TLS certificates of this process, for INFO and MEMORY STATS."""

    def __init__(self, clock: Clock, has_tls_reload_failed: Callable[[], bool]) -> None:
        self.run_id = os.urandom(20).hex()
        self.started_at = clock.unix_s()
        self.startup_bytes = process_memory().used
        self.certificates: dict[str, Validity] = {}  # by role
        self.directory_warnings: list[str] = []  # those that the start has logged as `unsafe_configuration`
        self.has_tls_reload_failed = has_tls_reload_failed


@dataclass(frozen=True, slots=True)
class NodeControl:
    """The actions that SHUTDOWN and SAVE request from the node.

    Attributes:
        stop: shuts the node down.
        sync_journal: starts an fdatasync of the journal, whatever `appendfsync` is.
    """

    stop: Callable[[], None]
    sync_journal: Callable[[], None]
