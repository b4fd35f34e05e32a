"""How much memory the process uses, and how much the machine or its cgroups allow."""

from __future__ import annotations

from typing import NamedTuple

from respkv.system import platform
from respkv.system.cgroup import usable_bytes

__all__ = ["ProcessMemory", "process_memory", "usable_bytes"]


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
