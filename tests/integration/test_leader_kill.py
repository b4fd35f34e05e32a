"""The end-to-end test of `make test`: three real nodes, redis-py, and a leader that is killed."""

from __future__ import annotations

from pathlib import Path

from tests.support.running import stable_cluster


def test_redis_py_reads_acknowledged_writes_from_every_node_after_the_leader_is_killed(tmp_path: Path) -> None:
    data = {b"key:%d" % number: b"value:%d" % number for number in range(100)}
    with stable_cluster(tmp_path, shards=1) as cluster:
        leader = cluster.leader(0)
        with leader.client() as client:
            for key, value in data.items():
                assert client.set(key, value)

        leader.kill()
        cluster.wait_ready()
        for survivor in cluster.running:
            with survivor.client() as client:
                assert client.mget(data.keys()) == [*data.values()]
                client.incr("survivors")

        cluster.start()
        with leader.client() as client:
            assert client.mget([*data, "survivors"]) == [*data.values(), b"2"]
        cluster.assert_replicas_equal()
