"""Group commit in a thread and on the event loop: completion, coalescing, errors, and pacing of background work."""

from __future__ import annotations

import asyncio
import errno
import os
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from respkv.fileio.disk import Disk
from respkv.system.threads import BACKOFF_FACTOR, FAST_SYNC_S, SAMPLES, SLICE_PAUSE_S, STALL_S, Syncer, Worker
from tests.support.clock import ManualTime, stopped_clock
from tests.support.loop import until
from tests.support.virtual_time import on_virtual_time

Outcomes = list[tuple[int, BaseException | None]]
Body = Callable[[Syncer], object]


def with_syncer(body: Body, is_done: Callable[[Outcomes], bool], sync: Callable[[int], None]) -> Outcomes:
    """Runs `body(syncer)` on a loop until `is_done(outcomes)`."""

    async def run() -> Outcomes:
        outcomes: Outcomes = []
        syncer = Syncer(
            asyncio.get_running_loop(), lambda *outcome: outcomes.append(outcome), sync, clock=stopped_clock()
        )
        body(syncer)
        await until(lambda: is_done(outcomes))
        syncer.stop()
        return outcomes

    return asyncio.run(run())


@pytest.fixture
def descriptor(tmp_path: Path) -> int:
    fd = os.open(tmp_path / "file", os.O_RDWR | os.O_CREAT)
    os.write(fd, b"bytes")
    return fd


def test_a_request_completes_once(descriptor: int) -> None:
    synced: list[int] = []
    assert with_syncer(lambda syncer: syncer.request((descriptor,), 7), bool, synced.append) == [(7, None)]
    assert synced == [descriptor]


def test_queued_requests_are_coalesced_into_the_newest(descriptor: int) -> None:
    all_requested = threading.Event()

    def sync(_descriptor: int) -> None:
        assert all_requested.wait(60)

    def ask(syncer: Syncer) -> None:
        for sequence in range(1, 101):
            syncer.request((descriptor, descriptor), sequence)
        all_requested.set()

    outcomes = with_syncer(ask, lambda outcomes: bool(outcomes) and outcomes[-1][0] == 100, sync)
    sequences = [sequence for sequence, _ in outcomes]
    assert sequences == sorted(set(sequences))
    assert len(sequences) <= 2
    assert all(error is None for _, error in outcomes)


def test_a_sync_error_is_delivered(descriptor: int) -> None:
    reader, writer = os.pipe()  # a pipe cannot be synced
    outcomes = with_syncer(lambda syncer: syncer.request((descriptor, writer), 3), bool, Disk().sync)
    ((sequence, error),) = outcomes
    assert sequence == 3
    assert isinstance(error, OSError)
    assert error.errno == errno.EINVAL
    os.close(reader)
    os.close(writer)


def test_stop_completes_pending_requests(descriptor: int) -> None:
    synced: list[int] = []

    async def run() -> None:
        syncer = Syncer(asyncio.get_running_loop(), lambda *_: None, synced.append, clock=stopped_clock())
        for sequence in range(20):
            syncer.request((descriptor,), sequence)
        syncer.stop()

    asyncio.run(run())
    assert synced


class TimedDisk:
    """A disk with a fake clock, which each sync advances by `seconds`."""

    def __init__(self) -> None:
        self.seconds = FAST_SYNC_S / 2
        self.error: OSError | None = None
        self.threads: list[threading.Thread] = []
        self.unblocked = threading.Event()
        self.unblocked.set()
        self.time = ManualTime(0.0)

    def sync(self, _descriptor: int) -> None:
        self.threads.append(threading.current_thread())
        assert self.unblocked.wait(20)
        self.time.advance(self.seconds)
        if self.error is not None:
            raise self.error


class SyncDriver:
    """Drives a syncer, ending a loop iteration after each request. It records outcomes and durations."""

    def __init__(self, disk: TimedDisk) -> None:
        self.outcomes: Outcomes = []
        self.durations_s: list[float] = []
        self.disk = disk
        self.loop = asyncio.new_event_loop()
        self.syncer = Syncer(self.loop, self._done, disk.sync, self.durations_s.append, clock=disk.time.clock)
        self._sequence = 0
        self._has_outcome = asyncio.Event()

    def _done(self, sequence: int, error: BaseException | None) -> None:
        self.outcomes.append((sequence, error))
        self._has_outcome.set()

    def sync(self) -> bool:
        """Requests one sync and waits for it. Returns whether it ran on the loop."""
        self._sequence += 1
        self.syncer.request_inline((7,), self._sequence)
        assert not self.outcomes or self.outcomes[-1][0] < self._sequence
        if (seconds := self.syncer.sync_inline()) is not None:
            self.syncer.record(seconds)
        on_loop = bool(self.outcomes) and self.outcomes[-1][0] == self._sequence
        self.wait()
        assert (self.disk.threads[-1] is threading.current_thread()) is on_loop
        return on_loop

    def wait(self) -> None:
        """Waits until the newest request has completed."""
        while not self.outcomes or self.outcomes[-1][0] != self._sequence:
            self._has_outcome.clear()
            self.loop.run_until_complete(asyncio.wait_for(self._has_outcome.wait(), 60))

    def warm_up(self) -> None:
        while not self.sync():
            assert len(self.durations_s) < 3 * SAMPLES


@pytest.fixture
def driver() -> Iterator[SyncDriver]:
    driver = SyncDriver(TimedDisk())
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
    driver.disk.time.advance(BACKOFF_FACTOR * 0.05)
    assert [driver.sync() for _ in range(SAMPLES + 1)] == [False] * SAMPLES + [True]


def test_a_sync_on_the_loop_never_overtakes_one_in_the_thread(driver: SyncDriver) -> None:
    driver.warm_up()
    driver.disk.unblocked.clear()
    driver._sequence += 1
    driver.syncer.request((7,), driver._sequence)
    driver._sequence += 1
    driver.syncer.request_inline((7,), driver._sequence)
    assert driver.syncer.sync_inline() is None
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


@on_virtual_time
async def test_concurrent_background_tasks_pause_between_any_two_slices() -> None:
    loop, pauses_before = asyncio.get_running_loop(), []
    worker = Worker(loop, "test")

    async def background() -> None:
        for _ in range(5):
            pauses_before.append(loop.time() / SLICE_PAUSE_S)
            await worker.pause()

    await asyncio.gather(background(), background(), background())
    worker.stop()
    assert pauses_before == pytest.approx([0, 0, 0, *range(1, 13)])  # each task starts with a slice
    assert loop.time() == pytest.approx(15 * SLICE_PAUSE_S)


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
