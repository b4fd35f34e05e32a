"""Helpers for tests of `respkv recover`."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

from tests.support.cluster import ROOT, START_S, NodeProcess, environment, wait_until

KEYS = {f"key {number}" for number in range(30)}  # several in each of three shards


def recover(*words: str | Path, status: int = 0, **options: str) -> str:
    """Runs `respkv recover WORDS`, checks its exit status, and returns its output. `options` are respkv options."""
    done = subprocess.run(
        [sys.executable, "-m", "respkv", "recover", *map(str, words)],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=START_S,
        cwd=ROOT,
        env=environment(options),
        check=False,
    )
    output = done.stdout + done.stderr
    assert done.returncode == status, output
    assert "Traceback" not in output
    return output


def write_keys(node: NodeProcess, keys: Iterable[str]) -> None:
    for key in keys:
        wait_until(lambda key=key: node.call("SET", key, "value") == b"OK", f"{key} is written")


def read_keys(node: NodeProcess) -> set[str]:
    return {key.decode() for key in wait_until(lambda: node.call("KEYS", "*"), "the keys are read")}


def wait_fenced(node: NodeProcess) -> None:
    """Waits until an old member has exited, and checks that it has logged why."""
    assert node.process is not None
    assert node.process.wait(START_S) == 1
    assert "`respkv recover` has since rebuilt" in node.log()
