"""Runs the commands of the README and the quickstart unchanged, in a network namespace in which all ports are free."""

from __future__ import annotations

import json
import os
import pty
import re
import shutil
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.cluster import (
    DEFAULT_OPTIONS,
    REPLY_S,
    ROOT,
    STABLE_LEADERS,
    START_S,
    STOP_S,
    environment,
    wait_until,
)
from tests.support.machines import require, run_isolated, write_script
from tests.support.runbooks import sections
from tests.support.wire import Wire

OPTIONS = DEFAULT_OPTIONS | STABLE_LEADERS
# What the page says that each section prints.
EXPECTED = {
    "Install and start": r"\A\Z",
    "Connect": r"(?s)\AOK\nhello\n.*^hello from Python\n\Z",
    "Open the dashboard": r"(?s)leader.*follower.*follower",
    "Kill and restart a node": r"(?s)\A1\nhello\n.*^ok\n1\n\Z",
    "Add a shard": r"(?s)slots.*: done\nhello\n1\n\Z",
    "Run a benchmark": r"(?s)SET: [\d.]+ requests per second.*GET: [\d.]+ requests per second",
    "Undo a FLUSHALL": r"(?s)^OK\n0\n.*the newest flush was at.*^hello\n1\n\Z",
    "Stop": r"\A\Z",
}


def prepare_checkout(directory: Path) -> dict[str, str]:
    """Makes `directory` look like a checkout that has its `.venv`. Returns the environment of a new terminal."""
    (directory / ".venv").symlink_to(sys.prefix)
    write_script(directory / "bin/make", f'exec {shutil.which("make")} -f {ROOT}/Makefile -o .venv/.stamp "$@"')
    path = [each for each in os.environ["PATH"].split(os.pathsep) if not Path(each, "respkv").exists()]
    inherited = {name: value for name, value in environment(OPTIONS).items() if "MAKE" not in name}
    offline = {"PIP_NO_INDEX": "1", "PIP_DISABLE_PIP_VERSION_CHECK": "1"}
    return inherited | offline | {"PATH": os.pathsep.join([str(directory / "bin"), *path])}


def check_banner(banner: str, variables: dict[str, str]) -> None:
    """Pastes the commands of the banner into a new terminal, and opens its link."""
    assert re.search(r"^  /\S+/respkv shell --url 127.0.0.1:7001$", banner, re.M)
    for command in re.findall(r"^  (redis-cli .*|.*respkv (?:shell|status).*)", banner, re.M):
        shell = ["bash", "-c", command]
        wait_until(lambda shell=shell: not subprocess.run(shell, input=b"PING", env=variables, cwd="/").returncode)
    assert re.search(r"^  /\S+/respkv shard add --url 127.0.0.1:7001$", banner, re.M)
    assert "\n  http://127.0.0.1:9121/\n" in banner
    for port in (9121, 9122, 9123):
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/overview", timeout=REPLY_S) as response:
            sample = json.load(response)
        assert all("INFO" not in entry["command"] for entry in sample["slow"])
        assert sum(node["commands"] for node in sample["nodes"]) < 10 <= sum(n["monitoring"] for n in sample["nodes"])


@contextmanager
def first_terminal(command: str, directory: Path, variables: dict[str, str]) -> Iterator[str]:
    """Starts the cluster, yields its banner, and presses Ctrl-C."""
    with (output := directory / "first-terminal").open("wb") as file:
        shell = ["bash", "-c", command]
        cluster = subprocess.Popen(shell, stdout=file, stderr=file, cwd=directory, env=variables, process_group=0)
    try:
        wait_until(lambda: "Ctrl-C stops" in output.read_text() or cluster.poll() is not None, "it is ready")
        yield output.read_text()
        os.killpg(cluster.pid, signal.SIGINT)
        cluster.wait(STOP_S)
    finally:
        print(output.read_text())


def readme(directory: Path) -> None:
    variables, page = prepare_checkout(directory), (ROOT / "README.md").read_text()
    [start], [session] = re.findall(r"^make run.*", page, re.M), re.findall(r"(?s)```console\n(.*?)```", page)
    script = "\n".join(re.findall(r"^\$ (.*)", session, re.M))
    with first_terminal(start, directory, variables), Wire(7001) as n1:
        wait_until(lambda: b"shard0:role=leader" in n1("INFO raft"), "n1 leads")
        screen, terminal = pty.openpty()  # the shell quotes strings only for a terminal
        options = {"cwd": directory, "env": variables | {"NO_COLOR": "1"}, "timeout": START_S}
        subprocess.run(["bash", "-ec", script], stdout=terminal, stderr=terminal, check=True, **options)
        assert os.read(screen, 4096).decode().splitlines() == re.findall(r"^[^$\n].*", session, re.M)


def quickstart(directory: Path) -> None:
    variables, blocks = prepare_checkout(directory), sections("quickstart.md")
    assert list(blocks) == list(EXPECTED)
    with first_terminal(blocks["Install and start"].pop(0), directory, variables) as banner:
        check_banner(banner, variables)
        script = "".join(f"echo '## {title}'\n{''.join(commands)}" for title, commands in blocks.items())
        with (output := directory / "second-terminal").open("wb") as file:
            shell = ["bash", "-ec", script]
            status = subprocess.call(shell, stdout=file, stderr=file, cwd=directory, env=variables, timeout=3 * START_S)
        print(text := output.read_text())
        assert status == 0
        for title, printed in re.findall(r"^## (.*)\n((?:(?!## ).*\n)*)", text, re.M):
            assert re.search(EXPECTED[title], printed, re.M), title
    assert not list(directory.glob("data/node-*/respkv.pid"))
    log = (directory / "data/node-1/respkv.log").read_text()
    assert re.search(rf"node_started .*bind=\S*127.0.0.1.* dir={directory.resolve()}/data/node-1 .*port=7001", log)


@pytest.mark.parametrize("page", [readme, quickstart])
def test_the_page_works_as_written(page: Callable[[Path], None], tmp_path: Path) -> None:
    require("bash", "make", "redis-cli", "redis-benchmark")
    if not Path(sys.prefix, "bin/activate").exists():
        pytest.skip("not in a virtual environment")
    run_isolated(page, tmp_path)
