"""Rules for the files in conf/ and the manual's install commands that need neither systemd nor Docker to check."""

from __future__ import annotations

import re
import subprocess

import pytest

from respkv.constants.tunables import DEFAULT_TUNABLES, POP_STOP_S, STOP_GRACE_S
from tests.support.cluster import ROOT
from tests.support.systemd import ARCHIVER, FOLLOWER, NODE, UNITS, parse_section

COMPOSE = (ROOT / "conf/compose.yaml").read_text()


def directives(unit: str, section: str = "Service") -> dict[str, list[str]]:
    return parse_section((ROOT / "conf" / unit).read_text(), section)


@pytest.mark.parametrize("unit", UNITS)
def test_a_unit_requires_the_disk_of_its_state_directory(unit: str) -> None:
    [name] = directives(unit)["StateDirectory"]
    assert f"/var/lib/private/{name}" in directives(unit, "Unit")["RequiresMountsFor"]


@pytest.mark.parametrize("unit", UNITS)
def test_a_service_that_sighup_has_killed_restarts(unit: str) -> None:
    assert "SIGHUP" in directives(unit)["RestartForceExitStatus"]


def test_the_node_outlives_the_oom_kill_of_a_child_process() -> None:
    assert directives(NODE)["OOMPolicy"] == ["continue"]


@pytest.mark.parametrize("unit", [ARCHIVER, FOLLOWER])
def test_a_tool_stops_before_a_local_node_but_does_not_need_one(unit: str) -> None:
    assert [name for name, words in directives(unit, "Unit").items() if NODE in words] == ["After"]


@pytest.mark.parametrize(
    ("file", "setting"),
    [
        ("conf/respkv.service", "TimeoutStopSec="),
        ("conf/compose.yaml", "stop_grace_period: "),
        ("conf/Dockerfile", "--stop-timeout "),
        ("docs/install.md", "--stop-timeout "),
    ],
)
def test_every_supervisor_gives_a_stopping_node_the_same_time(file: str, setting: str) -> None:
    assert re.findall(rf"{setting}(\d+)", (ROOT / file).read_text()) == [f"{STOP_GRACE_S:.0f}"]


def test_kubernetes_gives_it_that_time_after_the_hook_or_a_failed_probe() -> None:
    text = (ROOT / "conf/kubernetes.yaml").read_text()
    pod_s, *probes_s = map(int, re.findall(r"terminationGracePeriodSeconds: (\d+)", text))
    [hook_s] = re.findall(r"sleep (\d+); exec timeout (\d+)", text)
    assert [pod_s - sum(map(int, hook_s)), *probes_s] == [STOP_GRACE_S] * 3


def test_no_supervisor_kills_a_node_that_waits_for_pops() -> None:
    tunables = DEFAULT_TUNABLES
    assert tunables.supervisor_stop_s == tunables.embedded_stop_timeout_s == STOP_GRACE_S
    assert tunables.node_stop_s + POP_STOP_S < STOP_GRACE_S


def test_compose_requires_only_the_variables_that_its_instructions_export() -> None:
    """Compose 2.40 also evaluates a default that it does not use."""
    assert re.findall(r"\$\{(\w+):?\?", COMPOSE) == re.findall(r"export (\w+)=", COMPOSE)


def test_the_nodes_of_compose_do_not_build_one_tag() -> None:
    shared = COMPOSE.partition("x-node:")[2].partition("\n\n")[0]
    assert {"build", "image"} & set(re.findall(r"(?m)^  (\w+):", shared)) == {"build"}


def test_the_image_does_not_inherit_file_modes_from_the_checkout() -> None:
    stage = (ROOT / "conf/Dockerfile").read_text().rpartition("\nFROM ")[2]
    assert re.findall(r"(?m)^COPY [^-]\S* (\S+)", stage) == re.findall(r"(?m)^RUN chmod 644 (\S+)", stage)


def test_the_manual_installs_a_readable_package_and_keeps_its_dependencies() -> None:
    """Runs each command with stubs, under the umask that the tutorial sets."""
    manual = "\n".join(page.read_text() for page in (ROOT / "docs").rglob("*.md"))
    commands = re.findall(r"(?m)^(?:# )?([^`\n]*(?:venv /opt/|/opt/\S*pip install|pip install.* /usr/src/).*)", manual)
    assert commands
    for command in commands:
        script = f"umask 077; pip() {{ umask; }}; python3() {{ umask; }}; {command.replace('/opt/respkv/bin/', '')}"
        *during, after = subprocess.check_output(["sh", "-c", f"{script}; umask"], text=True).split()
        assert (set(during), after, "--force-reinstall" in command) == ({"0022"}, "0077", False), command
