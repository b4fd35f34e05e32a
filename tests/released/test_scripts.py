"""The last release runs the scripts that current nodes have stored, and keeps the marks of SCRIPT LOAD."""

from __future__ import annotations

from hashlib import sha1
from pathlib import Path

import pytest

from tests.released.version import CURRENT, Program, cluster, restart
from tests.support.cluster import NodeProcess, wait_until

pytestmark = pytest.mark.campaign

KEYS = "a", "b"  # on different shards


def erase(node: NodeProcess) -> str:
    node.call("BGREWRITEAOF")
    wait_until(lambda: node.info()["aof_rewrite_in_progress"] == "0", "the erasure has ended")
    return node.info()["aof_last_bgrewrite_status"]


def test_a_loaded_script_survives_a_rollback_and_an_erasure(released: Program, tmp_path: Path) -> None:
    released.python("-m", "respkv", "cluster", str(tmp_path / "data"), "--init-only", "--shards", "3")
    with cluster(tmp_path / "data", CURRENT) as nodes:
        first, old, _ = nodes.nodes
        loaded, sent = first.call("SCRIPT", "LOAD", "return 1"), sha1(b"return 2", usedforsecurity=False).hexdigest()
        restart(nodes, old, released)
        nodes.transfer_leadership(old)
        assert first.call("EVAL", "return 2", "1", KEYS[0]) == 2
        assert erase(first) == "err"
        assert [first.call("EVALSHA", sha, "1", key) for key in KEYS for sha in (loaded, sent)] == [1, 2, 1, 2]
        restart(nodes, old, CURRENT)
        assert erase(first) == "ok"
        assert first.call("SCRIPT", "EXISTS", loaded, sent) == [1, 0]
        for node in nodes.nodes:
            assert "peer_link_broken" not in node.log()
