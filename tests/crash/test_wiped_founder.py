"""A founding node loses its disk after its single-replica shard has changed members. Its configuration is outdated."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

from respkv.node.manifest import ACCEPT_DATA_LOSS
from tests.crash.directories import replace_directory, save, startup_error
from tests.support.cluster import START_S, running_cluster, wait_until


@pytest.mark.parametrize(
    ("nodes", "change", "accepts_loss"),
    [(2, "move 1 n2 n1", False), (2, "move 1 n2 n1", True), (3, "replicas 3", False)],
)
def test_a_wiped_founder_does_not_found_its_shard_again(
    tmp_path: Path, nodes: int, change: str, accepts_loss: bool
) -> None:
    with running_cluster(tmp_path, nodes=nodes, shards=2, replicas=1) as cluster:
        n1, n2 = cluster["n1"], cluster["n2"]
        (key,) = cluster.keys_of_shard(1, 1)
        n1.call("SET", key, "value", timeout_s=START_S)
        assert 1 in n2.shards()
        cluster.change("shard", *change.split())
        n2.kill()
        for directory in n2.directory.glob("*/"):
            shutil.rmtree(directory)
        if accepts_loss:
            (n2.directory / ACCEPT_DATA_LOSS).touch()
        logged = len(n2.log())
        n2.start()

        assert wait_until(lambda: [n2.call("GET", key)]) == [b"value"]
        before_refill = re.split("replica_dropped|replica_repaired", n2.log()[logged:])[0]
        assert "leader_elected" not in before_refill  # afterwards, leadership may return to it
        if nodes == 3:
            wait_until(lambda: n2.shards().get(1, {}).get("keys") == "1", "n2 is refilled")
        assert n1.call("GET", key, timeout_s=START_S) == b"value"


def test_a_backup_from_before_a_move_is_refused_despite_the_override(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "cluster", nodes=2, shards=2, replicas=1) as cluster:
        n1, n2 = cluster["n1"], cluster["n2"]
        (key,) = cluster.keys_of_shard(1, 1)
        n1.call("SET", key, "old", timeout_s=START_S)
        n2.stop()
        backup = save(n2.directory, tmp_path / "backup")
        cluster.start()
        wait_until(lambda: n1.is_connected_to("n2"), "n1 is connected to n2")
        cluster.change("shard", "move", "1", "n2", "n1")
        n1.call("SET", key, "new", timeout_s=START_S)
        n2.kill()
        replace_directory(n2, backup)
        (n2.directory / ACCEPT_DATA_LOSS).touch()
        for _ in range(2):
            assert "before shard 1 was moved" in startup_error(n2)
        assert n1.call("GET", key, timeout_s=START_S) == b"new"
