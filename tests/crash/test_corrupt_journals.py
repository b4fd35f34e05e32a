"""A start, `respkv check` and `respkv recover` agree on what a corrupt journal has lost."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from respkv.cli import check
from respkv.raft.segment import list_segments
from tests.support.cluster import running_cluster, wait_until
from tests.support.recovery import recover

VALUES = {f"key{number}": b"<value %d>" % number for number in range(6)}


def write(node) -> None:
    for key, value in VALUES.items():
        assert node.call("SET", key, value) == b"OK"


def corrupt(directory: Path, key: str) -> None:
    _, segment = list_segments(directory / "journal")[-1]
    with segment.open("r+b") as file:
        file.seek(file.read(1 << 20).index(VALUES[key]))
        file.write(b"!")


def checked(directory: Path, capsys: pytest.CaptureFixture[str]) -> tuple[int, str]:
    capsys.readouterr()
    return check.run(directory), capsys.readouterr().out


def test_three_nodes_restore_different_corrupt_entries_that_are_in_no_data_file(tmp_path, capsys):
    with running_cluster(tmp_path, shards=1) as cluster:
        write(cluster.nodes[0])
        cluster.assert_replicas_equal()
        for node in cluster.nodes:
            assert node.stop() == 0
        for node, key in zip(cluster.nodes, ("key0", "key2", "key5"), strict=True):
            corrupt(node.directory, key)
            assert "nothing is lost" in checked(node.directory, capsys)[1]
            shutil.rmtree(node.directory / "shard-0")
            assert "shard 0 lacks" in checked(node.directory, capsys)[1]
        cluster.start()
        for node in cluster.nodes:
            wait_until(lambda node=node: "journal_rewritten" in node.log(), "the entries are restored")
        assert cluster.nodes[0].call("MGET", *VALUES) == list(VALUES.values())
        cluster.kill_all()
        assert [checked(node.directory, capsys)[0] for node in cluster.nodes] == [0, 0, 0]


def test_a_single_node_that_lacks_an_entry_refuses_to_start_until_it_is_recovered(tmp_path, capsys):
    with running_cluster(tmp_path, nodes=1, shards=1, replicas=1) as cluster:
        (node,) = cluster.nodes
        write(node)
        assert node.stop() == 0
        corrupt(node.directory, "key3")
        shutil.rmtree(node.directory / "shard-0")
        for _ in range(2):
            assert "respkv recover" in node.startup_error()
            status, output = checked(node.directory, capsys)
            assert (status, "shard 0 lacks 1 of the entries" in output) == (1, True)
        assert "(incomplete)" in recover(node.directory, "--yes")
        cluster.start()
        expected = [*list(VALUES.values())[:3], None, None, None]
        wait_until(lambda: node.call("MGET", *VALUES) == expected, "the writes before the missing entry are served")
