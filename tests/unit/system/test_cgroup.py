"""How much memory and how many CPUs a process may use under the cgroup layouts of common container runtimes."""

from __future__ import annotations

import os
import resource
from pathlib import Path

import pytest

from respkv.system.cgroup import usable_cpus
from respkv.system.memory import usable_bytes

V2 = "31 23 0:27 {root} {tmp}/cg rw,nosuid - cgroup2 cgroup rw,nsdelegate\n"


def lay_out(tmp: Path, cgroup: str, mountinfo: str, files: dict[str, str], root: str = "/") -> None:
    (tmp / "cgroup").write_text(cgroup)
    (tmp / "mountinfo").write_text(mountinfo.format(root=root, tmp=tmp))
    for name, text in files.items():
        file = tmp / "cg" / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text + "\n")


MACHINE_BYTES = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
V1_MEMORY = "36 32 0:33 / {tmp}/cg rw,relatime - cgroup cgroup rw,memory\n"


@pytest.mark.parametrize(
    ("cgroup", "mountinfo", "files", "expected"),
    [
        ("0::/pod/box\n", V2, {"pod/memory.max": "1048576", "pod/box/memory.max": "max"}, 1 << 20),
        ("0::/pod/box\n", V2, {"pod/memory.max": "2097152", "pod/box/memory.max": "1048576"}, 1 << 20),
        ("0::/\n", V2, {"memory.max": "max"}, MACHINE_BYTES),
        ("0::/\n", V2, {}, MACHINE_BYTES),
        ("5:memory:/\n0::/\n", V1_MEMORY, {"memory.limit_in_bytes": "1048576"}, 1 << 20),
        ("5:memory:/\n0::/\n", V1_MEMORY, {"memory.limit_in_bytes": "9223372036854771712"}, MACHINE_BYTES),
    ],
)
def test_the_smallest_cgroup_limit_applies(
    cgroup: str, mountinfo: str, files: dict[str, str], expected: int, tmp_path: Path
) -> None:
    lay_out(tmp_path, cgroup, mountinfo, files)
    assert usable_bytes(tmp_path) == expected


@pytest.mark.parametrize("limited", [resource.RLIMIT_DATA, resource.RLIMIT_AS])
def test_a_resource_limit_applies(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limited: int) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (1 << 20 if kind == limited else resource.RLIM_INFINITY, 0))
    assert usable_bytes(tmp_path) == 1 << 20


def test_the_name_of_a_mount_may_have_any_bytes(tmp_path: Path) -> None:
    lay_out(tmp_path, "0::/\n", V2, {"memory.max": "1048576"})
    with (tmp_path / "mountinfo").open("ab") as table:
        table.write(b"40 23 0:40 / /media/\xe9t\xe9\r\x1c rw - vfat /dev/sdb1 rw\n")
    assert usable_bytes(tmp_path) == 1 << 20


V1_CPU = "35 32 0:32 / {tmp}/cg rw,relatime - cgroup cgroup rw,cpu,cpuacct\n"


@pytest.mark.parametrize(
    ("cgroup", "mountinfo", "files", "expected"),
    [
        ("0::/pod/box\n", V2, {"pod/cpu.max": "250000 100000", "pod/box/cpu.max": "max 100000"}, 2),
        ("0::/\n", V2, {"cpu.max": "50000 100000"}, 1),
        ("0::/\n", V2, {"cpu.max": "6400000 100000"}, 8),
        ("0::/\n", V2, {}, 8),
        ("4:cpu,cpuacct:/\n", V1_CPU, {"cpu.cfs_quota_us": "300000", "cpu.cfs_period_us": "100000"}, 3),
        ("4:cpu,cpuacct:/\n", V1_CPU, {"cpu.cfs_quota_us": "-1", "cpu.cfs_period_us": "100000"}, 8),
    ],
)
def test_the_cpu_count_respects_affinity_and_quotas(
    cgroup: str, mountinfo: str, files: dict[str, str], expected: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _pid: set(range(8)))
    lay_out(tmp_path, cgroup, mountinfo, files)
    assert usable_cpus(tmp_path) == expected
