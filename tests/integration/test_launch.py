"""Tests that respkv's subprocesses never import modules from the working directory."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from respkv.system import launch
from tests.support.cluster import ROOT, free_ports, wait_until
from tests.support.wire import Wire

NAMES = ("queue", "random", "typing", "signal", "rich", "structlog")


@pytest.fixture
def theirs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Changes to a working directory whose files shadow modules that respkv imports."""
    for name in NAMES:
        (tmp_path / f"{name}.py").write_text(f"raise SystemExit('{name} of the working directory')\n")
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_a_launched_process_ignores_modules_in_the_working_directory(theirs: Path) -> None:
    other = theirs / "respkv"
    other.mkdir()
    (other / "__init__.py").write_text("raise SystemExit('another respkv')\n")
    done = subprocess.run(launch.command("respkv", "--version"), capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.startswith("respkv ")


@pytest.mark.slow
def test_a_cluster_starts_in_a_directory_with_shadowing_modules(theirs: Path) -> None:
    port = free_ports(1)
    command = [sys.executable, "-m", "respkv", "cluster", "data", "--nodes", "1", "--port", str(port)]
    out = theirs / "out"
    with out.open("wb") as file:
        process = subprocess.Popen(command, env=os.environ | {"PYTHONPATH": str(ROOT)}, stdout=file, stderr=file)
    try:
        wait_until(lambda: process.poll() is not None or b"Ctrl-C stops" in out.read_bytes())
        assert process.poll() is None, out.read_text()
        with Wire(port) as wire:
            assert wire("SET key value") == b"OK"
    finally:
        process.terminate()
        process.wait(30)
    assert process.returncode == 0
