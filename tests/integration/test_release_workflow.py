"""Runs the steps in .ci/release against a local node and a fake `gh`, and lints the workflows."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from respkv.constants.version import __version__
from tests.support.cluster import ROOT, START_S, running_cluster
from tests.support.deployment import TOOLS
from tests.support.machines import require

# Keeps one release in the directory `release`. A call fails if its arguments contain $FAIL.
FAKE_GH = """#!/bin/sh -e
case $* in *"${FAIL:-nothing}"*) exit 1 ;; esac
case $* in
    "release list "*) [ ! -d release ] || cat is_draft ;;
    "release create v1.2.3 --draft "*) mkdir release; echo true >is_draft ;;
    "release view v1.2.3 "*) ls release ;;
    "release upload v1.2.3 --clobber "*) shift 4; cp "$@" release ;;
    "release edit v1.2.3 --draft=false") echo false >is_draft ;;
    *) exit 1 ;;
esac
"""
CHART = "respkv-1.2.3.tgz"
PYSYNCOBJ = "pysyncobj-0.3.17-py3-none-any.whl"


def release(root: Path, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    command, env = [ROOT / ".ci/release", *arguments], {"PATH": f"{root}/bin:{os.environ['PATH']}", **variables}
    return subprocess.run(command, cwd=root, env=env, capture_output=True, text=True, timeout=START_S)


def write(file: Path, text: str) -> Path:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)
    return file


def publish(root: Path, content: str, fail: str = "") -> bool:
    write(root / "bin/gh", FAKE_GH).chmod(0o755)
    for name in (CHART, PYSYNCOBJ):
        write(root / "dist" / name, content)
    return release(root, "publish", "v1.2.3", FAIL=fail).returncode == 0


def published(root: Path) -> str | None:
    """Returns the content of the published file after verifying its checksum, or None if nothing is public."""
    if not (root / "release").exists() or (root / "is_draft").read_text() == "true\n":
        return None
    checked = subprocess.check_output(["sha256sum", "--check", "SHA256SUMS"], cwd=root / "release", text=True)
    assert checked.splitlines() == [f"{CHART}: OK", f"{PYSYNCOBJ}: OK"]
    return (root / "release" / CHART).read_text()


def test_the_chart_has_the_version_of_the_package() -> None:
    done = release(ROOT, "check", f"v{__version__}")
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("field", ["__version__", "version", "appVersion"])
def test_a_version_that_differs_from_the_tag_is_named(field: str, tmp_path: Path) -> None:
    versions = dict.fromkeys(("__version__", "version", "appVersion"), "1.2.3") | {field: "1.2.30"}
    write(tmp_path / "respkv/constants/version.py", '__version__ = "{__version__}"\n'.format_map(versions))
    chart = 'apiVersion: v2\nversion: {version} # comment\nappVersion: "{appVersion}"\n'
    write(tmp_path / "conf/chart/Chart.yaml", chart.format_map(versions))
    done = release(tmp_path, "check", "v1.2.3")
    assert done.returncode == 1
    assert done.stderr.startswith(f"respkv: {field} in ")


def test_the_smoke_test_passes_only_if_the_node_accepts_a_write(tmp_path: Path) -> None:
    with running_cluster(tmp_path, nodes=1, shards=1) as cluster:
        port = str(cluster["n1"].port)
        assert release(tmp_path, "smoke", port).returncode == 0
        cluster["n1"].call("CONFIG", "SET", "maxmemory", "1")
        done = release(tmp_path, "smoke", port, "0")
        assert done.returncode == 1
        assert "-OOM" in done.stderr
    assert release(tmp_path, "smoke", port, "0").returncode == 1


def test_a_second_run_does_not_change_a_published_release(tmp_path: Path) -> None:
    assert publish(tmp_path, "first")
    assert publish(tmp_path, "second")
    assert not publish(tmp_path, "third", fail="view")
    assert published(tmp_path) == "first"


@pytest.mark.parametrize("fail", ["release list", "create", CHART, "SHA256SUMS", "edit"])
def test_a_failed_run_publishes_nothing_and_can_be_repeated(fail: str, tmp_path: Path) -> None:
    assert not publish(tmp_path, "first", fail)
    assert published(tmp_path) is None
    assert publish(tmp_path, "second")
    assert published(tmp_path) == "second"


def test_a_release_that_was_published_by_hand_gets_its_files(tmp_path: Path) -> None:
    (tmp_path / "release").mkdir()
    write(tmp_path / "is_draft", "false\n")
    assert not publish(tmp_path, "first", fail=CHART)
    assert publish(tmp_path, "second")
    assert published(tmp_path) == "second"


@pytest.mark.campaign
def test_actionlint_accepts_all_workflows() -> None:
    require(str(TOOLS / "actionlint"))
    command = [TOOLS / "actionlint", *(ROOT / ".github/workflows").iterdir()]
    env = {"PATH": f"{TOOLS}:{os.environ['PATH']}"}  # actionlint runs shellcheck if it finds it
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=START_S)
    assert done.returncode == 0, done.stdout + done.stderr
