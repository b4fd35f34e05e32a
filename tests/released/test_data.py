"""Data directories of released versions open in place, keep their data and accept writes."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.released.checks import assert_holds, assert_reads, change, use_newest_features, wait_raised
from tests.released.version import LATEST, VERSIONS, Version, check_data, cluster, since, single, variant
from tests.support.cluster import ROOT, START_S, environment, free_ports


def directories(*names: str) -> pytest.MarkDecorator:
    """Runs a test on each of the data directories `names` that a version has.

    CI adds the restart, which doubles the cost, only to the latest release's first directory. Of an earlier release,
    it opens the first only if there is no other, and leaves out `killed`, since `powerless` was killed too.
    """
    found = [(version, name) for version in VERSIONS for name in names if name in version.contents()]
    found.remove((LATEST, names[0]))
    in_ci = [(version, name) for version, name in found if name != names[0] or (version, names[1]) not in found]
    in_ci = [(version, name) for version, name in in_ci if name != "killed" or version == LATEST]
    cases = [(LATEST, names[0], True), *((*each, False) for each in in_ci), *(variant(*each, True) for each in found)]
    return pytest.mark.parametrize(("version", "name", "restarts"), cases, ids=str)


@directories("stopped", "killed", "powerless", "rocksdb")
def test_a_node_keeps_released_data_and_accepts_new_writes(
    version: Version, name: str, restarts: bool, tmp_path: Path
) -> None:
    data, expected = version.unpack(name, tmp_path), version.contents()[name]
    options = {"ENGINE": "rocksdb"} if name == "rocksdb" else {}
    check_data(data)
    with single(data, **options) as node:
        assert_holds(node, expected)
        expected = change(node, expected)
        wait_raised([node])
        if not restarts:
            return
        assert_holds(node, expected)
        assert node.stop() == 0
    check_data(data)
    with single(data, **options) as node:
        assert_holds(node, expected)


@directories("cluster", "resharded")
def test_a_cluster_keeps_released_data_and_accepts_new_writes(
    version: Version, name: str, restarts: bool, tmp_path: Path
) -> None:
    directory, expected = version.unpack(name, tmp_path), version.contents()[name]
    with cluster(directory, start=False) as nodes:
        nodes.shard_ids = [0, 2, 3] if name == "resharded" else [0, 1, 2]
        nodes.start()
        assert_holds(nodes.nodes[-1], expected)
        expected = change(nodes.nodes[0], expected)
        wait_raised(nodes.nodes)
        reads = use_newest_features(nodes, nodes.nodes[1])
        assert_reads(nodes.nodes[-1], reads)
        nodes.assert_replicas_equal()
        if not restarts:
            return
        nodes.stop()
        for node in nodes.nodes:
            check_data(node.directory)
        nodes.start()
        for node in nodes.nodes:
            assert_holds(node, expected)
            assert_reads(node, reads)


def without_hints(data: Path) -> None:
    hints = list(data.glob("shard-*/*.hint"))
    assert hints
    for hint in hints:
        hint.unlink()


def with_torn_logs(data: Path) -> None:
    """Simulates that the last bytes of each shard's newest file never reached the disk."""
    for shard in data.glob("shard-*"):
        newest = max(shard.glob("*.data"))
        written = newest.read_bytes()
        last = len(written.rstrip(b"\0"))
        newest.write_bytes(written[: last - 3].ljust(len(written), b"\0"))


@since("0.1.0")
@pytest.mark.parametrize("harm", [without_hints, with_torn_logs])
def test_a_node_recovers_released_data_from_incomplete_files(
    version: Version, harm: Callable[[Path], None], tmp_path: Path
) -> None:
    data = version.unpack("killed", tmp_path)
    harm(data)
    with single(data) as node:
        assert_holds(node, version.contents()["killed"])


@since("0.1.0")
def test_a_read_only_directory_is_refused_and_left_unchanged(version: Version, tmp_path: Path) -> None:
    data = version.unpack("stopped", tmp_path)
    files = {path: path.read_bytes() for path in data.rglob("*") if path.is_file()}
    for path in (data, *data.rglob("*")):
        path.chmod(0o555 if path.is_dir() else 0o444)
    # Root bypasses file permissions unless this capability is dropped.
    prefix = ["setpriv", "--bounding-set=-dac_override"] if os.geteuid() == 0 else []
    command = [*prefix, sys.executable, "-m", "respkv", "server", "--dir", str(data), "--port", str(free_ports(1))]
    done = subprocess.run(command, capture_output=True, text=True, timeout=START_S, cwd=ROOT, env=environment({}))
    assert done.returncode == 2
    assert done.stderr == f"respkv: dir: {data}: not readable and writable by this user; change its owner or mode\n"
    assert {path: path.read_bytes() for path in data.rglob("*") if path.is_file()} == files
