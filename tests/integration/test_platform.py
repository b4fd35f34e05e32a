"""Tests that a node runs without Linux-specific calls and that only `respkv.system.platform` uses them."""

from __future__ import annotations

import fcntl
import os
import re
import resource
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from platform import libc_ver
from types import SimpleNamespace

import pytest
import redis

import respkv
from respkv.system import platform
from tests.docs.cli import subcommands
from tests.support.cluster import free_ports, wait_until
from tests.support.wire import Wire

LINUX_ONLY = {
    "time": ["CLOCK_BOOTTIME"],
    "errno": ["EUCLEAN", "EREMOTEIO", "ENOMEDIUM", "EBADFD", "ENONET", "ENOKEY"],
    "os": [
        "fdatasync", "posix_fallocate", "posix_fadvise", "POSIX_FADV_WILLNEED", "POSIX_FADV_DONTNEED", "RWF_NOWAIT",
        "sched_getaffinity", "sched_setaffinity", "O_DIRECT", "O_TMPFILE", "O_PATH", "O_NOATIME", "pipe2", "eventfd",
        "memfd_create", "pidfd_open", "copy_file_range", "splice", "getxattr", "setxattr", "listxattr", "getresuid",
    ],
    "socket": ["TCP_KEEPIDLE", "TCP_CORK", "TCP_INFO", "TCP_QUICKACK", "TCP_USER_TIMEOUT", "SO_PEERCRED"],
    "select": ["epoll"],
    "signal": ["sigwaitinfo", "sigtimedwait", "pidfd_send_signal", "SIGRTMIN", "SIGPWR"],
    "mmap": ["MAP_POPULATE", "MADV_HUGEPAGE", "MADV_NOHUGEPAGE", "MADV_DONTFORK", "MADV_DONTDUMP"],
    "resource": ["RUSAGE_THREAD", "prlimit"],
    "fcntl": ["F_SETLEASE", "F_SETPIPE_SZ", "F_GETPIPE_SZ"],
}  # fmt: skip

# Runs at the start of each Python process: removes the names above and the C functions of Linux, and hides /proc.
SITECUSTOMIZE = f"""
import ctypes, importlib, pathlib, sys, types
for module, names in {LINUX_ONLY!r}.items():
    for name in names:
        vars(importlib.import_module(module)).pop(name, None)

from respkv.system import platform
platform.sys = types.SimpleNamespace(platform="darwin")
portable = ("gmtime_r", "strftime", "strptime", "timegm")
libc = types.SimpleNamespace(**{{name: getattr(ctypes.CDLL(None), name) for name in portable}})
platform._libc = lambda: libc
peak = platform.peak_resident_bytes
platform.peak_resident_bytes = lambda: peak() * 1024  # this kernel still counts in KiB

def hide_proc(event, args):
    if event in ("open", "os.scandir", "os.listdir") and str(args[0]).startswith("/proc"):
        raise FileNotFoundError(2, "No such file or directory", str(args[0]))

sys.addaudithook(hide_proc)
pathlib.Path(__file__).with_name("loaded").touch()
"""


IMPORT_ALL = """
import importlib, pkgutil, respkv
for module in pkgutil.walk_packages(respkv.__path__, "respkv."):
    try:
        module.name.endswith("__main__") or importlib.import_module(module.name)
    except ModuleNotFoundError as error:
        assert error.name in ("rocksdict", "usearch", "obstore", "lupa")
"""


