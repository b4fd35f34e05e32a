"""`respkv recover` on directories that a released version has written."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.released.version import CURRENT, VERSION_1_PEERS, Program, cluster
from tests.support.cluster import wait_until
from tests.support.recovery import KEYS, read_keys, recover, wait_fenced, write_keys

pytestmark = pytest.mark.parametrize("version", VERSION_1_PEERS, ids=str)


def test_a_survivor_is_recovered_and_old_members_of_either_version_are_refused(
    released: Program, tmp_path: Path
) -> None:
    released.python("-m", "respkv", "cluster", str(tmp_path / "data"), "--init-only", "--shards", "3")
    with cluster(tmp_path / "data", released) as nodes:
        n1, n2, n3 = nodes.nodes
        write_keys(n1, KEYS)
        n1.call("ACL", "SETUSER", "alice", "on", timeout_s=30)
        nodes.wait_settled()
        assert "in use" in recover(n2.directory, "--yes", status=2)
        nodes.kill_all()
        configuration = (n2.directory / "respkv.toml").rename(n2.directory / "other.toml")
        assert "pass the node's configuration file" in recover(n2.directory, "--yes", status=2)
        assert "raise the cluster version to 2" in recover(configuration, "--yes", **n2.options)
        configuration.rename(n2.directory / "respkv.toml")

        CURRENT.run(n2)
        for node in (n1, n2, n3):
            node.start()
        write_keys(n1, ["old"])
        wait_until(lambda: "supports only cluster version 1" in n2.log(), "n2 refuses the old members")
        assert read_keys(n2) == KEYS
        for node in (n1, n3):
            node.kill()
            CURRENT.run(node)
            node.start()
            wait_fenced(node)
        n4 = nodes.join("n4")
        nodes.change("shard", "replicas", "2")
        assert read_keys(n4) == KEYS
        assert b"alice" in n4.call("ACL", "USERS")
