"""How much memory the process uses, and how much the machine or its cgroups allow."""

from __future__ import annotations

import contextlib
import os
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

from respkv.system import platform
from respkv.system.cgroup import PROCESS, groups

_LIMITS: Final = ("memory.max", "memory.limit_in_bytes")  # cgroup v2 and v1


class ProcessMemory(NamedTuple):
    """The memory of the process, in bytes.

    `mapped` is the file-backed part of `resident`, which the kernel can reclaim. `peak` is the highest `resident` so
    far.
    """

    resident: int
    mapped: int
    peak: int

    @property
    def used(self) -> int:
        return self.resident - self.mapped


def process_memory() -> ProcessMemory:
    resident, mapped = platform.resident_bytes()
    return ProcessMemory(resident, mapped, max(resident, platform.peak_resident_bytes()))


@cache
def usable_bytes(process: Path = PROCESS) -> int:
    """Returns the machine's physical memory, or the lowest limit of the process's cgroups if that is less."""
    found = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    for file in [group / name for group in groups("memory", process) for name in _LIMITS]:
        with contextlib.suppress(OSError, ValueError):  # the file is missing or contains "max"
            found = min(found, int(file.read_text()))
    return found
