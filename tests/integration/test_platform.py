"""Tests that a node runs without Linux-specific calls and that only `respkv.system.platform` uses them."""

from __future__ import annotations

import fcntl
import os
import resource
from pathlib import Path
from types import SimpleNamespace

import pytest

import respkv
from respkv.system import platform

LINUX_ONLY = {
    "time": ["CLOCK_BOOTTIME"],
    "os": ["fdatasync", "posix_fallocate", "posix_fadvise", "POSIX_FADV_WILLNEED", "sched_getaffinity"],
    "socket": ["TCP_KEEPIDLE", "TCP_CORK", "TCP_INFO"],
    "resource": ["RUSAGE_THREAD"],
    "fcntl": ["F_SETLEASE"],
}

# Runs at the start of each Python process: removes the names above and makes everything under /proc look absent.
SITECUSTOMIZE = f"""
import asyncio, importlib, pathlib, sys
for module, names in {LINUX_ONLY!r}.items():
    for name in names:
        delattr(importlib.import_module(module), name)

def hide_proc(event, args):
    if event in ("open", "os.scandir", "os.listdir") and str(args[0]).startswith("/proc"):
        raise FileNotFoundError(2, "No such file or directory", str(args[0]))

sys.addaudithook(hide_proc)
pathlib.Path(__file__).with_name("loaded").touch()
"""


@pytest.mark.slow
def test_an_embedded_server_keeps_its_data_without_linux_calls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "sitecustomize.py").write_text(SITECUSTOMIZE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    server = respkv.Server(tmp_path / "data", segment_bytes="1mb")
    with server, server.client() as client:
        assert (tmp_path / "loaded").exists()
        for number in range(40):
            client.set(f"key:{number % 4}", b"%d " % number * 30_000)
        info = client.info("everything")
        assert info["used_memory_rss"] > 1 << 20
        assert info["used_cpu_user_main_thread"] > 0
        assert info["total_net_input_bytes"] == 0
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
