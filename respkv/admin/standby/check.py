"""Decides when the standby is checked against the mirror, and how much of it."""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final

from respkv.admin.standby.connection import StandbyConnection
from respkv.admin.standby.definitions import check_definitions
from respkv.admin.standby.keys import Batches, StandbyKeys
from respkv.admin.standby.mirror import Mirror
from respkv.admin.standby.nodes import StandbyNodes
from respkv.admin.standby.writes import Write, describe_key
from respkv.system.clock import Clock

_EVERY_S: Final = 10.0
_EXTENDED_EVERY_S: Final = 60.0  # for the steps that connect to other nodes, or that write
_PERIODIC_SEARCH_S: Final = 0.1
_FORCED_SEARCH_S: Final = 2.0


class StandbyCheck:
    """Checks a standby that has the mirror's point. `run` may raise `StandbyError`, StorageError and OSError.

    `beat` is called between round trips, and `commit` sends writes without changing the point.
    """

    def __init__(
        self,
        standby: StandbyConnection,
        nodes: StandbyNodes,
        mirror: Mirror,
        clock: Clock,
        *,
        on_difference: Callable[[str], None],
        beat: Callable[[], None],
        commit: Callable[[list[Write]], object],
        is_stopping: Callable[[], bool],
    ) -> None:
        self._standby = standby
        self._nodes = nodes
        self._mirror = mirror
        self._keys = StandbyKeys(standby, nodes, mirror)
        self._now = clock.now
        self._on_difference = on_difference
        self._beat = beat
        self._commit = commit
        self._is_stopping = is_stopping
        self._searches: dict[str, Batches] = {}  # the unfinished ones, which the next check continues
        self._due_at = self._extended_at = -inf
        self._is_first = True

    @property
    def is_due(self) -> bool:
        return not self._standby.is_checked or self._now() >= self._due_at

    def run(self, *, has_difference: bool, is_final: bool = False) -> None:
        """Sets `StandbyConnection.is_checked`, unless the connection fails meanwhile.

        No later check continues the search of the final one, so that needs equal key counts or a complete search.
        """
        standby = self._standby
        failure_count, is_forced = standby.failure_count, not standby.is_checked
        if is_extended := is_forced or self._now() >= self._extended_at:
            self._extended_at = self._now() + _EXTENDED_EVERY_S
        self._nodes.check(self._on_difference, with_peers=is_extended)
        if not has_difference:
            difference, unlisted = check_definitions(standby, self._mirror)
            if difference := self._check_keys(is_forced=is_forced, is_final=is_final) or difference:
                self._on_difference(difference)
            elif unlisted and is_extended:
                self._commit(unlisted)
        standby.is_checked = standby.failure_count == failure_count
        self._due_at, self._is_first = self._now() + _EVERY_S, False

    def _check_keys(self, *, is_forced: bool, is_final: bool) -> str:
        limit_s = _FORCED_SEARCH_S if is_forced else _PERIODIC_SEARCH_S
        counts = self._keys.compare_counts()
        if counts == "different" or (is_final and counts == "inconclusive"):
            self._standby.is_checked, limit_s = False, inf
        if not self._standby.is_checked:
            self._searches.clear()  # what they have covered may have changed
        missing, surplus = self._keys.missing(), self._keys.surplus(self._mirror.databases)
        return self._search("it lacks", missing, limit_s) or self._search("only the standby has", surplus, limit_s)

    def _search(self, finding: str, new: Batches, limit_s: float) -> str:
        """Continues the search for a `finding`, or begins the `new` one. The first check has no time limit."""
        deadline = self._now() + limit_s
        for database, names in self._searches.setdefault(finding, new):
            if names:
                others = f" and at least {len(names) - 1} more" if names[1:] else ""
                return f"{finding} {describe_key(database, names[0])}{others}"
            self._beat()
            if self._now() >= deadline and (not self._is_first or self._is_stopping()):
                return ""
        del self._searches[finding]
        return ""
