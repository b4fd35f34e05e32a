"""Runs programs under the restrictions of the units in conf/, without systemd.

A *forbidden call* is a system call outside a unit's `SystemCallFilter`. As under systemd, it fails with ENOSYS.
"""

from __future__ import annotations

import ctypes
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from functools import cache
from pathlib import Path
from typing import Any, NoReturn

import pytest

from tests.support.cluster import ROOT, START_S

NODE, ARCHIVER, FOLLOWER = UNITS = ("respkv.service", "respkv-backup.service", "respkv-standby.service")

_LAUNCHER = Path(__file__).with_name("sandbox.py")
_APPLIED = """CapabilityBoundingSet DynamicUser Environment MemoryDenyWriteExecute NoNewPrivileges PrivateDevices
    PrivateTmp ProcSubset ProtectHome ProtectProc ProtectSystem ReadWritePaths RestrictAddressFamilies StateDirectory
    SystemCallArchitectures SystemCallFilter UMask"""
# These deny what a user without capabilities can hardly do. Of the last two, only the calls that they disable apply.
_PRIVILEGED = """LockPersonality ProtectClock ProtectControlGroups ProtectHostname ProtectKernelLogs
    ProtectKernelModules ProtectKernelTunables RestrictRealtime RestrictNamespaces RestrictSUIDSGID"""
_NO_RESTRICTIONS = """EnvironmentFile ExecReload ExecStart LimitNOFILE LoadCredential OOMPolicy OOMScoreAdjust Restart
    RestartForceExitStatus RestartPreventExitStatus RestartSec SetCredential StateDirectoryMode SystemCallErrorNumber
    TimeoutStopSec Type User"""
# systemd cannot inspect the arguments of these calls, so it makes them fail with ENOSYS.
_DISABLED_CALLS = {"RestrictNamespaces": "clone3", "RestrictSUIDSGID": "openat2"}

Section = dict[str, list[str]]
"""The words of each directive in one section of a unit."""


def _skip_or_fail(reason: str) -> NoReturn:
    if os.environ.get("CI") == "true":
        pytest.fail(reason, pytrace=False)
    pytest.skip(reason)


def parse_section(unit: str, section: str = "Service") -> Section:
    directives: Section = {}
    for name, value in re.findall(r"(?m)^(\w+)=(.*)", unit.partition(f"\n[{section}]\n")[2].partition("\n[")[0]):
        directives.setdefault(name, []).extend(value.split())
    return directives


@cache
def _service(unit: str) -> Section:
    service = parse_section((ROOT / "conf" / unit).read_text())
    unknown = set(service) - set(f"{_APPLIED} {_PRIVILEGED} {_NO_RESTRICTIONS}".split())
    assert not unknown, f"{unit} has directives that {__name__} must apply or list: {unknown}"
    return service


def _output(program: str, *arguments: str | Path) -> str:
    if shutil.which(program) is None:
        _skip_or_fail(f"not installed: {program}")
    done = subprocess.run([program, *arguments], capture_output=True, text=True, timeout=START_S)
    if done.returncode:
        _skip_or_fail(f"{program} has failed: {done.stderr.strip()}")
    return done.stdout


@cache
def _call_groups() -> dict[str, list[str]]:
    listing = re.sub(r"#.*", "", _output("systemd-analyze", "syscall-filter"))
    return {name: members.split() for name, members in re.findall(r"(?m)^(@\S+)\n((?: .*\n)*)", listing)}


def _expand(names: Iterable[str]) -> set[str]:
    calls = set()
    for name in names:
        assert not name.startswith("~"), "only allow lists are supported"
        calls |= _expand(_call_groups()[name]) if name.startswith("@") else {name}
    return calls


def _settings(unit: str, state: Path, scratch: Path) -> dict[str, Any]:
    """The unit's restrictions, in the form that the launcher takes."""
    service = _service(unit)

    def has(name: str, value: str = "yes") -> bool:
        return service.get(name) == [value]

    writable = {path: path for path in service.get("ReadWritePaths", ())}
    if "StateDirectory" in service:
        writable[str(state)] = str(state)
    if has("PrivateTmp"):
        writable |= {path: tempfile.mkdtemp(dir=scratch) for path in ("/tmp", "/var/tmp")}
    disabled = {call for name, call in _DISABLED_CALLS.items() if has(name)}
    return {
        "calls": sorted(_expand(["@default", *service["SystemCallFilter"]]) - disabled),
        "families": [getattr(socket, name) for name in service["RestrictAddressFamilies"]],
        "denies_write_execute": has("MemoryDenyWriteExecute"),
        "is_read_only": has("ProtectSystem", "strict"),
        "writable": writable,
        "hidden": ["/home", "/root", "/run/user"] * has("ProtectHome") + ["/dev"] * has("PrivateDevices"),
        "hides_proc": has("ProcSubset", "pid"),
        "spare_directory": tempfile.mkdtemp(dir=scratch),
        "umask": int(service["UMask"][0], 8),
        "environment": dict(word.split("=", 1) for word in service.get("Environment", ())),
    }


class Sandbox:
    """Restricts programs. They can read `directory` and this installation of respkv, even below /tmp or /home."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        try:
            ctypes.CDLL("libseccomp.so.2")
        except OSError:
            _skip_or_fail("not installed: libseccomp")
        _output("unshare", "--map-root-user", "--mount", "true")

    def prefix(self, unit: str, state: Path) -> list[str]:
        """The words that run a command under `unit`, with `state` in place of its state directory."""
        scratch = self.directory / "scratch"
        for path in (state, scratch):
            path.mkdir(exist_ok=True)
        visible = [str(ROOT), sys.prefix, sys.base_prefix, str(self.directory)]
        settings = _settings(unit, state, scratch) | {"visible": visible}
        return [sys.executable, "-IS", str(_LAUNCHER), json.dumps(settings)]
