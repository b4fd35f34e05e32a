"""`respkv change upgrade` on a cluster that a released version has founded."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from respkv.cluster.map import NEWEST_VERSION
from tests.crash.harness.writers import check, wait_for_progress, writing
from tests.released.load import wait_for_round, writing_collections
from tests.released.version import CURRENT, VERSION_1_PEERS, Program, cluster
from tests.support.cluster import STOP_S, NodeProcess, TestCluster, wait_until

pytestmark = pytest.mark.parametrize("version", VERSION_1_PEERS, ids=str)


def status(node: NodeProcess) -> Any:
    return json.loads(node.call("CLUSTER", "CHANGE", "STATUS"))


def versions(node: NodeProcess) -> list[int | None]:
    return [each["version"] for each in status(node)["nodes"]]


def test_the_version_is_raised_only_on_request_and_without_older_nodes(released: Program, tmp_path: Path) -> None:
    released.python("-m", "respkv", "cluster", str(tmp_path / "data"), "--init-only", "--shards", "3")
    with cluster(tmp_path / "data", released) as nodes:
        first, second, old = nodes.nodes
        first.call("SET", "key", "value")
        assert "older release" in nodes.operate("change", "upgrade", "--yes").stderr
        for node in (first, second):
            assert node.stop() == 0
            CURRENT.run(node)
            nodes.start()
        wait_until(lambda: versions(first) == [NEWEST_VERSION, NEWEST_VERSION, 1], "all nodes are connected")
        assert "an older release of respkv runs on n3" in nodes.operate("change", "upgrade", "--yes").stderr
        assert "respkv change upgrade" in nodes.operate("shard", "replicas", "1", "--yes").stderr

        assert second.stop() == 0
        released.run(second)  # the refused upgrade has marked nothing
        nodes.start()
        assert second.stop() == 0
        CURRENT.run(second)
        nodes.start()

        old.kill()
        wait_until(lambda: versions(first) == [NEWEST_VERSION, NEWEST_VERSION, None], "n3 is seen as down")
        assert "--dead n3" in nodes.operate("change", "upgrade", "--yes").stderr
        nodes.change("change", "upgrade", "--dead", "n3")
        wait_until(lambda: status(second)["version"] == NEWEST_VERSION, "n2 has the new map")
        nodes.join("n4")
        wait_until(lambda: versions(first) == [NEWEST_VERSION, NEWEST_VERSION, None, NEWEST_VERSION], "n4 is connected")
        nodes.change("node", "replace", "n3", "n4")

        assert second.stop() == 0
        released.run(second)
        second.start()
        assert second.process is not None
        assert second.process.wait(STOP_S) != 0
        assert wait_until(lambda: nodes["n4"].call("GET", "key")) == b"value"


def test_no_command_fails_during_an_upgrade_a_rollback_and_the_first_changes(released: Program, tmp_path: Path) -> None:
    released.python("-m", "respkv", "cluster", str(tmp_path / "data"), "--init-only", "--shards", "3")
    with cluster(tmp_path / "data", released) as nodes:
        first, second, third = founders = list(nodes.nodes)
        prefixes = [nodes.keys_of_shard(shard, 1)[0] for shard in range(nodes.shard_count)]
        with writing(founders, 1) as writers, writing_collections(founders, prefixes) as collection_writers:
            rollout = [(first, CURRENT), (second, CURRENT), (second, released), (first, released)]
            for node, program in [*rollout, *((node, CURRENT) for node in founders)]:
                assert node.stop() == 0, node.log()[-3000:]
                wait_for_progress([writer for writer in writers if writer.node is not node])
                program.run(node)
                nodes.start()
                wait_for_progress(writers)
            wait_until(lambda: versions(first) == [NEWEST_VERSION] * 3, "all nodes are connected")
            nodes.change("change", "upgrade")
            new = nodes.join("n4")
            wait_until(lambda: versions(first) == [NEWEST_VERSION] * 4, "n4 is connected")
            nodes.change("node", "replace", "n3", "n4")
            wait_until(lambda: not third.running, "n3 exits")
            wait_for_round(collection_writers[:2])
        assert [writer.errors for writer in writers] == [[], [], []]
        check(nodes, writers)
        for writer in collection_writers:
            writer.check(new)
        check_is_locked_out(nodes, second, released)


def check_is_locked_out(nodes: TestCluster, node: NodeProcess, released: Program) -> None:
    """The released program refuses `node`'s directory and leaves it intact. With an empty one, the peers refuse it."""
    peer = nodes.running[0]
    assert node.stop() == 0
    released.run(node)
    assert "node_cannot_start" in node.startup_error()

    logged = len(peer.log())
    node.options["DIR"] = str(node.directory / "empty")
    node.start()
    wait_until(lambda: "supports only cluster version 1" in peer.log()[logged:], "the released node is refused")
    assert not next(each for each in status(peer)["nodes"] if each["id"] == node.name)["is_alive"]
    node.kill()

    del node.options["DIR"]
    CURRENT.run(node)
    node.start()
    wait_until(node.answers, "the current version opens the directory")
    nodes.assert_replicas_equal()
