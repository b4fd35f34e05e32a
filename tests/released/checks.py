"""Changes and checks the contents of a released data directory."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from respkv.cluster.map import NEWEST_VERSION
from tests.released import datatypes
from tests.released.workload import contents
from tests.support.cluster import NodeProcess, TestCluster, wait_until


def change(node: NodeProcess, expected: dict[str, Any]) -> dict[str, Any]:
    """Adds and overwrites keys, and returns the expected contents."""
    with node.client() as client:
        client.mset({"user:1": "changed", "added": "value"})
        assert client.incr("counter:1") == int(expected["keys"]["counter:1"][0]) + 1
        assert client.delete("user:2", "kept:2") == 2
        client.execute_command("ACL", "DELUSER", "alice")
    keys = {key: value for key, value in expected["keys"].items() if key not in ("user:2", "kept:2")}
    keys |= {"user:1": ["changed", -1], "added": ["value", -1]}
    keys["counter:1"] = [str(int(expected["keys"]["counter:1"][0]) + 1), -1]
    return expected | {
        "keys": keys,
        "users": [user for user in expected["users"] if not user.startswith("user alice ")],
    }


def assert_holds(node: NodeProcess, expected: dict[str, Any]) -> None:
    with node.client() as client:
        found = contents(client)
    assert found["users"] == expected["users"]
    assert found["keys"] == expected["keys"]
    if "datatypes" in expected:
        assert datatypes.contents(node) == expected["datatypes"]


def cluster_versions(nodes: Sequence[NodeProcess]) -> set[int]:
    return {int(node.info()["cluster_version"]) for node in nodes}


def wait_raised(nodes: Sequence[NodeProcess]) -> None:
    wait_until(lambda: cluster_versions(nodes) == {NEWEST_VERSION}, "the cluster has raised its version")


def use_newest_features(nodes: TestCluster, node: NodeProcess) -> list[list[str]]:
    """Writes through `node` what cluster version 1 lacks, on each shard. Returns reads that must each reply 1."""
    keys = [nodes.keys_of_shard(shard, 1, f"{node.name}:")[0] for shard in nodes.shard_ids]
    reads = []
    for key, other in zip(keys, [*keys[1:], keys[0]], strict=True):
        assert node.call("BF.ADD", f"{key}:filter", "item") == 1
        assert node.call("JSON.SET", f"{key}:document", "$", "[0]") == b"OK"
        assert node.call("SADD", f"{other}:source", "member") == 1
        assert node.call("RENAME", f"{other}:source", f"{key}:renamed") == b"OK"
        reads += [["BF.EXISTS", f"{key}:filter", "item"], ["JSON.ARRLEN", f"{key}:document"]]
        reads += [["EXISTS", f"{other}:source", f"{key}:renamed"], ["SISMEMBER", f"{key}:renamed", "member"]]
    return reads


def assert_reads(node: NodeProcess, reads: list[list[str]]) -> None:
    assert [read for read in reads if node.call(*read) != 1] == []
