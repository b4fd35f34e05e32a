"""Keeps an engine's cold reads from blocking the event loop.

A fetch returns no data. It only fills the caches of the kernel and of RocksDB, and the read is then made again. So it
cannot be stale, and no harm is done if a merge or a snapshot closes its file meanwhile.

The caller decides what a cold read does, through `Fetcher.on_cold` (see `respkv.keyspace.prefetch`). By default it
blocks, as it does in any other thread.

Bitcask can usually *probe*: ask the kernel for data only if that is cached. RocksDB cannot, and some file systems do
not allow it. Such an engine reads directly until one read has gone to the disk, and then fetches while it is cold.

A probe that misses starts the disk read, and sleeps if the device's queue is full. While the disk is congested,
the event loop therefore *defers* its probes to a thread, except for data that a thread has just found or fetched.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Iterator
from functools import partial
from threading import get_ident
from typing import Any, Final, NamedTuple, Protocol, TypeVar

from respkv.reporting.histogram import Histogram

COLD_S: Final = 2.0
"""An engine stays cold for this long after a cold read."""
CACHED_S_MAX: Final = 0.00005  # a faster read has not waited for a disk
BLOCKED_PROBE_S: Final = 0.01
"""A probe that misses and takes this long has waited for the disk. Waiting for the GIL can take half as long."""
REPEATS_MAX: Final = 8
"""A read blocks after this many fetches in a row, if its data has left the cache each time before it was used."""
_REPEAT_GAP_S: Final = 0.1
_PROBES_PER_FETCH: Final = 16
_LOOKUPS_PER_FETCH: Final = 3
_UNSHARED_MAX: Final = 8
_TOKENS_MAX: Final = 1 << 15
_TOKEN_BYTES_MAX: Final = 4 << 20

T = TypeVar("T")


class Pool(Protocol):
    """The threads that run fetches; see `respkv.system.fetch_pool`."""

    now: Callable[[], float]
    call_soon: Callable[[Callable[[], None]], object]
    latency: Histogram
    disk_read_s: float
    is_congested: bool

    @property
    def is_hung(self) -> bool: ...

    def blocks_read(self) -> int: ...

    def tick(self) -> None: ...

    def add_requests(self, count: int) -> None: ...

    def note_congestion(self, until: float) -> None: ...

    def note_blocking_read(self, seconds: float) -> None: ...

    def submit(self, job: Iterator[object], done: Callable[[bool, bool], None]) -> None: ...

    def submit_probes(self, job: Iterator[object], done: Callable[[bool, bool], None]) -> None: ...


class NotCached(Exception):
    """Unwinds a cold read inside an engine, to a point at which it can wait."""


class Fetch:
    """Disk reads in progress. It is done when they have ended, whether or not they have succeeded."""

    __slots__ = ("_callbacks", "is_done")

    def __init__(self) -> None:
        self.is_done = False
        self._callbacks: list[Callable[[], object]] = []

    def then(self, callback: Callable[[], object]) -> None:
        """Calls `callback` when the fetch is done, which may be at once."""
        if self.is_done:
            callback()
        else:
            self._callbacks.append(callback)

    def finish(self) -> None:
        callbacks, self._callbacks, self.is_done = self._callbacks, [], True
        for callback in callbacks:
            callback()


class _DeferredProbe(NamedTuple):
    token: Hashable
    fetch: Fetch
    is_cached: Callable[[], bool]
    begin_fetch: Callable[[float], Fetch]
    began_at: float


def _probe_all(probes: list[_DeferredProbe], hits: set[Hashable]) -> Iterator[None]:
    for probe in probes:
        if probe.is_cached():
            hits.add(probe.token)
        yield


class Fetcher:
    """The fetches of one engine. It does nothing until `start`. A *token*, such as a key, names what a fetch reads.

    Attributes:
        on_cold: called with the fetch that a cold read needs. It raises, or returns when that fetch is done.
        is_cold: whether a fetch is in progress, or a read has gone to the disk within `COLD_S`.
        has_logged_bug: whether a prefetch has logged a bug, which happens once per engine.
    """

    _pool: Pool
    _read_cached: Callable[[int, int, int], bytes | None]

    def __init__(self) -> None:
        self.on_cold: Callable[[Fetch], None] | None = None
        self.is_started = self.is_cold = False
        self.can_probe = False
        self.has_logged_bug = False
        self._wake: Callable[[], None] = lambda: None
        self._thread: int | None = None
        self._running: dict[Hashable, Fetch] = {}
        self._repeats: dict[Hashable, tuple[int, float]] = {}  # how many fetches in a row, and the end of the last
        self._direct: set[Hashable] = set()  # these are read without another fetch
        self._shared: dict[Hashable, float] = {}  # the reads that share the next fetch, and when each began
        self._shared_fetch = Fetch()
        self._shared_job: Iterator[object] = iter(())
        self._probes: list[_DeferredProbe] = []  # the next job of the pool's probe thread
        self._cold_until = 0.0
        self._fresh_since = 0.0  # data that was fetched earlier may have been evicted
        self._blocks = self._deferred = self._token_bytes = 0

    def start(
        self, pool: Pool, wake: Callable[[], None], read_cached: Callable[[int, int, int], bytes | None] | None = None
    ) -> None:
        """An engine that can probe passes `Disk.read_cached`."""
        self._pool, self._wake, self.can_probe = pool, wake, read_cached is not None
        if read_cached is not None:
            self._read_cached = read_cached
        self._thread, self._blocks, self.is_started = get_ident(), pool.blocks_read(), True

    def stop(self) -> None:
        """Releases everyone who waits, in a later loop iteration, because the engine is being closed."""
        running, self._running = self._running, {}
        self.is_started, self.is_cold, self._thread = False, False, None
        for fetch in running.values():
            self.defer(fetch.finish)

    @property
    def is_hung(self) -> bool:
        """Whether the node's disk has stopped answering a read."""
        return self.is_started and self._pool.is_hung

    @property
    def is_cold_on_fuse(self) -> bool:
        """Whether the engine is cold, and on FUSE, whose reads `platform.blocks_read` does not count."""
        return self.is_cold and self._pool.disk_read_s < math.inf

    def tick(self) -> None:
        """Ends a cold period that is over. Call it a few times per second."""
        if self.can_probe:
            self._pool.tick()
            self._fresh_since = max(self._fresh_since, self._pool.now() - COLD_S)
        if self.is_cold and not (self._running or self._deferred) and self._pool.now() >= self._cold_until:
            self.is_cold = False
            self._forget_tokens()

    def _forget_tokens(self) -> None:
        self._repeats.clear()
        self._direct.clear()
        self._token_bytes = 0

    def defer(self, callback: Callable[[], None]) -> None:
        """Calls `callback` in the next loop iteration, as if a fetch had ended."""

        def run() -> None:
            self._deferred -= 1
            callback()
            self._wake()

        self._deferred += 1
        self._pool.call_soon(run)

    # --- for the engine

    def needs_fetch(self, token: Hashable) -> bool:
        """Whether data that is not known to be cached should be fetched before it is read."""
        return (self.can_probe or self.is_cold) and token not in self._direct and self._thread == get_ident()

    def may_wait(self, token: Hashable) -> bool:
        """Whether a read of data that is not known to be cached must `wait`, and not `block`."""
        return self.on_cold is not None and self.needs_fetch(token)

    def probe(self, token: Hashable, fd: int, size_bytes: int, offset: int) -> bytes | None:
        """Works like `Disk.read_cached`, but returns None at once if the caller can wait and must defer the probe."""
        pool = self._pool
        if pool.is_congested and self.on_cold is not None and self.must_defer_probe(token):
            return None
        began_at = pool.now()
        data = self._read_cached(fd, size_bytes, offset)
        if data is None and self._thread == get_ident():
            self._note_miss(token, began_at)
        return data

    def _note_miss(self, token: Hashable, began_at: float) -> None:
        pool = self._pool
        now = pool.now()
        if now - began_at >= BLOCKED_PROBE_S:
            pool.note_blocking_read(now - began_at)
            pool.note_congestion(now + COLD_S)
        if token in self._repeats and self._fresh_since <= self._repeats[token][1] < now - _REPEAT_GAP_S:
            self._fresh_since = now - _REPEAT_GAP_S  # other data of that age may have been evicted too

    def must_defer_probe(self, token: Hashable) -> bool:
        """Whether a probe on the event loop could sleep, so that `begin_with_probe` must make it."""
        if not (self.can_probe and self._pool.is_congested and self.needs_fetch(token)):
            return False
        return token not in self._repeats or self._repeats[token][1] < self._fresh_since

    def wait(self, token: Hashable, job: Iterator[object], *, is_trusted: bool = False) -> None:
        """Passes the fetch of `begin` to `on_cold`. Repeat the read afterwards."""
        assert self.on_cold is not None
        self.on_cold(self.begin(token, job, is_trusted=is_trusted))

    def begin(
        self, token: Hashable, job: Iterator[object], began_at: float | None = None, *, is_trusted: bool = False
    ) -> Fetch:
        """Starts `job`, unless `token` is being fetched.

        With `is_trusted`, the engine cannot tell whether the data is cached, and assumes so after the fetch.
        """
        fetch = self._running.get(token)
        if fetch is None:
            fetch = self._running[token] = Fetch()
            self.is_cold = True
            tokens = {token: self._pool.now() if began_at is None else began_at}
            self._pool.submit(job, partial(self._on_fetched, fetch, tokens, is_trusted))
        return fetch

    def begin_after_probe(self, token: Hashable, job: Iterator[object], began_at: float | None = None) -> Fetch:
        """Works like `begin` if a probe has asked for all of the data, which makes the kernel start to read it.

        A round trip to a thread costs more than a GET. Consecutive calls therefore share one fetch, which runs only the
        last job. Data that is still missing then gets a fetch of its own.
        """
        return self._share(token, job, _PROBES_PER_FETCH, began_at)

    def begin_with_probe(
        self, token: Hashable, is_cached: Callable[[], bool], begin_fetch: Callable[[float], Fetch]
    ) -> Fetch:
        """Calls `is_cached` in the probe thread, and after a miss `begin_fetch`, with the time at which this began."""
        fetch = self._running.get(token)
        if fetch is None:
            fetch = self._running[token] = Fetch()
            if not self._probes:
                self.is_cold = True
                self._pool.call_soon(self._submit_probes)
            self._probes.append(_DeferredProbe(token, fetch, is_cached, begin_fetch, self._pool.now()))
            if len(self._probes) >= _PROBES_PER_FETCH:
                self._submit_probes()
        return fetch

    def _submit_probes(self) -> None:
        probes, self._probes = self._probes, []
        if probes and self.is_started:
            hits: set[Hashable] = set()
            self._pool.submit_probes(_probe_all(probes, hits), partial(self._on_probed, probes, hits))

    def _on_probed(self, probes: list[_DeferredProbe], hits: set[Hashable], _failed: bool, _read_disk: bool) -> None:
        now = self._pool.now()
        for token, fetch, _, begin_fetch, began_at in probes:
            if not self.is_started:
                return
            del self._running[token]
            if token in hits:
                self._remember(token, 0, now)
                fetch.finish()
            else:
                begin_fetch(began_at).then(fetch.finish)
        self._wake()

    def begin_lookup(self, token: Hashable, job_of: Callable[[list[Any]], Iterator[object]]) -> Fetch:
        """Works like `begin`. Under load, a few tokens share one fetch, which reads them in turn to save CPU time."""
        if len(self._running) < _UNSHARED_MAX or token in self._repeats:
            return self.begin(token, job_of([token]))
        return self._share(token, job_of([*self._shared, token]), _LOOKUPS_PER_FETCH)

    def _share(self, token: Hashable, job: Iterator[object], tokens_max: int, began_at: float | None = None) -> Fetch:
        """Adds `token` to the next shared fetch, whose job becomes `job`."""
        now, shared = self._pool.now() if began_at is None else began_at, self._shared
        if token in self._running or (token in self._repeats and self._fetches_in_a_row(token, now)):
            return self.begin(token, job, now)
        if not shared:
            self._shared_fetch, self.is_cold = Fetch(), True
            self._pool.call_soon(self._submit_shared)
            if self.can_probe:  # the reads that the probes have started end with the fetch, even after `stop`
                self._shared_fetch.then(lambda: self._pool.add_requests(-len(shared)))
        if self.can_probe:
            self._pool.add_requests(1)
        self._running[token], shared[token], self._shared_job = self._shared_fetch, now, job
        if len(shared) >= tokens_max:
            self._submit_shared()
        return self._shared_fetch

    def _submit_shared(self) -> None:
        tokens, self._shared = self._shared, {}
        if tokens and self.is_started:
            self._pool.submit(self._shared_job, partial(self._on_fetched, self._shared_fetch, tokens, False))

    def block(self, read: Callable[..., T], *args: Any) -> T:
        """Returns `read(*args)`, and notes whether that has made the event loop wait for the disk."""
        if self._thread != get_ident():
            return read(*args)
        pool = self._pool
        began_at = pool.now()
        found = read(*args)
        seconds = pool.now() - began_at
        if self.can_probe or (seconds > CACHED_S_MAX and self._has_read_disk(seconds)):
            pool.note_blocking_read(seconds)
            self._note_cold_read(began_at, began_at + seconds)
        return found

    def _has_read_disk(self, seconds: float) -> bool:
        before, self._blocks = self._blocks, self._pool.blocks_read()
        if self._blocks == before and seconds < self._pool.disk_read_s:
            return False
        self._direct.clear()  # what was trusted may have left the cache too
        return True

    def _note_cold_read(self, began_at: float, now: float) -> None:
        self.is_cold, self._cold_until = True, now + COLD_S
        self._pool.latency.observe(now - began_at)

    def _fetches_in_a_row(self, token: Hashable, now: float) -> int:
        count, ended_at = self._repeats[token]
        return count if now - ended_at < _REPEAT_GAP_S else 0

    def _remember(self, token: Hashable, count: int, now: float) -> None:
        if token not in self._repeats:
            if len(self._repeats) >= _TOKENS_MAX or self._token_bytes >= _TOKEN_BYTES_MAX:
                self._forget_tokens()
            if type(name := token[0] if type(token) is tuple else token) is bytes:
                self._token_bytes += len(name)
        self._repeats[token] = count, now

    def _on_fetched(
        self, fetch: Fetch, tokens: dict[Hashable, float], is_trusted: bool, has_failed: bool, has_read_disk: bool
    ) -> None:
        """Ends `fetch`. `tokens` has the time at which each of its reads began."""
        if not self.is_started:
            return
        now = self._pool.now()
        for token, began_at in tokens.items():
            del self._running[token]
            count = 1 + self._fetches_in_a_row(token, began_at) if token in self._repeats else 1
            self._remember(token, count, now)
            if count == 1 and (self.can_probe or has_read_disk):  # after a probe, the thread only waits
                self._note_cold_read(began_at, now)
            if is_trusted or (has_failed and len(tokens) == 1) or count >= REPEATS_MAX:
                self._direct.add(token)
        fetch.finish()
        self._wake()
