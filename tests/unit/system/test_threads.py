"""Group commit in a thread and on the event loop: completion, coalescing, errors, and pacing of background work."""

from __future__ import annotations

import asyncio
import errno
import os
import threading
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace

import pytest

from respkv.fileio.disk import Disk
from respkv.system import threads
from respkv.system.threads import BACKOFF_FACTOR, FAST_SYNC_S, SAMPLES, STALL_S, Syncer, Worker

Outcomes = list[tuple[int, BaseException | None]]
Body = Callable[[Syncer], object]


class RecordingDisk(Disk):
    """Records the descriptors that are synced."""

    def __init__(self) -> None:
        self.synced: list[int] = []

    def sync(self, fd: int) -> None:
        self.synced.append(fd)


def with_syncer(body: Body, is_done: Callable[[Outcomes], bool], disk: Disk | None = None) -> Outcomes:
    """Runs `body(syncer)` on a loop until `is_done(outcomes)`."""

    async def run() -> Outcomes:
        outcomes: Outcomes = []
        sync = (disk or Disk()).sync
        syncer = Syncer(asyncio.get_running_loop(), lambda *outcome: outcomes.append(outcome), sync)
        body(syncer)
        async with asyncio.timeout(20):
            while not is_done(outcomes):  # noqa: ASYNC110 - there is no event to wait for
                await asyncio.sleep(0.001)
        syncer.stop()
        return outcomes

    return asyncio.run(run())


@pytest.fixture
def descriptor(tmp_path: Path) -> int:
    fd = os.open(tmp_path / "file", os.O_RDWR | os.O_CREAT)
    os.write(fd, b"bytes")
    return fd


def test_a_request_completes_once(descriptor: int) -> None:
    disk = RecordingDisk()
    assert with_syncer(lambda syncer: syncer.request((descriptor,), 7), bool, disk) == [(7, None)]
    assert disk.synced == [descriptor]


def test_queued_requests_are_coalesced_into_the_newest(descriptor: int) -> None:
    all_requested = threading.Event()

    class BlockedDisk(Disk):
        def sync(self, fd: int) -> None:
            assert all_requested.wait(60)

    def ask(syncer: Syncer) -> None:
        for sequence in range(1, 101):
            syncer.request((descriptor, descriptor), sequence)
        all_requested.set()

    outcomes = with_syncer(ask, lambda outcomes: bool(outcomes) and outcomes[-1][0] == 100, BlockedDisk())
    sequences = [sequence for sequence, _ in outcomes]
    assert sequences == sorted(set(sequences))
    assert len(sequences) <= 2
    assert all(error is None for _, error in outcomes)


def test_a_sync_error_is_delivered(descriptor: int) -> None:
    reader, writer = os.pipe()  # a pipe cannot be synced
    outcomes = with_syncer(lambda syncer: syncer.request((descriptor, writer), 3), bool)
    ((sequence, error),) = outcomes
    assert sequence == 3
    assert isinstance(error, OSError)
    assert error.errno == errno.EINVAL
    os.close(reader)
    os.close(writer)


def test_stop_completes_pending_requests(descriptor: int) -> None:
    disk = RecordingDisk()

    async def run() -> None:
        syncer = Syncer(asyncio.get_running_loop(), lambda *_: None, disk.sync)
        for sequence in range(20):
            syncer.request((descriptor,), sequence)
        syncer.stop()

    asyncio.run(run())
    assert disk.synced


class TimedDisk:
    """A disk with a fake clock, which each sync advances by `seconds`."""

    def __init__(self) -> None:
        self.seconds = FAST_SYNC_S / 2
        self.error: OSError | None = None
        self.threads: list[threading.Thread] = []
        self.unblocked = threading.Event()
        self.unblocked.set()
        self._now = 0.0

    def monotonic(self) -> float:
        return self._now

    def advance(self, seconds: float) -> None:
        self._now += seconds

    def sync(self, _descriptor: int) -> None:
        self.threads.append(threading.current_thread())
        assert self.unblocked.wait(20)
        self._now += self.seconds
        if self.error is not None:
            raise self.error


class SyncDriver:
    """Drives a syncer, ending a loop iteration after each request. It records outcomes and durations."""

    def __init__(self, disk: TimedDisk) -> None:
        self.outcomes: Outcomes = []
        self.durations_s: list[float] = []
        self.disk = disk
        self.loop = asyncio.new_event_loop()
        self.syncer = Syncer(
            self.loop, lambda *outcome: self.outcomes.append(outcome), disk.sync, self.durations_s.append
        )
        self._sequence = 0

    def sync(self) -> bool:
        """Requests one sync and waits for it. Returns whether it ran on the loop."""
        self._sequence += 1
        self.syncer.request_inline((7,), self._sequence)
        assert not self.outcomes or self.outcomes[-1][0] < self._sequence
        self.syncer.end_iteration()
        on_loop = bool(self.outcomes) and self.outcomes[-1][0] == self._sequence
        self.wait()
        assert (self.disk.threads[-1] is threading.current_thread()) is on_loop
        return on_loop

    def wait(self) -> None:
        """Waits until the newest request has completed."""
        for _ in range(2000):
            if self.outcomes and self.outcomes[-1][0] == self._sequence:
                return
            self.loop.run_until_complete(asyncio.sleep(0.005))
        raise AssertionError("no outcome")

    def warm_up(self) -> None:
        while not self.sync():
            assert len(self.durations_s) < 3 * SAMPLES


