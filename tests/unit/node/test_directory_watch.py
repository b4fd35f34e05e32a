"""The checks of a data directory on FUSE."""

import asyncio
import shutil
import threading
from types import SimpleNamespace

from respkv.fileio.disk import Disk
from respkv.node.directory_watch import DirectoryWatch
from respkv.system.clock import SYSTEM_CLOCK
from respkv.system.fetch_pool import FetchPool


def test_the_loop_uses_the_last_sample_and_postpones_its_checks_while_the_daemon_is_busy(tmp_path, monkeypatch):
    answers = threading.Semaphore(1)

    def disk_usage(_path):
        assert threading.current_thread() is not threading.main_thread()
        answers.acquire(timeout=30)
        return SimpleNamespace(free=7)

    async def run():
        pool, disk = FetchPool(asyncio.get_running_loop(), SYSTEM_CLOCK), Disk()
        watch = DirectoryWatch(tmp_path, disk, pool)
        await watch.responds()  # at once, on other file systems
        running = asyncio.create_task(watch.run())
        await asyncio.sleep(0)
        await watch.responds()
        check = asyncio.create_task(watch.responds())
        done, _ = await asyncio.wait([check], timeout=0.01)
        assert (done, disk.free_bytes(tmp_path)) == (set(), 7)
        answers.release()
        await check
        running.cancel()
        pool.stop()

    monkeypatch.setattr(shutil, "disk_usage", disk_usage)
    asyncio.run(run())
