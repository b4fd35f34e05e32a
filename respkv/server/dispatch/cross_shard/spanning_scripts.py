"""Predicts which scripts will use undeclared keys on other shards, from their earlier executions."""

from __future__ import annotations

from typing import Final

SCRIPTS_REMEMBERED: Final = 1000
LOCAL_EXECUTIONS_TO_FORGET: Final = 20


class SpanningScripts:
    """Remembers the scripts that have used undeclared keys on other shards.

    Each script is identified by the Python `hash()` of its text or SHA-1, and a function by that of its name.

    A script is normally tried on the shard of its declared keys. If it needs another shard, it is rolled back and sent
    to shard 0, which coordinates cross-shard transactions. Remembered scripts go to shard 0 directly, because the
    rollback makes the first shard execute all other commands of the same log entry again. A script is forgotten after
    `LOCAL_EXECUTIONS_TO_FORGET` consecutive executions that stayed on the shard of its declared keys.
    """

    def __init__(self) -> None:
        self._executions_left: dict[int, int] = {}  # oldest first
        self.local: set[int] = set()  # the scripts that have run, stayed on their shard, and are not remembered above

    def has_any(self, scripts: list[int]) -> bool:
        return not self._executions_left.keys().isdisjoint(scripts)

    def note_spanning(self, scripts: list[int]) -> None:
        self.local.difference_update(scripts)
        self._executions_left.update(dict.fromkeys(scripts, LOCAL_EXECUTIONS_TO_FORGET))
        while len(self._executions_left) > SCRIPTS_REMEMBERED:
            del self._executions_left[next(iter(self._executions_left))]

    def note_local(self, scripts: list[int]) -> None:
        for script in self._executions_left.keys() & scripts:
            self._executions_left[script] -= 1
            if not self._executions_left[script]:
                del self._executions_left[script]
        if len(self.local) >= SCRIPTS_REMEMBERED:
            self.local.clear()
        self.local.update(script for script in scripts if script not in self._executions_left)
