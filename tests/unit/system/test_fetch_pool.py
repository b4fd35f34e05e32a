"""The fetch threads, and the probe for cached data."""

import asyncio
import errno
import os
import struct
import threading
from unittest.mock import Mock

import pytest

from respkv.config import ConfigError
from respkv.storage.fetching import COLD_S, Fetcher
from respkv.system import fetch_pool, platform
from respkv.system.clock import SYSTEM_CLOCK, Clock
from respkv.system.fetch_pool import HUNG_AFTER_S, THREADS_MAX, FetchPool
from respkv.system.threads import start_thread
from tests.support.cluster import wait_until


def submit(pool, *steps):
    """Returns a future of whether the job has failed."""
    future = asyncio.get_running_loop().create_future()
    pool.submit((step() for step in steps), lambda has_failed, _has_read_disk: future.set_result(has_failed))
    return future


def test_jobs_run_in_parallel_on_a_limited_number_of_threads():
    barrier, threads = threading.Barrier(THREADS_MAX, timeout=30), set()

    async def run():
        pool = FetchPool(asyncio.get_running_loop(), SYSTEM_CLOCK)
        jobs = [submit(pool, barrier.wait, lambda: threads.add(threading.get_ident())) for _ in range(2 * THREADS_MAX)]
        assert not any(await asyncio.gather(*jobs))
        assert await submit(pool, Mock(side_effect=OSError))
        pool.stop()

    asyncio.run(run())
    assert len(threads) == THREADS_MAX


def test_a_long_step_is_a_hang_but_a_long_job_is_not():
    now, seen = [0.0], []

    async def run():
        pool = FetchPool(asyncio.get_running_loop(), Clock(lambda: now[0], lambda: 0.0))

        def take(share):
            now[0] += share * HUNG_AFTER_S
            seen.append(pool.is_hung)

        await submit(pool, lambda: take(0.9), lambda: take(0.9), lambda: take(1.1))
        assert (pool.is_hung, pool.hung_reads) == (False, 1)
        pool.stop()

    asyncio.run(run())
    assert seen == [False, False, True]


def test_jobs_run_on_the_loop_if_no_thread_can_be_started(monkeypatch):
    async def run():
        pool, step = FetchPool(asyncio.get_running_loop(), SYSTEM_CLOCK), Mock()
        future = submit(pool, step)
        assert not future.done()
        assert (await future, step.call_count, pool.blocking_reads) == (False, 1, 1)

    monkeypatch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError))
    asyncio.run(run())


class SteppedLoop:
    """An event loop whose timers run on request."""

    def __init__(self):
        loop = asyncio.get_running_loop()
        self.call_soon, self.call_soon_threadsafe = loop.call_soon, loop.call_soon_threadsafe
        self.timers = []

    def call_later(self, _delay_s, callback):
        self.timers.append(callback)
        return Mock()


async def run_together(pool, count):
    """Runs `count` jobs that are all submitted before any ends."""
    go = threading.Event()
    jobs = [submit(pool, go.wait) for _ in range(count)]
    go.set()
    await asyncio.gather(*jobs)


@pytest.fixture
def started(monkeypatch):
    """The threads of the pool, of which the process may have 8."""
    threads = []

    def start(run, name):
        if len(threads) == 8:
            raise ConfigError("ulimit -u", "")
        threads.append(start_thread(run, name))

    monkeypatch.setattr(fetch_pool, "start_thread", start)
    return threads


def wait_for_count(threads, count):
    wait_until(lambda: sum(each.is_alive() for each in threads) == count, "the other threads end")


def test_threads_end_when_they_are_no_longer_needed(started):
    async def run():
        pool = FetchPool(loop := SteppedLoop(), SYSTEM_CLOCK)
        for count in (8, 2, 0):
            await run_together(pool, count)
            loop.timers.pop()()
            wait_for_count(started, count)
        assert not loop.timers
        started.clear()
        assert (await submit(pool, int), pool.blocking_reads) == (False, 0)
        pool.stop()

    asyncio.run(run())


