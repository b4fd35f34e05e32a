"""Runs `respkv cluster` with real nodes, for the tests of the supervisor."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

from respkv.admin.client import Address, Client
from respkv.cli.process import running_pid
from respkv.constants.tunables import Tunables
from tests.support.cluster import (
    REPLY_S,
    ROOT,
    SMALL_FILES,
    STABLE_LEADERS,
    STOP_S,
    environment,
    wait_until,
)

PASSWORD = "secret"
OPTIONS = SMALL_FILES | STABLE_LEADERS | {"REQUIREPASS": PASSWORD, "CLUSTER_SECRET": "5f" * 16, "MAXMEMORY": "1gb"}
TUNABLES = Tunables(supervisor_stop_s=STOP_S - 5)  # so that it does not kill a stalled node
SUPERVISOR = [sys.executable, "-m", "respkv", "cluster"]
Start = Callable[..., subprocess.Popen[bytes]]


def supervising(tmp_path: Path) -> Iterator[Start]:
    """Implements the fixture `start_supervisor`."""
    supervisors = []

    def run(directory: Path, *flags: str) -> subprocess.Popen[bytes]:
        output = directory.with_suffix(".out")
        with output.open("w") as out:
            command = [*SUPERVISOR, str(directory), *flags]
            process = subprocess.Popen(command, stdout=out, stderr=out, cwd=ROOT, env=environment(OPTIONS, TUNABLES))
        supervisors.append(process)
        wait_until(lambda: "Ctrl-C stops" in output.read_text() or process.poll() is not None, "it is ready")
        assert process.poll() is None, output.read_text()
        return process

    yield run
    for process in supervisors:
        process.terminate()
        process.wait(STOP_S)
    for pid in filter(None, map(running_pid, tmp_path.glob("*/node-*"))):
        os.kill(pid, signal.SIGKILL)


def connect(port: int) -> Client:
    return Client(Address("127.0.0.1", port, PASSWORD), REPLY_S)
