"""The control groups that this process is in: what a container may use is written there.

A container sees all cores and all memory of its machine; its share is in files of its control group, or of one around
it. `/proc/self/cgroup` names the group, and `/proc/self/mountinfo` the directory where the hierarchy is seen from here.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Final

from respkv.system import platform

PROCESS: Final = platform.PROC / "self"


def groups(controller: str, process: Path = PROCESS) -> Iterator[Path]:
    """The directories of the group and of those around it, in each hierarchy that may limit what `controller` (`cpu`,
    `memory`) is about."""
    for directory, mount in _innermost(controller, process):
        for group in (directory, *directory.parents):
            yield group
            if group == mount:
                break


def _innermost(controller: str, process: Path) -> Iterator[tuple[Path, Path]]:
    """The directory of the process's own group in each of these hierarchies, and where that begins."""
    try:
        lines = (process / "cgroup").read_text().splitlines()
        mounts = (process / "mountinfo").read_text().splitlines()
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
        # Where a container sees its own part alone, the name may still be that which the group has outside.
        known = name.is_relative_to(root) and ".." not in name.parts
        yield Path(mount) / (name.relative_to(root) if known else ""), Path(mount)
