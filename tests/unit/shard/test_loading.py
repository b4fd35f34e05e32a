"""Loading a new replica's storage engine in a background thread."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from respkv.shard.replica.loading import PACED_SHARE, SLICE_S, SWITCH_INTERVAL_S, EngineLoader
from respkv.storage.bitcask.bitcask import Bitcask
from respkv.system.threads import SLICE_PAUSE_S
from tests.support.clock import ManualTime, stopped_clock


def test_the_thread_yields_the_gil_quickly_and_restores_the_interval_even_after_an_error() -> None:
    usual_s, seen, jobs = sys.getswitchinterval(), [], []

    def open_engine(_pause: Callable[[], None]) -> Any:
        seen.append(sys.getswitchinterval())
        raise OSError("unreadable")

    worker: Any = SimpleNamespace(submit_slow=lambda job, _done: jobs.append(job), sleep=None)
    EngineLoader(worker, open_engine, lambda _result: None, 0.0, stopped_clock())
    with pytest.raises(OSError, match="unreadable"):
        jobs[0]()
    assert seen == [pytest.approx(SWITCH_INTERVAL_S, rel=0.01)]
    assert sys.getswitchinterval() == pytest.approx(usual_s, rel=0.01)


class Load(ManualTime):
    """A load that takes one second of CPU time on a manual clock. Its job runs when the test calls `job`."""

    def __init__(self, transfer_s: float) -> None:
        super().__init__(now=0.0)
        self.waits = 0
        self.job: Callable[[], None]
        self.on_start: Callable[[], None] = lambda: None
        worker: Any = SimpleNamespace(submit_slow=self._submit, sleep=self.advance)
        self.loader = EngineLoader(worker, self._open_engine, lambda _result: None, transfer_s, self.clock)

    def _submit(self, job: Callable[[], None], _done: object) -> Callable[[], None]:
        self.job = job
        return self._wait

    def _wait(self) -> None:
        self.waits += 1

    def _open_engine(self, pause: Callable[[], None]) -> Any:
        self.on_start()
        for _ in range(20_000):
            self.advance(1 / 20_000)
            pause()


def test_a_load_pauses_after_each_slice() -> None:
    load = Load(transfer_s=60)
    load.job()
    assert load.now == pytest.approx(1 + SLICE_PAUSE_S / SLICE_S, rel=0.1)


def test_a_load_stops_pausing_soon_after_a_fast_transfer() -> None:
    load = Load(transfer_s=0.5)
    load.job()
    assert 1 < load.now < 1 + 0.5 * PACED_SHARE


def test_a_cancelled_load_ends_at_its_next_pause() -> None:
    load = Load(transfer_s=60)
    load.on_start = load.loader.cancel
    load.job()
    assert (load.now, load.waits) == (pytest.approx(1 / 20_000), 1)


def test_cancelling_a_queued_load_skips_it_without_waiting_for_earlier_jobs() -> None:
    load = Load(transfer_s=60)
    load.loader.cancel()
    load.job()
    assert (load.now, load.waits) == (0, 0)


@pytest.mark.parametrize("has_hint", [False, True])
def test_opening_a_directory_pauses_at_least_every_thousand_keys(tmp_path: Path, has_hint: bool) -> None:
    with Bitcask(tmp_path, segment_bytes=64 << 10 if has_hint else 1 << 20) as cask:
        for count in (5000, 1):
            for number in range(count):
                cask.put(b"%d" % number, b"value")
            cask.flush()
        for task in cask.maintain():
            if task is not None:
                task()
    assert any(tmp_path.glob("*.hint")) is has_hint
    slices = [0]

    def bucket_of(_key: bytes) -> int:
        slices[-1] += 1
        return 0

    with Bitcask(tmp_path, buckets=1, bucket_of=bucket_of, pause=lambda: slices.append(0)) as cask:
        assert len(cask) == 5000
    assert 0 < max(slices) <= 1000
