"""JSON and search, and the releases that support only cluster version 2."""

from __future__ import annotations

from pathlib import Path

import pytest

import respkv
from respkv.admin.client import ClientError
from respkv.cluster.map import NEWEST_VERSION
from tests.released import datatypes
from tests.released.version import CURRENT, VERSION_2_PEERS, Program, Version, cluster, restart, single
from tests.support.cluster import STABLE_LEADERS, NodeProcess, wait_until
from tests.support.recovery import recover

pytestmark = pytest.mark.parametrize("version", VERSION_2_PEERS, ids=str)

NEWER_FORMAT = f"written by a newer version of respkv (format {NEWEST_VERSION}; this version reads up to 2)"


def assert_refuses_documents(node: NodeProcess) -> None:
    for command in ("JSON.SET document $ 1", "FT.CREATE index SCHEMA field TAG"):
        with pytest.raises(ClientError, match=r"need cluster version 3; .* run `respkv change upgrade`"):
            node.call(*command.split())


def test_a_cluster_can_roll_back_until_its_version_is_raised(
    version: Version, released: Program, tmp_path: Path
) -> None:
    with cluster(version.unpack("cluster", tmp_path), released, start=False, **STABLE_LEADERS) as nodes:
        first, second, old = nodes.nodes
        CURRENT.run(first)
        CURRENT.run(second)
        nodes.start()
        expected = datatypes.contents(old)
        assert_refuses_documents(first)
        assert "an older release of respkv runs on n3" in nodes.operate("change", "upgrade", "--yes").stderr
        check_users_are_shared(first, old)
        restart(nodes, second, released)  # the refused upgrade has marked nothing
        assert datatypes.contents(second) == expected

        restart(nodes, second, CURRENT)
        old.kill()
        wait_until(lambda: not first.is_connected_to("n3"), "n3 is seen as down")
        nodes.change("change", "upgrade", "--dead", "n3")
        assert second.call("JSON.SET", "document", "$", "[1]") == b"OK"

        old.start()
        wait_until(lambda: "n3 supports only cluster version 2" in first.log(), "the released node is refused")
        assert old.stop() == 0
        assert "Traceback" not in old.log()
        CURRENT.run(old)
        nodes.start()
        assert old.call("JSON.GET", "document") == b"[1]"
        nodes.assert_replicas_equal()

        joining = nodes.add_node("n4")
        released.run(joining)
        assert f"the cluster has version {NEWEST_VERSION}; upgrade respkv on the new node" in joining.startup_error()
        assert old.stop() == 0
        released.run(old)
        assert NEWER_FORMAT in old.startup_error()


def check_users_are_shared(current: NodeProcess, old: NodeProcess) -> None:
    """The release ignores rules about JSON and search, and keeps the others."""
    current.call("ACL", "SETUSER", "app", "on", "~*", "+@read", "+@json", "-ft.search")
    old.call("ACL", "SETUSER", "reader", "on", "~*", "+@read")
    wait_until(lambda: b"reader" in current.call("ACL", "USERS"), "the current node has the new user")
    for node in (current, old):
        assert node.call("ACL", "DRYRUN", "app", "GET", "key") == b"OK"
        assert b"no permissions" in node.call("ACL", "DRYRUN", "app", "SET", "key", "value")
    assert current.call("ACL", "DRYRUN", "reader", "JSON.GET", "key") == b"OK"
    assert b"no permissions" in current.call("ACL", "DRYRUN", "reader", "JSON.SET", "key", "$", "1")


def test_a_new_cluster_with_a_released_node_starts_at_version_2(released: Program, tmp_path: Path) -> None:
    with cluster(tmp_path / "data", start=False, **STABLE_LEADERS) as nodes:
        released.run(nodes["n3"])
        nodes.start()
        wait_until(lambda: {node.info()["cluster_version"] for node in nodes.nodes} == {"2"}, "the version is raised")
        assert_refuses_documents(nodes["n1"])


def test_a_single_node_keeps_its_version_until_it_is_raised(
    version: Version, released: Program, tmp_path: Path
) -> None:
    data = version.unpack("stopped", tmp_path)
    with single(data) as node:
        assert_refuses_documents(node)
        assert node.operate("change", "upgrade", "--yes").returncode == 0
        assert node.call("JSON.SET", "document", "$", "[1]") == b"OK"
    with pytest.raises(AssertionError, match="written by a newer version"):
        released.python("-m", "respkv", "check", str(data))
    with respkv.Server(data) as server, server.client() as client:
        assert client.json().get("document") == [1]


def test_a_recovery_keeps_version_2(version: Version, released: Program, tmp_path: Path) -> None:
    with cluster(version.unpack("cluster", tmp_path), start=False) as nodes:
        survivor = nodes["n1"]
        recover(survivor.directory / "respkv.toml", "--yes", **survivor.options)
        released.run(survivor)
        survivor.start()
        assert wait_until(survivor.info)["cluster_version"] == "2"
