"""`respkv verify` and background comparisons on real nodes: altered replicas are found, and equal ones never differ."""

from __future__ import annotations

import json
import random
import shutil
import threading
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
import redis

from respkv.keyspace.system import PARTS_BUCKET, RECORDS_BUCKET, prefix_of
from tests.crash.directories import Edit, alter, replacing
from tests.support.cluster import STABLE_LEADERS, NodeProcess, TestCluster, free_ports, running_cluster, wait_until

STABLE = STABLE_LEADERS | {"ELECTION_TIMEOUT_MS": "1000"}
LARGE = bytes(range(256)) * 4096


def fill(node: NodeProcess) -> None:
    with node.client() as client:
        client.mset({"plain": "value", "key-a": "value", "large": LARGE})
        client.set("expiring", "value", ex=100_000)
        client.setrange("large", 5, "patch")
        client.hset("hash", mapping={f"field{n}": f"value{n}" for n in range(3000)})
        client.script_load("return 'script'")
    with node.client(db=3) as client:
        client.set("other", "value")


def find_in(bucket: int, text: bytes) -> Callable[[Any], bytes]:
    return lambda engine: next(key for key in engine.keys_in(bucket) if text in engine.get(key).value)


ALTERATIONS: dict[str, tuple[Callable[[Any], bytes], Edit]] = {
    "value": (lambda _: b"plain", replacing(b"value", b"wrong")),
    "missing key": (lambda _: b"key-a", lambda expire_ms, _, value: (expire_ms, b"plain", value)),
    "ttl": (lambda _: b"expiring", lambda expire_ms, key, value: (expire_ms + 1, key, value)),
    "base of a patched string": (lambda _: b"large", replacing(b"\xfe\xff", b"\xff\xfe")),
    "collection page": (find_in(PARTS_BUCKET, b"value1234"), replacing(b"value1234", b"wrong1234")),
    "database 3": (lambda _: prefix_of(3) + b"other", replacing(b"value", b"wrong")),
    "script": (find_in(RECORDS_BUCKET, b"'script'"), replacing(b"'script'", b"'change'")),
}


def restart_altered(nodes: TestCluster, node: NodeProcess, alteration: str) -> None:
    nodes.wait_settled()
    assert node.stop() == 0
    alter(node, *ALTERATIONS[alteration])
    nodes.start()


def refill(nodes: TestCluster, node: NodeProcess) -> None:
    assert node.stop() == 0
    shutil.rmtree(next(node.directory.rglob("shard-0")))
    nodes.start()
    nodes.wait_settled()


def report(node: NodeProcess, shard: int = 0) -> Any:
    return json.loads(node.call("CLUSTER", "VERIFY", "STATUS"))[shard]["report"]


def compare(node: NodeProcess) -> Any:
    """Runs a comparison on demand, and returns the report of shard 0."""
    node.call("CLUSTER", "VERIFY", "START")
    wait_until(lambda: not any(each["is_pending"] for each in json.loads(node.call("CLUSTER", "VERIFY", "STATUS"))))
    return report(node)


def compare_all(node: NodeProcess) -> Any:
    """Returns the report of the first comparison that has skipped no replica, as one may that is still catching up."""

    def complete_report() -> Any:
        found = compare(node)
        return found if found["last"] and not found["last"]["skipped"] else None

    return wait_until(complete_report, "all replicas are compared")


def mismatches(nodes: TestCluster) -> list[str]:
    return [node.info()["replica_mismatches"] for node in nodes.running]


def test_every_kind_of_difference_is_attributed_to_its_replica(tmp_path: Path) -> None:
    with running_cluster(tmp_path, shards=1, **STABLE) as nodes:
        first, victim = nodes["n1"], nodes["n3"]
        fill(first)
        nodes.wait_settled()
        assert victim.stop() == 0
        directory = next(victim.directory.rglob("shard-0"))
        for alteration, how in ALTERATIONS.items():
            shutil.copytree(directory, tmp_path / "intact")
            alter(victim, *how)
            nodes.start()
            mismatch = compare_all(first)["last"]["mismatch"]
            assert mismatch, alteration
            assert (mismatch["suspects"], mismatch["has_majority"]) == (["n3"], True), alteration
            assert victim.stop() == 0
            shutil.rmtree(directory)
            shutil.move(tmp_path / "intact", directory)
        nodes.start()
        assert compare_all(first)["mismatch"] is None
        assert "replica_damaged" not in victim.log()


def test_a_mismatch_is_reported_everywhere_until_the_replica_is_refilled(tmp_path: Path) -> None:
    with running_cluster(tmp_path, shards=1, start=False, **STABLE) as nodes:
        first, second, victim = nodes.nodes
        port = free_ports(1)
        second.options["METRICS_PORT"] = str(port)
        nodes.start()
        fill(first)
        nodes.wait_settled()
        done = nodes.operate("verify")
        assert (done.returncode, done.stdout.partition(" (")[0]) == (0, "shard 0: n1, n2, n3 match")

        restart_altered(nodes, victim, "value")
        first.call("CONFIG", "SET", "verify-interval-s", "1")
        wait_until(lambda: mismatches(nodes) == ["1"] * 3, "the background comparison finds the mismatch")
        first.call("CONFIG", "SET", "verify-interval-s", "0")
        assert all("replicas_differ" in node.log() for node in nodes.nodes)
        assert second.info()["mismatch_shard0"] == "differs=n3"
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=30) as response:
            metrics = dict(line.rsplit(" ", 1) for line in response.read().decode().splitlines())
        assert float(metrics['respkv_replica_mismatch{shard="0"}']) == 1
        assert float(metrics['respkv_replica_compared_timestamp_seconds{shard="0"}']) > 0
        done = nodes.operate("verify", through=second)
        assert (done.returncode, done.stdout) == (1, "shard 0: MISMATCH: n3 differs from the majority\n")
        done = nodes.operate("status")
        assert done.returncode == 1
        assert "warning: the replicas of shard 0 differ (not in the majority: n3)" in done.stdout

        assert victim.stop() == 0
        done = nodes.operate("verify")
        assert done.returncode == 1, "the other two replicas match, which says nothing about n3"
        assert "n3 was not compared, because it is not connected" in done.stdout
        nodes.start()
        refill(nodes, victim)
        wait_until(lambda: mismatches(nodes) == ["0"] * 3, "the mismatch clears without a request")
        assert "replicas_match_again" in second.log()
        wait_until(lambda: nodes.operate("status").returncode == 0)


