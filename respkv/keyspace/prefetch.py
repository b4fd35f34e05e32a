"""Overlaps the cold reads of many keys or pages, ahead of the code that needs them.

A *lookup* is a function that reads from an engine and changes nothing but caches. It is aborted at a cold read, and
called again when that fetch is done. Entries may be applied in between. It may return further lookups, or a fetch
after which to call it again.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final, TypeVar

from respkv.keyspace.suspension import SLICE_S
from respkv.keyspace.values import ColdRead, ReadNeedsLog, UnknownType, raise_cold_read
from respkv.replies.reply import RespError
from respkv.storage.engine import Reader
from respkv.storage.errors import Damaged, StorageError
from respkv.storage.fetching import Fetch, Fetcher

WINDOW: Final = 64
"""The number of fetches that one prefetch has in progress. It bounds the wait of those that start later."""
SLICE_LOOKUPS: Final = 256
FETCHES_MAX: Final = 16  # per lookup
_EXPECTED_ERRORS: Final = (ReadNeedsLog, RespError, StorageError, UnknownType, OSError)

Lookup = Callable[[], "Iterable[Lookup] | Fetch | None"]
T = TypeVar("T")


def without_waiting(fetcher: Fetcher, read: Callable[..., T], *args: object) -> T:
    """Returns `read(*args)`. Raises `ColdRead` if that would have to wait for the disk."""
    outer, fetcher.on_cold = fetcher.on_cold, raise_cold_read
    try:
        return read(*args)
    finally:
        fetcher.on_cold = outer


class Prefetch(Fetch):
    """Calls `lookups`, in time slices. It is done at once if there are few and none is cold.

    A slice has `SLICE_LOOKUPS`, and ends after `SLICE_S` by the clock `now`. Pass a clock if the lookups decode pages,
    which takes far longer.

    A lookup that fails is skipped. `_EXPECTED_ERRORS` are ignored, because the code that needs the data meets them
    again. Any other error is a bug, and is logged as `prefetch_failed`.
    """

    __slots__ = ("_fetched", "_fetcher", "_is_deferred", "_now", "_sources", "_waiting")

    def __init__(self, fetcher: Fetcher, lookups: Iterable[Lookup], now: Callable[[], float] = lambda: 0.0) -> None:
        super().__init__()
        self._fetcher = fetcher
        self._now = now
        self._sources = deque([iter(lookups)])
        self._fetched: list[tuple[Lookup, int]] = []  # to be called again, each with the fetches that it has left
        self._waiting = 0
        self._is_deferred = False
        self._advance()

    def _advance(self) -> None:
        sources, fetched, self._is_deferred = self._sources, self._fetched, False
        budget, until = SLICE_LOOKUPS, self._now() + SLICE_S
        if not self._fetcher.is_started:
            sources.clear()
            fetched.clear()
        while fetched or (sources and self._waiting < WINDOW):
            if not budget or (budget < SLICE_LOOKUPS and self._now() > until):
                self._defer()
                return
            budget -= 1
            if fetched:
                self._call(*fetched.pop(0))
                continue
            try:
                lookup = next(sources[0], None)
            except Exception as error:  # noqa: BLE001 - see the class
                self._on_error(error)
                lookup = None
            if lookup is None:
                sources.popleft()
            else:
                self._call(lookup, FETCHES_MAX)
        if not (sources or self._waiting):
            self.finish()

    def _defer(self) -> None:
        if not self._is_deferred:
            self._is_deferred = True
            self._fetcher.defer(self._advance)

    def _call(self, lookup: Lookup, fetches_left: int) -> None:
        try:
            further = without_waiting(self._fetcher, lookup)
            if not isinstance(further, Fetch):
                if further:
                    self._sources.appendleft(iter(further))
                return
        except ColdRead as cold:
            further = cold.fetch
        except Exception as error:  # noqa: BLE001 - see the class
            self._on_error(error)
            return
        if not further.is_done:
            self._waiting += 1
            further.then(partial(self._repeat, lookup, fetches_left - 1))
        elif fetches_left > 1:
            self._fetched.append((lookup, fetches_left - 1))

    def _on_error(self, error: Exception) -> None:
        if not (isinstance(error, _EXPECTED_ERRORS) or self._fetcher.has_logged_bug):
            import structlog  # slow to import, and most tools have no log

            self._fetcher.has_logged_bug = True  # a traceback for each command would overload the node
            structlog.get_logger(__name__).error("prefetch_failed", exc_info=error)

    def _repeat(self, lookup: Lookup, fetches_left: int) -> None:
        self._waiting -= 1
        if fetches_left:
            self._fetched.append((lookup, fetches_left))
        if self._waiting or self._is_deferred:  # many fetches may end in one loop iteration
            self._defer()
        else:
            self._advance()


def all_of(fetcher: Fetcher, fetches: Iterable[Fetch]) -> Fetch:
    """Returns a fetch that is done when all of `fetches` are."""
    return Prefetch(fetcher, (partial(_unless_done, fetch) for fetch in fetches))


def _unless_done(fetch: Fetch) -> Fetch | None:
    return None if fetch.is_done else fetch


def prefetch_keys(engine: Reader, keys: Iterable[bytes]) -> Prefetch:
    """Prefetches the records of `keys`, without decoding them or adding them to a cache of this process."""
    return Prefetch(engine.fetcher, (partial(engine.fetch, key) for key in keys))


def read_together(engine: Reader, keys: Iterable[bytes]) -> None:
    """In a command that is about to read `keys`, makes their cold reads as one: it raises `ColdRead` or suspends."""
    fetcher, rest = engine.fetcher, iter(keys)
    if not fetcher.is_cold or (on_cold := fetcher.on_cold) is None:
        return
    for key in rest:
        try:
            without_waiting(fetcher, engine.fetch, key)
        except ColdRead:
            on_cold(prefetch_keys(engine, [key, *rest]))
        except Damaged:  # the command decides what that means
            continue
