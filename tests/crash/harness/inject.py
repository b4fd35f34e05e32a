"""Injects disk errors and wall-clock jumps into a real node, controlled through a shared memory-mapped file.

The node loads inject.c with LD_PRELOAD if there is a C compiler, and hook/sitecustomize.py otherwise. Both read the
same file, so tests work with either. `Injector.injection_method` describes which one is in use.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from functools import cache
from pathlib import Path

from tests.crash.harness.hook.sitecustomize import Faults
from tests.support.cluster import ROOT, NodeProcess

SOURCE = Path(__file__).with_name("inject.c")
HOOK = Path(__file__).with_name("hook")
COMPILE_S = 60


@cache
def library(source: Path = SOURCE) -> Path | None:
    """Compiles a library to preload. Returns None if that is not possible, or if CRASH_INJECT=python is set."""
    compiler = next((path for name in ("cc", "gcc", "clang") if (path := shutil.which(name))), None)
    if compiler is None or os.environ.get("CRASH_INJECT") == "python" or sys.platform != "linux":
        return None
    binary = Path(tempfile.mkdtemp(prefix="respkv-inject-")) / "inject.so"
    command = [compiler, "-O1", "-shared", "-fPIC", "-o", str(binary), str(source), "-ldl"]
    done = subprocess.run(command, capture_output=True, timeout=COMPILE_S)
    return binary if done.returncode == 0 else None


class Injector:
    """Controls the faults of one node. Create it before the node starts; its settings persist across restarts."""

    def __init__(self, node: NodeProcess) -> None:
        path = node.directory / "faults"
        path.write_bytes(bytes(ctypes.sizeof(Faults)))
        with path.open("r+b") as file:
            self._faults = Faults.from_buffer(mmap.mmap(file.fileno(), ctypes.sizeof(Faults)))
        node.variables |= self._variables(path)

    @staticmethod
    def _variables(path: Path) -> Mapping[str, str]:
        preload = library()
        if preload is not None:
            return {"CRASH_FAULTS": str(path), "LD_PRELOAD": str(preload)}
        return {"CRASH_FAULTS": str(path), "PYTHONPATH": os.pathsep.join([str(HOOK), str(ROOT)])}

    @staticmethod
    def injection_method() -> str:
        return "a preloaded library" if library() else "a Python hook (no C compiler here)"

    @property
    def hits(self) -> int:
        """The number of calls that were made to fail so far."""
        return int(self._faults.hits)

    def fail_syncs(self, match: str = "", number: int = errno.EIO, skip: int = 0) -> None:
        """Makes fdatasync and fsync fail on paths that contain `match`, after `skip` successful calls."""
        self._arm("sync_errno", match, number, skip)

    def fail_reads(self, match: str = "", number: int = errno.EIO, skip: int = 0) -> None:
        """Makes reads of data file records and journal frames fail, like an unreadable sector."""
        self._arm("read_errno", match, number, skip)

    def fail_writes(self, match: str = "", number: int = errno.EIO, skip: int = 0) -> None:
        """Makes writes and allocations fail. ENOSPC simulates a full disk."""
        self._arm("write_errno", match, number, skip)

    def fail_renames(self, match: str = "", number: int = errno.EIO, skip: int = 0) -> None:
        self._arm("rename_errno", match, number, skip)

    def slow_syncs(self, delay_ms: int) -> None:
        self._faults.sync_delay_ms = delay_ms

    def shift_clock(self, shift_ms: int) -> None:
        """Offsets the node's wall clock from the machine's by `shift_ms`."""
        self._faults.clock_ms = shift_ms

    def freeze_clocks(self, frozen_ms: int) -> None:
        """Holds all of the node's clocks back by another `frozen_ms`. Call it while the node is frozen."""
        self._faults.frozen_ms += frozen_ms

    def heal_disk(self) -> None:
        self._faults.sync_errno = self._faults.read_errno = 0
        self._faults.write_errno = self._faults.rename_errno = 0
        self._faults.skip = self._faults.sync_delay_ms = 0

    def _arm(self, name: str, match: str, number: int, skip: int) -> None:
        self._faults.match = match.encode()
        self._faults.skip = skip
        setattr(self._faults, name, number)