@pytest.fixture
def driver(monkeypatch: pytest.MonkeyPatch) -> Iterator[SyncDriver]:
    disk = TimedDisk()
    monkeypatch.setattr(threads, "time", SimpleNamespace(monotonic=disk.monotonic))
    driver = SyncDriver(disk)
    yield driver
    driver.syncer.stop()
    driver.loop.close()


def test_a_fast_disk_is_synced_on_the_loop_after_sampling(driver: SyncDriver) -> None:
    assert [driver.sync() for _ in range(SAMPLES + 3)] == [False] * SAMPLES + [True] * 3
    assert driver.outcomes == [(sequence, None) for sequence in range(1, SAMPLES + 4)]
    assert driver.durations_s == pytest.approx([FAST_SYNC_S / 2] * (SAMPLES + 3))


def test_the_first_quartile_decides_whether_a_disk_is_fast(driver: SyncDriver) -> None:
    fast, slow, quarter = FAST_SYNC_S / 2, FAST_SYNC_S * 2, SAMPLES // 4
    for fast_count, on_loop in (quarter, False), (quarter + 1, True), (quarter, False):
        for position in range(SAMPLES):
            driver.disk.seconds = fast if position < fast_count else slow
            driver.sync()
        assert driver.syncer._is_fast is on_loop


def test_a_stalled_sync_blocks_the_loop_only_once(driver: SyncDriver) -> None:
    driver.warm_up()
    driver.disk.seconds = STALL_S
    assert driver.sync()
    assert [driver.sync() for _ in range(3)] == [False] * 3
    driver.disk.seconds = FAST_SYNC_S / 2
    assert [driver.sync() for _ in range(SAMPLES + 1)] == [False] * SAMPLES + [True]


def test_a_long_stall_causes_a_long_backoff(driver: SyncDriver) -> None:
    driver.warm_up()
    driver.disk.seconds = STALL_S + 0.05
    assert driver.sync()
    driver.disk.seconds = FAST_SYNC_S / 2
    assert not any(driver.sync() for _ in range(2 * SAMPLES))
    driver.disk.advance(BACKOFF_FACTOR * 0.05)
    assert [driver.sync() for _ in range(SAMPLES + 1)] == [False] * SAMPLES + [True]


def test_a_sync_on_the_loop_never_overtakes_one_in_the_thread(driver: SyncDriver) -> None:
    driver.warm_up()
    driver.disk.unblocked.clear()
    driver._sequence += 1
    driver.syncer.request((7,), driver._sequence)
    driver._sequence += 1
    driver.syncer.request_inline((7,), driver._sequence)
    driver.syncer.end_iteration()
    driver.disk.unblocked.set()
    driver.wait()
    sequences = [sequence for sequence, _ in driver.outcomes]
    assert sequences == sorted(sequences)
    assert driver.disk.threads[-1] is not threading.current_thread()
    assert driver.sync()


def test_an_error_from_a_sync_on_the_loop_is_delivered(driver: SyncDriver) -> None:
    driver.warm_up()
    driver.disk.error = OSError(errno.EIO, "the disk is gone")
    assert driver.sync()
    assert driver.outcomes[-1] == (driver._sequence, driver.disk.error)


def test_concurrent_background_tasks_pause_between_any_two_slices(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    asleep, events, sleep = 0, [], asyncio.sleep

    async def slept(seconds: float) -> None:
        nonlocal asleep
        asleep += 1
        assert asleep == 1
        events.append("pause")
        await sleep(0)
        asleep -= 1

    async def background(worker: Worker, name: str) -> None:
        for _ in range(5):
            events.append(name)
            await worker.pause()

    async def run() -> None:
        worker = Worker(asyncio.get_running_loop(), "test")
        await asyncio.gather(*(background(worker, name) for name in "abc"))
        worker.stop()

    monkeypatch.setattr(asyncio, "sleep", slept)
    asyncio.run(run())
    assert sorted(events) == sorted([*"abc" * 5, *["pause"] * 15])
    settled = events[events.index("a", 1) :]  # each has had its first slice
    assert all("pause" in two for two in pairwise(settled)), events


def test_a_slow_job_delays_no_other_job() -> None:
    may_finish, finished = threading.Event(), threading.Event()

    def slow() -> None:
        if may_finish.wait(60):
            finished.set()

    async def run() -> None:
        worker = Worker(asyncio.get_running_loop(), "test")
        worker.submit_slow(slow, lambda _error: None)
        await worker.run(may_finish.set)
        worker.stop()

    asyncio.run(run())
    assert finished.is_set()


def test_a_slow_job_runs_even_if_no_thread_can_be_started(monkeypatch: pytest.MonkeyPatch) -> None:
    finished = threading.Event()

    def refuse(_thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    async def run() -> None:
        worker = Worker(asyncio.get_running_loop(), "test")
        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", refuse)
            worker.submit_slow(finished.set, lambda _error: None)
        worker.stop()

    asyncio.run(run())
    assert finished.is_set()


def test_stopping_ends_the_pauses_of_a_slow_job() -> None:
    async def run() -> None:
        worker = Worker(asyncio.get_running_loop(), "test")
        worker.submit_slow(lambda: worker.sleep(3600), lambda _error: None)
        worker.stop()

    asyncio.run(run())
