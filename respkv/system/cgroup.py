"""Locates the control groups of this process, which hold a container's resource limits.

A container sees all cores and memory of its host; its limits are in the files of its cgroup or of an ancestor.
`/proc/self/cgroup` names the group, and `/proc/self/mountinfo` gives the mount point of each hierarchy.
"""

from __future__ import annotations

import os
import resource
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path, PurePosixPath
from typing import Final

from respkv.system import platform

_MEMORY_LIMITS: Final = ("memory.max", "memory.limit_in_bytes")  # cgroup v2 and v1
PROCESS: Final = platform.PROC / "self"


def groups(controller: str, process: Path = PROCESS) -> Iterator[Path]:
    """Yields the directories of the process's cgroup and its ancestors in each hierarchy that may have `controller`.

    `controller` is a name such as `cpu` or `memory`, and `process` is the process's directory in `/proc`. Yields
    nothing on a system without cgroups.
    """
    for directory, mount in _innermost(controller, process):
        for group in (directory, *directory.parents):
            yield group
            if group == mount:
                break


def usable_cpus(process: Path = PROCESS) -> int:
    """Returns the number of CPUs that the process can keep busy, given its affinity and its cgroups' CPU quotas.

    A quota is rounded down, because a throttled process stalls, but the result is at least 1.
    """
    found = platform.allowed_cpus()
    for group in groups("cpu", process):
        for names in (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us")):  # cgroup v2 and v1
            with suppress(OSError, ValueError):  # a file is missing, or the quota is "max"
                quota_us, period_us = (int(word) for name in names for word in (group / name).read_text().split())
                if quota_us > 0:
                    found = min(found, max(1, quota_us // period_us))
    return found


def _innermost(controller: str, process: Path) -> Iterator[tuple[Path, Path]]:
    """Yields the directory of the process's own cgroup in each matching hierarchy, with the hierarchy's mount point."""
    try:
        lines, mounts = _lines(process / "cgroup"), _lines(process / "mountinfo")
    except OSError:
        return
    names = {}
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if not controllers or controller in controllers.split(","):
            names["cgroup" if controllers else "cgroup2"] = PurePosixPath(path)
    for line in mounts:
        fields, _, kind = line.partition(" - ")
        system, _, options = kind.split(" ", 2)
        if system not in names or (system == "cgroup" and controller not in options.split(",")):
            continue
        root, mount = fields.split(" ")[3:5]
        name = names[system]
        # A container that mounts only its own subtree may still see the group's path on the host.
        known = name.is_relative_to(root) and ".." not in name.parts
        yield Path(mount) / (name.relative_to(root) if known else ""), Path(mount)


def _lines(file: Path) -> list[str]:
    """Reads a table of paths, in which only a line feed ends a line."""
    return os.fsdecode(file.read_bytes()).split("\n")[:-1]


@cache
def usable_bytes(process: Path = PROCESS) -> int:
    """Returns the machine's physical memory, or the lowest limit of the process or its cgroups if that is less."""
    found = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    for kind in (resource.RLIMIT_DATA, resource.RLIMIT_AS):
        if (limit_bytes := resource.getrlimit(kind)[0]) != resource.RLIM_INFINITY:
            found = min(found, limit_bytes)
    for file in [group / name for group in groups("memory", process) for name in _MEMORY_LIMITS]:
        with suppress(OSError, ValueError):  # the file is missing or contains "max"
            found = min(found, int(file.read_text()))
    return found
