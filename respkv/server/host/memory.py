"""How much memory the process uses, and how much the machine or its cgroups allow."""

from __future__ import annotations

import contextlib
import os
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

from respkv.system import platform
from respkv.system.cgroup import PROCESS, groups

_LIMITS: Final = ("memory.max", "memory.limit_in_bytes")  # of a control group of version 2, and 1


class ProcessMemory(NamedTuple):
    """Bytes. `mapped` are the pages of files among the resident ones, which the system may take back.

    `peak` is the most that was ever resident.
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
    """What the machine has, or the least that a control group around this process allows."""
    found = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    for file in [group / name for group in groups("memory", process) for name in _LIMITS]:
        with contextlib.suppress(OSError, ValueError):  # not there, or "max"
            found = min(found, int(file.read_text()))
    return found
