"""The engine of a replica whose data directory cannot be opened, because opening it needs disk space."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from respkv.storage.bitcask.bitcask import Bitcask
from respkv.storage.fetching import Pool


class Placeholder(Bitcask):
    """An empty engine that has failed. It neither reads nor locks its directory, which may belong to any engine."""

    def _open(self, pause: Callable[[], None], required_index: int) -> None:
        self.files, self.numbered, self.failed = [], [], True
        self.applied = self.applied_term = self.clock_ms = self.synced = 0
        self._track_expiries()

    def start_fetching(self, pool: Pool, wake: Callable[[], None]) -> None:
        pass

    def mark_time(self) -> None:
        pass

    def maintain(self) -> Iterator[Callable[[], None] | None]:
        return iter(())

    def verify(self) -> Iterator[Callable[[], None] | None]:
        return iter(())

    def close(self) -> None:
        self.closed = True
