"""`CONFIG SET disk-headroom-bytes` takes effect for new replicas and for incoming snapshots."""

from __future__ import annotations

from pathlib import Path

from tests.support.cluster import running_cluster, wait_until

MORE_THAN_ANY_DISK = str(1 << 50)


def test_lowering_the_headroom_lets_a_waiting_replica_be_created_and_filled(tmp_path: Path) -> None:
    with running_cluster(tmp_path, nodes=1, shards=1, JOURNAL_KEEP_BYTES="0") as cluster:
        first = cluster["n1"]
        for number in range(20):
            first.call("SET", f"key{number}", "v" * 500_000, timeout_s=60)
        assert first.stop() == 0  # the restart leaves the early entries only in the data files
        cluster.start()
        wait_until(lambda: first.is_log_trimmed(0), "a new replica needs a snapshot")
        second = cluster.join("n2", DISK_HEADROOM_BYTES=MORE_THAN_ANY_DISK)
        cluster.change("shard", "replicas", "2", "--no-wait")
        wait_until(lambda: "invitation_postponed" in second.log(), "n2 postpones the new replica")

        second.call("CONFIG", "SET", "disk-headroom-bytes", "1mb")
        cluster.change("shard", "replicas", "2")
        assert "snapshot_installed" in second.log()
        cluster.assert_replicas_equal()