def test_two_replicas_that_differ_are_both_suspects(tmp_path: Path) -> None:
    with running_cluster(tmp_path, shards=1, replicas=2, **STABLE) as nodes:
        fill(nodes["n1"])
        [follower] = [node for node in nodes.nodes if node.shards().get(0, {}).get("role") == "follower"]
        [outsider] = [node for node in nodes.nodes if not node.shards()]
        restart_altered(nodes, follower, "ttl")
        done = nodes.operate("verify", through=outsider)
        assert done.returncode == 1
        assert "no majority agrees among" in done.stdout
        assert outsider.info()["mismatch_shard0"] == "differs="


def test_comparisons_of_an_idle_cluster_write_nothing(tmp_path: Path) -> None:
    with running_cluster(tmp_path, shards=1, VERIFY_INTERVAL_S="1", **STABLE) as nodes:
        node = nodes["n1"]
        fill(node)
        nodes.wait_settled()
        before, compared_ms = node.shards()[0], report(node)["compared_ms"]
        wait_until(lambda: report(node)["compared_ms"] > compared_ms)
        compare(node)
        after = node.shards()[0]
        assert int(after["last"]) - int(before["last"]) <= int(after["term"]) - int(before["term"])


def test_a_single_node_has_nothing_to_compare_and_the_command_needs_admin_rights(tmp_path: Path) -> None:
    with running_cluster(tmp_path, nodes=1, shards=1) as nodes:
        done = nodes.operate("verify")
        assert done.returncode == 0
        assert "nothing to compare" in done.stdout
        with nodes["n1"].client() as client:
            with pytest.raises(redis.ResponseError, match="subcommand"):
                client.execute_command("CLUSTER", "VERIFY", "nonsense")
            client.execute_command("ACL", "SETUSER", "default", "-@admin")
        done = nodes.operate("verify")
        assert done.returncode == 1
        assert "NOPERM" in done.stderr


def write_round(client: redis.Redis, rng: random.Random) -> None:
    pipeline, n = client.pipeline(transaction=False), rng.randrange(50)
    pipeline.incr("counter").set(f"volatile{n}", "value", px=rng.randrange(1, 300)).delete(f"filler{n}")
    pipeline.hset("hash", f"field{rng.randrange(3000)}", rng.random()).expire("hash", 100_000 + n)
    pipeline.setrange("large", rng.randrange(len(LARGE)), rng.randbytes(100)).append("log", rng.randbytes(50))
    pipeline.lpush("list", rng.randbytes(200)).ltrim("list", 0, 600).xadd("stream", {"n": n}, maxlen=600)
    pipeline.zadd("scores", {f"member{rng.randrange(900)}": n}).set(f"churn{n}", rng.randbytes(5000))
    pipeline.eval("redis.call('select', 2); redis.call('set', KEYS[1], 1)", 1, f"other{n}")
    if n < 2:
        pipeline.set("chunked", LARGE * 2).eval("redis.call('select', 2); redis.call('flushdb')", 0)
    pipeline.execute(raise_on_error=False)


@contextmanager
def writing(node: NodeProcess) -> Iterator[None]:
    stop = threading.Event()

    def write() -> None:
        rng = random.Random(1)
        with node.client() as client:
            while not stop.wait(0.04):
                with suppress(redis.ConnectionError, redis.TimeoutError):
                    write_round(client, rng)

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def test_equal_replicas_never_differ_under_writes_failovers_snapshots_and_membership_changes(tmp_path: Path) -> None:
    with running_cluster(tmp_path, shards=1, VERIFY_INTERVAL_S="1", JOURNAL_KEEP_BYTES="1mb", **STABLE) as nodes:
        first, second, third = nodes.nodes
        fill(first)
        with first.client() as client:
            client.mset({f"filler{n}": n for n in range(25_000)})  # more than one range

        def assert_all_match() -> list[str]:
            compared: list[str] = compare_all(first)["last"]["replicas"]
            assert not any("replicas_differ" in node.log() for node in nodes.nodes)
            return compared

        with writing(first):
            assert_all_match()
            first.call("CLUSTER", "VERIFY", "START")
            nodes.leader(0).call("FAILOVER")
            second.kill()
            nodes.start()
            assert_all_match()
            assert third.stop() == 0
            shutil.rmtree(next(third.directory.rglob("shard-0")))
            nodes.start()
            assert_all_match()
            nodes.join("n4")
            nodes.change("shard", "move", "0", "n2", "n4")
            wait_until(lambda: assert_all_match() == ["n1", "n3", "n4"], "the new replicas are compared")
        assert "snapshot_installed" in nodes["n4"].log()
