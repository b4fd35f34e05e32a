"""Runs programs under the restrictions of the units in conf/, without systemd.

An upgrade keeps the installed unit, so a program gets the restrictions of today's unit and of all released ones
together. A *forbidden call* is a system call outside their `SystemCallFilter`. Under the released units it kills the
process. Here it does too, and it fails the test, even if a child process made it and the parent recovers.
"""

from __future__ import annotations

import ctypes
import json
import os
import re
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import uuid
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, NoReturn, Self

import pytest

from tests.released.version import VERSIONS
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
def _services(unit: str) -> list[Section]:
    """Today's version of a unit, followed by the released ones."""
    texts = [(ROOT / "conf" / unit).read_text()]
    for version in VERSIONS:
        if _output("git", "-C", ROOT, "ls-tree", version.commit, f"conf/{unit}"):
            texts.append(_output("git", "-C", ROOT, "show", f"{version.commit}:conf/{unit}"))
    services = [parse_section(text) for text in texts]
    unknown = set().union(*services) - set(f"{_APPLIED} {_PRIVILEGED} {_NO_RESTRICTIONS}".split())
    assert not unknown, f"{unit} has directives that {__name__} must apply or list: {unknown}"
    return services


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


def allowed_calls(unit: str) -> set[str]:
    filters = [service["SystemCallFilter"] for service in _services(unit) if "SystemCallFilter" in service]
    return set.intersection(*(_expand(["@default", *names]) for names in filters))


@cache
def libseccomp() -> ctypes.CDLL:
    try:
        library = ctypes.CDLL("libseccomp.so.2")
    except OSError:
        _skip_or_fail("not installed: libseccomp")
    library.seccomp_syscall_resolve_num_arch.restype = ctypes.c_char_p
    return library


def _settings(unit: str, state: Path, scratch: Path) -> dict[str, Any]:
    """The strictest value of each restriction, in the form that the launcher takes."""
    services = _services(unit)

    def any_has(name: str, value: str = "yes") -> bool:
        return any(service.get(name) == [value] for service in services)

    def common(name: str) -> set[str]:
        return set.intersection(*(set(service[name]) for service in services if name in service))

    writable = {path: path for path in set.intersection(*(set(each.get("ReadWritePaths", ())) for each in services))}
    if common("StateDirectory"):
        writable[str(state)] = str(state)
    if any_has("PrivateTmp"):
        writable |= {path: tempfile.mkdtemp(dir=scratch) for path in ("/tmp", "/var/tmp")}
    return {
        "calls": sorted(allowed_calls(unit)),
        "missing_calls": [call for name, call in _DISABLED_CALLS.items() if any_has(name)],
        "families": [getattr(socket, name) for name in common("RestrictAddressFamilies")],
        "denies_write_execute": any_has("MemoryDenyWriteExecute"),
        "is_read_only": any_has("ProtectSystem", "strict"),
        "writable": writable,
        "hidden": ["/home", "/root", "/run/user"] * any_has("ProtectHome") + ["/dev"] * any_has("PrivateDevices"),
        "hides_proc": any_has("ProcSubset", "pid"),
        "spare_directory": tempfile.mkdtemp(dir=scratch),
        "umask": int(services[0]["UMask"][0], 8),
        "environment": dict(word.split("=", 1) for word in services[0].get("Environment", ())),
    }


class _Notification(ctypes.Structure):
    """The start of `struct seccomp_notif`."""

    _fields_ = (
        ("id", ctypes.c_uint64),
        ("thread", ctypes.c_uint32),
        ("flags", ctypes.c_uint32),
        ("call", ctypes.c_int),
    )


class Sandbox:
    """A context manager that restricts programs, and fails at its end if one has made a forbidden call.

    The programs can read `directory` and this installation of respkv, even below /tmp or /home.

    Attributes:
        forbidden: each forbidden call so far, with the command line of its process.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.forbidden: list[tuple[str, str]] = []
        self._library = libseccomp()
        self._address = f"\0respkv-sandbox-{uuid.uuid4()}"
        self._monitor = threading.Thread(target=self._watch, daemon=True)

    def __enter__(self) -> Self:
        _output("unshare", "--map-root-user", "--mount", "true")
        self._channel = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._channel.bind(self._address)
        self._monitor.start()
        return self

    def __exit__(self, *_error: object) -> None:
        with self._channel:
            self._channel.sendto(b"\0", self._address)
            self._monitor.join()
        assert not self.forbidden, f"the units forbid these calls: {self.forbidden}"

    def prefix(self, unit: str, state: Path) -> list[str]:
        """The words that run a command under `unit`, with `state` in place of its state directory."""
        scratch = self.directory / "scratch"
        for path in (state, scratch):
            path.mkdir(exist_ok=True)
        visible = [str(ROOT), sys.prefix, sys.base_prefix, str(self.directory)]
        settings = _settings(unit, state, scratch) | {"visible": visible, "monitor": self._address}
        return [sys.executable, "-IS", str(_LAUNCHER), json.dumps(settings)]

    def _watch(self) -> None:
        """Receives each filter's descriptor from its launcher, until a message has none."""
        poller, filters = select.poll(), set()
        poller.register(self._channel, select.POLLIN)
        while True:
            for fd, events in poller.poll():
                if fd not in filters:
                    if not (received := socket.recv_fds(self._channel, 1, 1)[1]):
                        for each in filters:
                            os.close(each)
                        return
                    filters.add(received[0])
                    poller.register(received[0], select.POLLIN)
                elif events & select.POLLIN:
                    self._kill_caller(fd)
                else:  # its last process has exited
                    poller.unregister(fd)
                    filters.remove(fd)
                    os.close(fd)

    def _kill_caller(self, fd: int) -> None:
        request = ctypes.POINTER(_Notification)()
        assert self._library.seccomp_notify_alloc(ctypes.byref(request), None) == 0
        if self._library.seccomp_notify_receive(fd, request) == 0:  # otherwise a signal has interrupted the call
            thread, number, command = request.contents.thread, request.contents.call, b""
            with suppress(OSError):
                command = Path(f"/proc/{thread}/cmdline").read_bytes()
            name = self._library.seccomp_syscall_resolve_num_arch(0, number) or b"%d" % number
            self.forbidden.append((name.decode(), command.replace(b"\0", b" ").decode()[:200]))
            with suppress(ProcessLookupError):
                os.kill(thread, signal.SIGKILL)
        self._library.seccomp_notify_free(request, None)
