"""`python -m tests.crash.harness.full_follower DIRECTORY ENGINE SHARDS` gives one node of three a disk that fills up.

Run it inside `tests.crash.harness.isolated`, which permits the mount. Another program fills the disk first, and then
the data outgrows it. Each time the node must stay up, serve its clients, restart on the full disk and catch up by
itself.
"""

from __future__ import annotations

import sys
from pathlib import Path
from random import Random

from respkv.constants.tunables import Tunables
from tests.crash.harness.full_disk import OPTIONS, Disk
from tests.support.cluster import NodeProcess, TestCluster, running_cluster, wait_until

DISK_MB = 48
VALUE = Random(0).randbytes(64 << 10)  # RocksDB cannot compress it
RETURN_S = 200  # a leader offers a snapshot at least once a minute


def write(node: NodeProcess, keys: list[str]) -> None:
    """Repeats the writes that fail while a leader is leaving its full disk."""
    with node.client() as client:
        for key in keys:
            wait_until(lambda key=key: client.set(key, VALUE), "a write succeeds")


def check_forwards(victim: NodeProcess, keys: list[str]) -> None:
    """Checks that the node is halted and serves its clients, also after each kind of restart."""
    for end in (None, victim.stop, victim.kill):
        if end is not None:
            assert end() in (0, None), victim.log()
            victim.start()
        wait_until(lambda: "too full to store" in victim.info()["degraded_reason"], "the node reports its full disk")
        write(victim, keys[:1])
        wait_until(lambda: victim.call("MGET", *keys[-20:]) == [VALUE] * 20, "the node serves reads")
    assert "node_failed" not in victim.log(), victim.log()


def wait_caught_up(cluster: TestCluster, victim: NodeProcess) -> None:
    wait_until(lambda: not victim.info()["degraded"], "the node recovers", RETURN_S)
    cluster.assert_replicas_equal()


def main(directory: Path, engine: str, shards: int) -> None:
    directory.mkdir(exist_ok=True)
    disk, tunables = Disk(directory / "disk", DISK_MB), Tunables(data_sync_every_s=0.5, halted_snapshot_after_s=2.0)
    options = OPTIONS | {"ENGINE": engine}
    with running_cluster(directory / "cluster", 3, shards, tunables=tunables, start=False, **options) as cluster:
        writer, _, victim = cluster.nodes
        victim.options["DIR"] = str(disk.path / "data")
        cluster.start()
        keys = [f"key{number}" for number in range(DISK_MB * 20)]

        write(writer, keys[:50])
        disk.fill()
        write(writer, keys[50:100])
        disk.fill()
        check_forwards(victim, keys[:100])
        disk.empty()
        wait_caught_up(cluster, victim)
        print("another program filled the disk: forwarded, restarted, caught up")

        write(writer, keys[100:])
        check_forwards(victim, keys)
        assert victim.call("DEL", *keys[20:]) == len(keys) - 20
        wait_caught_up(cluster, victim)
        print("the data outgrew the disk: forwarded, restarted, caught up after keys were deleted")


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]))