@pytest.fixture
def without_linux(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    (tmp_path / "sitecustomize.py").write_text(SITECUSTOMIZE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    yield
    assert (tmp_path / "loaded").exists()


def test_only_the_platform_module_uses_names_of_linux() -> None:
    names = re.compile("|".join(rf"\b{module}\.({'|'.join(names)})\b" for module, names in LINUX_ONLY.items()))
    sources = Path(respkv.__file__).parent.rglob("*.py")
    assert [path for path in sources if names.search(path.read_text())] == [Path(platform.__file__)]


@pytest.mark.slow
@pytest.mark.usefixtures("without_linux")
def test_every_module_loads_without_linux_calls() -> None:
    subprocess.run([sys.executable, "-c", IMPORT_ALL], check=True)


class Commands:
    """Runs `respkv` in `directory`, and records the subcommands that have run."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.lines: list[str] = []
        self._directory, self._stack = directory, stack

    def start(self, line: str) -> subprocess.Popen[str]:
        self.lines.append(f"respkv {line} ")
        with (self._directory / f"{len(self.lines)}.log").open("w") as log:
            command = [sys.executable, "-m", "respkv", *line.split()]
            process = subprocess.Popen(
                command, cwd=self._directory, stdin=subprocess.DEVNULL, stdout=log, stderr=log, text=True
            )
        self._stack.callback(self.stop, process)
        return process

    def stop(self, process: subprocess.Popen[str]) -> None:
        process.terminate()
        process.wait(120)

    def run(self, line: str, *statuses: int) -> None:
        status = self.start(line).wait(300)
        assert status in (statuses or (0,)), (self._directory / f"{len(self.lines)}.log").read_text()

    def succeeds(self, line: str) -> bool:
        return self.start(line).wait(300) == 0


@pytest.mark.campaign
@pytest.mark.usefixtures("without_linux")
def test_every_command_works_without_linux_calls(tmp_path: Path) -> None:
    port, other = free_ports(4), free_ports(1)
    url, other_url = f"--url 127.0.0.1:{port}", f"--url 127.0.0.1:{other}"
    with ExitStack() as stack:
        commands = Commands(tmp_path, stack)
        cluster = commands.start(f"cluster data --nodes 4 --shards 1 --replicas 1 --port {port}")
        commands.start(f"server --dir other --port {other}")
        wait_until(lambda: commands.succeeds(f"health {url}") and commands.succeeds(f"health {other_url}"), "ready")
        stack.enter_context(redis.Redis(port=port)).set("key", "value")
        archiver = commands.start(f"backup run archive {url}")
        for line in ("status", "top --once", "config set timeout 0", "config get timeout", "export a.rdb"):
            commands.run(f"{line} {url}")
        commands.run(f"shell {url} GET key")
        commands.run(f"import a.rdb {other_url}")
        commands.run(f"compare 127.0.0.1:{other} {url}")
        wait_until(lambda: commands.succeeds("restore archive --to b.rdb"), "the archive can be restored")
        commands.run("backup changes archive")
        commands.stop(archiver)
        for line in ("backup list archive", "backup verify archive", f"backup forget {url}"):
            commands.run(line)
        for line in ("keyslot key", "example config", "reset-users data/node-1"):
            commands.run(line)
        changes = ["shard move 0 n1 n2", "node replace n2 n3", "shard add", "shard rebalance", "shard remove 1"]
        for line in (*changes, "node remove n4", "shard replicas 2", "change upgrade"):
            commands.run(f"{line} --yes {url}")
        for line in ("verify", "change status"):
            commands.run(f"{line} {url}")
        for line in ("change cancel", f"node address n3 127.0.0.1:{port + 2}"):  # there is nothing to do
            commands.run(f"{line} --yes {url}", 0, 1)
        commands.stop(cluster)
        for line in ("check data/node-1", "recover data/node-1 --yes", "convert data/node-1 --to rocksdb"):
            commands.run(line)
    assert not [path.name for path in tmp_path.rglob("*.log") if "Traceback" in path.read_text(errors="replace")]
    assert [name for name, _ in subcommands() if not any(line.startswith(f"{name} ") for line in commands.lines)] == []


@pytest.mark.slow
@pytest.mark.usefixtures("without_linux")
def test_an_embedded_server_keeps_its_data_without_linux_calls(tmp_path: Path) -> None:
    server = respkv.Server(tmp_path / "data", segment_bytes="1mb")
    with server, server.client() as client:
        for number in range(40):
            client.set(f"key:{number % 4}", b"%d " % number * 30_000)
        info = client.info("everything")
        assert info["used_memory_rss"] > 1 << 20
        assert info["used_cpu_user_main_thread"] > 0
    with server, server.client() as client:
        assert client.get("key:3") == b"39 " * 30_000


def test_syncs_use_fullfsync_where_fdatasync_is_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    calls = []
    monkeypatch.delattr(os, "fdatasync")
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", lambda *args: calls.append(args))
    platform.sync_data(7)
    platform.sync_all(8)
    assert calls == [(7, 51), (8, 51)]


def test_file_fallbacks_never_shorten_a_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "posix_fallocate")
    monkeypatch.delattr(os, "posix_fadvise")
    monkeypatch.delattr(fcntl, "F_SETLEASE")
    path = tmp_path / "file"
    path.write_bytes(b"data")
    with path.open("r+b") as file:
        platform.allocate(file.fileno(), 6)
        platform.allocate(file.fileno(), 2)
        platform.prefetch(file.fileno(), 0, 6)
        assert platform.is_open_elsewhere(file.fileno()), "otherwise a merge truncates a file that a reader has open"
    assert path.read_bytes() == b"data\0\0"


def test_the_descriptor_limit_falls_back_to_open_max(monkeypatch: pytest.MonkeyPatch) -> None:
    def setrlimit(_resource: int, limits: tuple[int, int]) -> None:
        if limits[0] > 10_240:
            raise ValueError("current limit exceeds maximum limit")

    monkeypatch.setattr(resource, "getrlimit", lambda _resource: (256, resource.RLIM_INFINITY))
    monkeypatch.setattr(resource, "setrlimit", setrlimit)
    assert platform.raise_descriptor_limit(1 << 20) == 10_240


@pytest.mark.parametrize("system", ["linux", "darwin"])
def test_data_ranges_cover_all_data(system: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(platform, "sys", SimpleNamespace(platform=system))
    with (tmp_path / "sparse").open("w+b") as file:
        file.truncate(4 << 20)
        for offset in (10, 2 << 20):
            os.pwrite(file.fileno(), b"data", offset)
        ranges = list(platform.data_ranges(file.fileno(), 5, 4 << 20))
        found = b"".join(os.pread(file.fileno(), end - start, start) for start, end in ranges)
        assert found.replace(b"\0", b"") == b"datadata"
        assert system == "linux" or ranges == [(5, 4 << 20)]
        assert list(platform.data_ranges(file.fileno(), 5, 5)) == []


@pytest.mark.slow
@pytest.mark.skipif(libc_ver()[0] != "glibc", reason="other allocators have other rules")
def test_repeated_large_replies_reuse_their_memory() -> None:
    with respkv.Server() as server, server.client() as client, ExitStack() as stack:
        client.set("value", bytes(20_000))
        pid, faults = client.info("server")["process_id"], []
        wires = [stack.enter_context(Wire(server.port)) for _ in range(50)]
        for _ in range(10):
            os.kill(pid, signal.SIGSTOP)  # so that it finds all requests waiting, as a busy node does
            for wire in wires:
                wire.send(["MGET", *["value"] * 10])
            os.kill(pid, signal.SIGCONT)
            assert all(len(wire.reply()) == 10 for wire in wires)
            faults.append(int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[7]))
    assert faults[-1] - faults[1] < 8 * 50 * 10  # each reply has 50 pages
