"""Tests how real processes handle the signals sent by terminals, service managers and log rotation."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pexpect
import pytest

from respkv.cli.process import running_pid
from tests.support.cluster import ROOT, free_ports, wait_until
from tests.support.wire import Wire

LIVED_THROUGH = ("HUP", "USR1", "USR2", "ALRM", "PIPE", "WINCH", "CHLD")

# Runs a node whose startup is slow, as if it had much data to load.
SLOW = """
import sys, time
from respkv.cli import main
from respkv.node.node import Node
def read_much(self, directory):
    print("reading", flush=True)
    time.sleep(60)
Node._make_core = read_much
sys.exit(main(sys.argv[1:]))
"""
# Runs a node whose shutdown waits for busy clients.
BUSY = """
import sys
from respkv.cli import main
from respkv.node.node import Node
Node._busy = lambda self: True
sys.exit(main(sys.argv[1:]))
"""

Start = Callable[..., subprocess.Popen[str]]


@pytest.fixture
def environ() -> dict[str, str]:
    return os.environ | {"PYTHONPATH": str(ROOT)}


@pytest.fixture
def port() -> int:
    return free_ports(1)


@pytest.fixture
def start(tmp_path: Path, environ: dict[str, str], port: int) -> Iterator[Start]:
    """Yields a function that runs `python OPTIONS server` with its output in tmp_path/out."""
    started = []

    def run(*python: str) -> subprocess.Popen[str]:
        server = ["server", "--dir", str(tmp_path / "data"), "--port", str(port)]
        with (tmp_path / "out").open("w") as out:
            command = [sys.executable, *python, *server]
            process = subprocess.Popen(command, env=environ, stdout=out, stderr=out, text=True)
        started.append(process)
        return process

    yield run
    for process in started:
        process.kill()
        process.wait()


def is_logged(tmp_path: Path, text: str) -> bool:
    return text in (tmp_path / "out").read_text()


def test_a_node_survives_signals_that_do_not_ask_it_to_stop(start: Start, tmp_path: Path, port: int) -> None:
    process = start("-m", "respkv")
    wait_until(lambda: is_logged(tmp_path, "node_started"))
    for name in LIVED_THROUGH:
        process.send_signal(signal.Signals[f"SIG{name}"])
        with Wire(port) as wire:
            assert wire("PING") == b"PONG", name
    process.send_signal(signal.SIGTERM)
    process.send_signal(signal.SIGTERM)
    assert process.wait(30) == 0
    assert is_logged(tmp_path, "node_stopped")


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_node_that_is_still_loading_exits_immediately_on_a_signal(number: int, start: Start, tmp_path: Path) -> None:
    process = start("-c", SLOW)
    wait_until(lambda: is_logged(tmp_path, "reading"))
    assert (tmp_path / "data" / "respkv.pid").read_text() == f"{process.pid}\n"
    process.send_signal(number)
    assert process.wait(30) == 0
    assert not (tmp_path / "data" / "respkv.pid").exists()
    assert not is_logged(tmp_path, "Traceback")


@pytest.mark.slow
def test_a_second_ctrl_c_exits_without_waiting_for_clients(start: Start, tmp_path: Path) -> None:
    process = start("-c", BUSY)
    wait_until(lambda: is_logged(tmp_path, "node_started"))
    process.send_signal(signal.SIGINT)
    wait_until(lambda: is_logged(tmp_path, "node_stopping"))
    process.send_signal(signal.SIGINT)
    assert process.wait(30) == 1
    assert not is_logged(tmp_path, "node_stopped")


@pytest.fixture
def data(tmp_path: Path) -> Iterator[Path]:
    """Yields the directory of a single-node cluster and kills the node after the test."""
    yield tmp_path / "data"
    pid = running_pid(tmp_path / "data" / "node-1")
    if pid is not None:
        os.kill(pid, signal.SIGKILL)


@pytest.mark.slow
@pytest.mark.parametrize("closed", ["its terminal is closed", "nobody reads what it says"])
def test_cluster_nodes_shut_down_cleanly_after_the_terminal_or_stdout_is_closed(
    closed: str, data: Path, environ: dict[str, str], port: int
) -> None:
    command = [sys.executable, "-m", "respkv", "cluster", str(data), "--nodes", "1", "--port", str(port)]
    log = data / "node-1" / "respkv.log"
    if closed.startswith("its"):
        reset_sighup = partial(signal.signal, signal.SIGHUP, signal.SIG_DFL)  # SIGHUP is ignored under nohup
        terminal = pexpect.spawn(
            command[0], command[1:], env=environ, timeout=60, use_poll=True, preexec_fn=reset_sighup
        )
        terminal.expect("Ctrl-C stops")
        terminal.ptyproc.fileobj.close()  # like closing a terminal window: the kernel sends SIGHUP
        terminal.closed, terminal.child_fd, terminal.ptyproc.closed = True, -1, True
        wait_until(lambda: not terminal.isalive())
    else:
        with subprocess.Popen(command, env=environ, stdout=subprocess.PIPE) as process:
            assert process.stdout is not None
            process.stdout.close()
            wait_until(lambda: log.exists() and "node_started" in log.read_text())
            process.send_signal(signal.SIGINT)
            assert process.wait(30) == 0
    wait_until(lambda: "node_stopped" in log.read_text())
    assert running_pid(data / "node-1") is None
