"""Runs the nodes of conf/compose.yaml as local processes, with the variables of the image and of their services."""

from __future__ import annotations

import re
import shlex
import subprocess
from collections.abc import Mapping
from pathlib import Path

import pytest

from respkv.admin.client import Address, Client, ClientError
from respkv.constants.version import __version__
from tests.released.version import LATEST
from tests.support.cluster import ROOT, START_S, STOP_S, wait_until
from tests.support.deployment import TOOLS, load_yaml
from tests.support.machines import PASSWORD, SECRET, Machine, create_bridge, require, run_isolated

pytestmark = pytest.mark.campaign

WITH_PASSWORD = {"RESPKV_CLUSTER_SECRET": SECRET, "RESPKV_REQUIREPASS": PASSWORD}
WITHOUT_PASSWORD = WITH_PASSWORD | {"RESPKV_REQUIREPASS": ""}


def interpolate(text: str, shell: Mapping[str, str]) -> str:
    """Expands `${NAME:-}` and `${NAME?message}` as Compose does. Raises KeyError where that stops."""
    text = re.sub(r"\$\{(\w+):-\}", lambda found: shell.get(found[1], ""), text)
    return re.sub(r"\$\{(\w+):?\?.*\}", lambda found: shell[found[1]], text)


class Container(Machine):
    process: subprocess.Popen[bytes] | None = None

    def up(self, source: Path, shell: Mapping[str, str]) -> None:
        """Replaces the container with one of the image and the Compose file in `source`."""
        [compose] = load_yaml((source / "conf/compose.yaml").read_text())
        [image] = re.findall(r"^ENV (.*)$", (source / "conf/Dockerfile").read_text(), re.M)
        variables = dict(pair.split("=", 1) for pair in shlex.split(image))
        for name, value in compose["services"][self.name]["environment"].items():
            variables[name] = interpolate(value, shell)
        if self.process:
            self.process.terminate()
            assert self.process.wait(STOP_S) == 0
        self.install(source)
        self.variables = self.environment() | {name: self.localize(value) for name, value in variables.items()}
        self.variables["RESPKV_CONFIG"] = str(source / "conf/image.toml")
        with (self.root / "respkv.log").open("ab") as log:
            command = self.command(["respkv", "server"])
            self.process = subprocess.Popen(command, stdout=log, stderr=log, env=self.variables)

    def execute(self, *words: str) -> bytes:
        return subprocess.check_output(self.command(words), env=self.variables, timeout=START_S)

    def call_without_password(self, *words: str) -> object:
        with Client(Address(self.host, 6379)) as client:
            return client.call(*words)


def start(directory: Path, source: Path, shell: Mapping[str, str]) -> list[Container]:
    create_bridge()
    containers = [Container(directory, f"n{number}", number, ["/data"]) for number in (1, 2, 3)]
    (directory / "hosts").write_text("".join(f"{each.host} {each.name}\n" for each in containers))
    subprocess.run(["mount", "--bind", directory / "hosts", "/etc/hosts"], check=True)  # in the private namespace
    for container in containers:
        container.up(source, shell)
    return containers


def found(directory: Path) -> None:
    first, *others = start(directory, ROOT, WITH_PASSWORD)
    first.write_keys()
    assert first.execute("respkv", "shell", "EXISTS", "key:1") == b"1\n"
    with pytest.raises(KeyError, match="RESPKV_REQUIREPASS"):
        first.up(ROOT, {"RESPKV_CLUSTER_SECRET": SECRET})
    first.process.kill()
    for container in others:
        container.check_keys()


def upgrade_and_roll_back(directory: Path) -> None:
    containers = start(directory, directory / "released", WITH_PASSWORD)
    containers[0].write_keys()
    for source in (ROOT, directory / "released"):
        for container in containers:
            container.up(source, WITH_PASSWORD)
            container.check_keys()
            assert (f"respkv_version:{__version__}".encode() in container.call("INFO", "server")) == (source == ROOT)


def serve_without_a_password(directory: Path) -> None:
    first, *_ = start(directory, ROOT, WITHOUT_PASSWORD | {"RESPKV_PROTECTED_MODE": "no"})
    wait_until(lambda: first.call_without_password("SET", "key", "value"), "the cluster serves")
    first.up(ROOT, WITHOUT_PASSWORD)
    wait_until(lambda: "protected-mode no" in first.log(), "the node names the remedy")
    with pytest.raises(ClientError, match="DENIED"):
        first.call_without_password("GET", "key")


@pytest.mark.parametrize("scenario", [found, upgrade_and_roll_back, serve_without_a_password])
@pytest.mark.sample(release=3)
def test_compose(scenario, tmp_path: Path) -> None:
    require(str(TOOLS / "kubernetes-validate"), "bash")
    LATEST.program(tmp_path / "released")
    run_isolated(scenario, tmp_path)
