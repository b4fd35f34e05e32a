"""A pytest plugin that records the CPU time and the elapsed time of each test file."""

from __future__ import annotations

import os
import time
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path

import pytest


def cpu_s() -> float:
    """Returns the CPU time of this process and its children, including running ones, such as shared servers."""
    ticks = 0
    for pid in filter(str.isdigit, (path.name for path in Path("/proc").iterdir())):
        with suppress(OSError):  # the process has ended
            fields = Path("/proc", pid, "stat").read_bytes().rpartition(b")")[2].split()
            if os.getpid() in (int(pid), int(fields[1])):
                ticks += sum(map(int, fields[11:15]))  # utime, stime, cutime and cstime in proc(5)
    return ticks / os.sysconf("SC_CLK_TCK")


class FileTimes:
    """Appends `CPU_SECONDS ELAPSED_SECONDS FILE` to `path` whenever this process leaves a test file."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._cpu_s, self._now = 0.0, time.monotonic()

    def pytest_collection_finish(self) -> None:
        self._record("(collection)")

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None, bool, bool]:
        result = yield
        if nextitem is None or nextitem.path != item.path:
            self._record(item.nodeid.partition("::")[0])
        return result

    def _record(self, name: str) -> None:
        used_s, now = cpu_s(), time.monotonic()
        with open(self._path, "a") as file:
            print(f"{used_s - self._cpu_s:.2f} {now - self._now:.2f} {name}", file=file)
        self._cpu_s, self._now = used_s, now