def test_a_pool_that_reaches_the_limit_of_the_process_gives_half_of_its_threads_back(started):
    async def run():
        pool = FetchPool(SteppedLoop(), SYSTEM_CLOCK)
        await run_together(pool, THREADS_MAX)
        await run_together(pool, THREADS_MAX)
        wait_for_count(started, 4)
        pool.stop()

    asyncio.run(run())


def test_probes_do_not_wait_for_threads_that_hang():
    async def run():
        pool, hang = FetchPool(asyncio.get_running_loop(), SYSTEM_CLOCK), threading.Event()
        jobs, probed = [submit(pool, hang.wait) for _ in range(THREADS_MAX)], asyncio.Event()
        pool.submit_probes(iter([None]), lambda *_: probed.set())
        await asyncio.wait_for(probed.wait(), 30)
        assert pool.is_congested
        hang.set()
        await asyncio.gather(*jobs)
        assert not pool.is_congested
        pool.stop()

    asyncio.run(run())


@pytest.mark.parametrize("is_on_fuse", [True, False])
def test_on_fuse_the_duration_of_a_read_keeps_an_engine_cold(is_on_fuse):
    now = [0.0]

    def read(seconds):
        now[0] += seconds

    async def run():
        pool = FetchPool(asyncio.get_running_loop(), Clock(lambda: now[0], lambda: 0.0), is_on_fuse=is_on_fuse)
        pool.blocks_read = int
        fetcher = Fetcher()
        fetcher.start(pool, lambda: None)
        fetcher.block(read, 0.0001)
        assert not fetcher.is_cold
        fetcher.block(read, 0.02)
        assert fetcher.is_cold == is_on_fuse
        for key in (b"a", b"b", b"c"):
            fetched = asyncio.Event()
            fetcher.begin(key, map(read, [COLD_S / 2])).then(fetched.set)
            await fetched.wait()
            fetcher.tick()
            assert fetcher.is_cold == is_on_fuse
        assert (pool.blocking_reads, pool.latency.count) == ((1, 4) if is_on_fuse else (0, 0))
        pool.stop()

    asyncio.run(run())


@pytest.mark.parametrize(("file_system", "is_on_fuse"), [(0x65735546, True), (0xEF53, False)], ids=["FUSE", "ext4"])
def test_fuse_is_detected_before_the_directory_exists(tmp_path, monkeypatch, file_system, is_on_fuse):
    def statfs(path, fields):
        fields.raw = struct.pack("L", file_system)
        return 0 if path == bytes(tmp_path) else -1

    monkeypatch.setattr(platform, "_libc", lambda: Mock(statfs=statfs))
    assert platform.is_on_fuse(tmp_path / "new/data") is is_on_fuse


@pytest.mark.parametrize("size", [0, 10, 600_000])
def test_a_probe_returns_cached_data(tmp_path, size):
    data = os.urandom(size + 5)
    (tmp_path / "file").write_bytes(data)
    with (tmp_path / "file").open("rb") as file:
        if not platform.can_read_cached(file.fileno()):
            pytest.skip("this file system has no RWF_NOWAIT")
        assert platform.read_cached(file.fileno(), size, 5) == data[5:]
        assert platform.read_cached(file.fileno(), size + 1, 5) is None


def mock_probes(monkeypatch, side_effect):
    monkeypatch.setattr(os, "RWF_NOWAIT", 8, raising=False)  # conda-forge builds Python without it
    monkeypatch.setattr(os, "preadv", Mock(side_effect=side_effect))


@pytest.mark.parametrize("result", [0, 9, BlockingIOError(), OSError(errno.EIO, "spurious")])
def test_a_short_or_failed_probe_is_a_miss(monkeypatch, result):
    mock_probes(monkeypatch, [result])
    assert platform.read_cached(0, 10, 0) is None


@pytest.mark.parametrize(
    ("code", "can_probe"), [(errno.EAGAIN, True), (errno.EOPNOTSUPP, False), (errno.EINVAL, False)]
)
def test_support_for_probes_is_detected(monkeypatch, code, can_probe):
    mock_probes(monkeypatch, OSError(code, ""))
    assert platform.can_read_cached(0) is can_probe
