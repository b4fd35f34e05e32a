"""A spare takes over from a killed node by itself. Clients of the other nodes get no error."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.crash.harness.growth import UNDISTURBED, status
from tests.crash.harness.writers import check, wait_for_progress, writing
from tests.support.cluster import running_cluster, wait_until

pytestmark = pytest.mark.campaign

OPTIONS = UNDISTURBED | {"CLUSTER_REPLACE_AFTER": "5", "JOURNAL_KEEP_BYTES": "0", "JOURNAL_SEGMENT_BYTES": "64kb"}


def test_a_spare_takes_over_from_a_killed_node_under_load(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "cluster", shards=3, **OPTIONS) as cluster:
        first, second, third = cluster.nodes
        spare = cluster.join("n4")
        with writing([second, third, spare], 1) as writers:
            with second.client() as client:
                client.mset({f"bulk:{number}": bytes(2000) for number in range(1000)})
            first.kill()  # it coordinates changes
            wait_until(lambda: "shards 0, 1, 2 tolerate no further" in second.operate("status").stdout, "n1 is down")
            wait_until(lambda: status(second)["last_change"], "the replacement has ended")
            shown = " ".join(second.operate("change", "status").stdout.split())
            assert "the last one, `replace the replicas of n1`, has completed" in shown
            assert "n1 holds no replica" in shown
            assert [sorted(shard["voters"]) for shard in status(second)["shards"]] == [["n2", "n3", "n4"]] * 3
            wait_for_progress(writers)

            first.start()
            wait_until(lambda: not list(first.directory.rglob("shard-*")), "n1 has deleted its replicas")
            wait_until(lambda: second.operate("status").returncode == 0, "the cluster is healthy")
            wait_for_progress(writers)
        assert [(writer.errors, writer.reconnects) for writer in writers] == [([], 0)] * 3
        check(cluster, writers)
        assert "snapshot_installed" in spare.log()
        assert sum(node.log().count("change_requested") for node in cluster.nodes) == 1

        second.kill()  # the next failure
        cluster.change("node", "remove", "n2", through=spare)
        assert len(spare.call("GET", "bulk:999")) == 2000
