"""Emulated machines for running documented commands and deployment files unchanged.

A machine is a network namespace on a private bridge, with its own directory in place of the root directory. Creating
one needs the private namespaces of `tests.crash.harness.isolated`, so a test passes its scenario to `run_isolated`,
which runs it there in a new process. All processes of a scenario end with it.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterable
from pathlib import Path

import pytest

from respkv.admin.client import Address, Client
from tests.crash.harness.isolated import isolated, unavailable_reason
from tests.crash.harness.network import ip
from tests.support.cluster import DEFAULT_OPTIONS, REPLY_S, ROOT, environment, wait_until

SCENARIO_S = 500
NET = "10.0.0"
PASSWORD = "client-password"
SECRET = "5f" * 32
KEYS = 50
VALUE = b"v" * 20_000


def run_isolated(scenario: Callable[[Path], None], directory: Path, timeout_s: float = SCENARIO_S) -> None:
    """Runs a module-level function in private namespaces. Skips the test if they are unavailable."""
    if reason := unavailable_reason():
        pytest.skip(reason)
    code = f"import sys, pathlib, {scenario.__module__} as m; m.{scenario.__name__}(pathlib.Path(sys.argv[1]))"
    output = directory / "scenario.log"
    with output.open("wb") as file:
        # Process 1 must reap the nodes that a script leaves running. The tools look up a node's pid in /proc, which
        # must therefore show this namespace.
        init = ["bash", "-c", 'mount -t proc proc /proc; "$@"; exit', "bash"]
        command = isolated([*init, sys.executable, "-u", "-c", code, str(directory)])
        done = subprocess.run(command, stdout=file, stderr=file, cwd=ROOT, env=environment({}), timeout=timeout_s)
    logs = [*sorted(directory.glob("*/respkv.log")), output]
    assert done.returncode == 0, "\n".join(f"--- {log}\n{log.read_text(errors='replace')[-3000:]}" for log in logs)


def require(*programs: str) -> None:
    """Skips the test unless all programs are installed."""
    if missing := [program for program in programs if shutil.which(program) is None]:
        pytest.skip(f"not installed: {', '.join(missing)}")


def create_bridge() -> None:
    """Creates the network of the machines, on which this process has an address too."""
    ip("link", "add", "lan", "type", "bridge")
    ip("addr", "add", f"{NET}.254/24", "dev", "lan")
    ip("link", "set", "lan", "up")


def write_script(file: Path, text: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(f"#!/bin/bash\n{text}\n")
    file.chmod(0o755)


class Machine:
    """One machine. `paths` are the absolute paths that `localize` moves into its directory."""

    def __init__(self, directory: Path, name: str, number: int, paths: Iterable[str]) -> None:
        self.name = name
        self.root = directory / name
        self.bin = self.root / "opt/respkv/bin"
        self._paths = re.compile(rf"(?<![\w/.])(?:{'|'.join(paths)})\b")
        ip("netns", "add", name)
        ip("link", "add", f"v-{name}", "type", "veth", "peer", "name", "eth0", "netns", name)
        ip("link", "set", f"v-{name}", "master", "lan", "up")
        ip("-n", name, "link", "set", "lo", "up")
        ip("-n", name, "link", "set", "eth0", "up")
        self.set_address(number)
        source = self.root / "opt/respkv/source"
        write_script(self.bin / "respkv", f'PYTHONPATH=$(readlink {source}) exec {sys.executable} -P -m respkv "$@"')
        write_script(self.bin / "sleep", f"exec {shutil.which('sleep')} 0.2")  # shortens polling loops
        self.install(ROOT)

    def install(self, source: Path) -> None:
        """Makes the `respkv` command run the program in the directory `source`."""
        link = self.root / "opt/respkv/source"
        link.unlink(missing_ok=True)
        link.symlink_to(source)

    def set_address(self, number: int) -> None:
        self.host = f"{NET}.{number}"
        ip("-n", self.name, "addr", "flush", "dev", "eth0")
        ip("-n", self.name, "addr", "add", f"{self.host}/24", "dev", "eth0")

    def localize(self, text: str) -> str:
        """Returns `text` with this machine's paths moved into its directory."""
        return self._paths.sub(lambda found: f"{self.root}{found[0]}", text)

    def command(self, words: Iterable[str]) -> list[str]:
        """Returns the command line that runs `words` on this machine."""
        return ["ip", "netns", "exec", self.name, *map(self.localize, words)]

    def environment(self) -> dict[str, str]:
        inherited = environment(DEFAULT_OPTIONS)
        kept = {name: value for name, value in inherited.items() if name.startswith(("PYTHON", "RESPKV_"))}
        return kept | {"PATH": f"{self.bin}:{inherited['PATH']}", "COLUMNS": "160"}

    def connect(self) -> Client:
        return Client(Address(self.host, 6379, PASSWORD), REPLY_S)

    def call(self, *args: str | bytes) -> object:
        with self.connect() as client:
            return client.call(*args)

    def write_keys(self) -> None:
        """Stores the data that `check_keys` expects."""
        pairs = [part for number in range(KEYS) for part in (f"key:{number}", VALUE)]
        wait_until(lambda: self.call("MSET", *pairs), f"{self.name} accepts writes")

    def check_keys(self) -> None:
        """Asserts that the node serves the data of `write_keys`, and accepts writes."""
        wait_until(lambda: self.call("SET", "written-through", self.name), f"{self.name} accepts writes")
        values = wait_until(lambda: self.call("MGET", *(f"key:{number}" for number in range(KEYS))), "a read succeeds")
        assert values == [VALUE] * KEYS, f"{self.name} has lost data"

    def log(self) -> str:
        return (self.root / "respkv.log").read_text()
