"""Describes the benchmark environment: the commit, the machine, the disk, and whether fdatasync really flushes."""

import math
import os
import platform
import subprocess
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

MEMORY_FILESYSTEMS = {"tmpfs", "ramfs"}
PROBE_S = 1.0
SECTOR_BYTES = 512


def describe(directory: Path) -> dict[str, str]:
    """Returns the machine's properties for the report. Probing the disk takes PROBE_S."""
    return {
        "when": datetime.now(UTC).strftime("%Y-%m-%d %H:%M UTC"),
        "commit": _commit(),
        "cpu": f"{os.cpu_count()} x {_cpu_model()}",
        "kernel": platform.release(),
        "python": platform.python_version(),
        "filesystem": filesystem(directory),
        "fdatasync_per_s": f"{fdatasync_rate(directory):.0f}",
        "load_average_before": f"{os.getloadavg()[0]:.2f}",
    }


def filesystem(directory: Path) -> str:
    """The type of the file system that holds `directory`, from /proc/mounts; "unknown" where there is none."""
    try:
        mounts = [line.split()[1:3] for line in Path("/proc/mounts").read_text().splitlines()]
    except OSError:
        return "unknown"
    place = directory.resolve()
    holding = [(len(where), kind) for where, kind in mounts if place.is_relative_to(where)]
    return max(holding)[1] if holding else "unknown"


class DiskCounts(NamedTuple):
    reads: float
    written_bytes: float


def disk_counts(directory: Path) -> DiskCounts:
    """Returns the counters of the block device that holds `directory`; NaN if there is none, as with NFS or Btrfs."""
    device = directory.stat().st_dev
    try:
        fields = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()
    except OSError:
        return DiskCounts(math.nan, math.nan)
    return DiskCounts(int(fields[0]), int(fields[6]) * SECTOR_BYTES)


def fdatasync_rate(directory: Path) -> float:
    """Measures fdatasyncs per second on 512-byte appends, the upper bound for one unpipelined client."""
    path = directory / "fdatasync-probe"
    count, began = 0, time.monotonic()
    with path.open("wb", buffering=0) as file:
        while time.monotonic() - began < PROBE_S:
            file.write(b"x" * 512)
            os.fdatasync(file.fileno())
            count += 1
    path.unlink()
    return count / (time.monotonic() - began)


def _commit() -> str:
    command = ["git", "describe", "--always", "--dirty", "--abbrev=8", "--exclude=*"]
    try:
        return subprocess.check_output(command, cwd=Path(__file__).parent, text=True, stderr=subprocess.DEVNULL).strip()
    except (OSError, subprocess.CalledProcessError):
        return "unknown"


def _cpu_model() -> str:
    try:
        lines = Path("/proc/cpuinfo").read_text().splitlines()
    except OSError:
        return platform.machine()
    return next((line.split(":", 1)[1].strip() for line in lines if line.startswith("model name")), platform.machine())
