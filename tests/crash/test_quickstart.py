"""Runs the commands of the quickstart unchanged. All ports are free in the scenario's own network namespace."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import urllib.request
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


def quickstart(directory: Path) -> None:
    variables, blocks = prepare_checkout(directory), sections("quickstart.md")
    assert list(blocks) == list(EXPECTED)
    first_terminal = directory / "first-terminal"
    with first_terminal.open("wb") as file:
        command = ["bash", "-c", blocks["Install and start"].pop(0)]
        cluster = subprocess.Popen(command, stdout=file, stderr=file, cwd=directory, env=variables, process_group=0)
    try:
        wait_until(lambda: "Ctrl-C stops" in first_terminal.read_text() or cluster.poll() is not None, "it is ready")
        check_banner(first_terminal.read_text(), variables)
        script = "".join(f"echo '## {title}'\n{''.join(commands)}" for title, commands in blocks.items())
        with (output := directory / "second-terminal").open("wb") as file:
            shell = ["bash", "-ec", script]
            status = subprocess.call(shell, stdout=file, stderr=file, cwd=directory, env=variables, timeout=3 * START_S)
        print(text := output.read_text())
        assert status == 0
        for title, printed in re.findall(r"^## (.*)\n((?:(?!## ).*\n)*)", text, re.M):
            assert re.search(EXPECTED[title], printed, re.M), title
        os.killpg(cluster.pid, signal.SIGINT)
        cluster.wait(STOP_S)
    finally:
        print(first_terminal.read_text())
    assert not list(directory.glob("data/node-*/respkv.pid"))
    log = (directory / "data/node-1/respkv.log").read_text()
    assert re.search(rf"node_started .*bind=\S*127.0.0.1.* dir={directory.resolve()}/data/node-1 .*port=7001", log)


def test_the_quickstart_works_as_written(tmp_path: Path) -> None:
    require("bash", "make", "redis-cli", "redis-benchmark")
    if not Path(sys.prefix, "bin/activate").exists():
        pytest.skip("not in a virtual environment")
    run_isolated(quickstart, tmp_path)
