"""A migration whose target has no room or no majority, its cancellation, and rebalancing onto a new node."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from respkv.tunables import Tunables
from tests.crash.breakpoints import Breakpoints, Point
from tests.crash.growth import status, wait_connected
from tests.crash.migration_faults import FROM_0
from tests.support.cluster import (
    REPLY_S,
    STABLE_LEADERS,
    STABLE_LINKS,
    NodeProcess,
    TestCluster,
    running_cluster,
    wait_until,
)

KEYS = [b"key:%d" % number for number in range(2000)]
ADD = ("shard", "add", "--id", "1")
CLI_TUNABLES = Tunables(change_blocked_s=0.5, change_query_timeout_s=REPLY_S)


def write_keys(node: NodeProcess) -> None:
    with node.client() as client:
        client.mset(dict(zip(KEYS, KEYS, strict=True)))


def assert_has_the_keys(node: NodeProcess) -> None:
    assert node.call("MGET", *KEYS) == KEYS
    assert node.call("DBSIZE") == len(KEYS)


def slot_counts(node: NodeProcess) -> dict[int, int]:
    return {shard["id"]: shard["slots"] for shard in status(node)["shards"]}


@contextmanager
def one_shard(directory: Path, replicas: int) -> Iterator[tuple[TestCluster, Breakpoints]]:
    """Yields a cluster in which the first half of the nodes holds shard 0, so that a new shard goes to the others."""
    with running_cluster(
        directory,
        2 * replicas,
        1,
        replicas=replicas,
        start=False,
        tunables=Tunables(**STABLE_LINKS),
        **STABLE_LEADERS,
    ) as cluster:
        breakpoints = Breakpoints(directory)
        for node in cluster.nodes:
            breakpoints.attach(node)
        cluster.start()
        wait_connected(cluster)  # a new shard is placed only on nodes that are connected to the planning node
        write_keys(cluster["n1"])
        yield cluster, breakpoints


@contextmanager
def stopped_at(cluster: TestCluster, breakpoints: Breakpoints) -> Iterator[None]:
    """Waits until the armed node has stopped, and resumes it after the block."""
    wait_until(breakpoints.hit, "the migration reaches the breakpoint")
    yield
    breakpoints.arm([])
    for node in cluster.running:
        node.thaw()


def assert_blocked(cluster: TestCluster, cause: str) -> None:
    """Asserts that the command line gives up on the running `shard add`, and names the cause."""

    def names_the_cause() -> bool:
        """During an election, it names the missing leader instead."""
        done = cluster["n1"].operate(*ADD, "--yes", tunables=CLI_TUNABLES)
        assert done.returncode == 1, done.stdout
        message = done.stderr.partition("`shard add --id 1` is blocked: ")[2]
        assert cause in message or "has no leader" in message, done.stderr
        return cause in message

    wait_until(lambda: cause in status(cluster["n1"])["change"]["blocked_by"], "the status names the cause")
    wait_until(names_the_cause, "the command line names the cause")


def test_a_target_without_room_blocks_the_change_until_it_has_room_or_is_cancelled(tmp_path: Path) -> None:
    with one_shard(tmp_path, replicas=1) as (cluster, breakpoints):
        source, target = cluster.nodes

        def fill_target(option: str, value: int) -> None:
            """The migration in progress may still complete, if it is fully copied. The change has eight."""
            with stopped_at(cluster, breakpoints):
                target.call("CONFIG", "SET", option, str(value))
                wait_until(lambda: target.info()["writes_refused"] != "0", "the target rejects writes")

        breakpoints.arm([Point("copying", FROM_0)])
        source.call("CLUSTER", "CHANGE", "ADD-SHARD", "1")
        fill_target("maxmemory", 1)
        assert_blocked(cluster, "shard 1 has no room on n2")
        assert_has_the_keys(source)

        breakpoints.arm([Point("dropping", FROM_0)])  # the change continues by itself, up to a completed handover
        target.call("CONFIG", "SET", "maxmemory", "0")
        fill_target("disk-headroom-bytes", 1 << 50)
        assert_blocked(cluster, "disk")
        assert_has_the_keys(source)

        assert "cancelled" in cluster.change("change", "cancel")
        cluster.refresh_shards()
        assert 0 < slot_counts(source)[1] < slot_counts(source)[0]
        assert_has_the_keys(target)
        refused = cluster.operate("shard", "rebalance", "--yes")
        assert (refused.returncode, "shard 1 has no room on n2" in refused.stderr) == (1, True), refused.stderr

        target.call("CONFIG", "SET", "disk-headroom-bytes", "1mb")
        wait_until(lambda: source.call("CLUSTER", "CHANGE", "REBALANCE"), "the target has room again")
        wait_until(lambda: slot_counts(target) == {0: 8192, 1: 8192}, "the slots are balanced")
        assert_has_the_keys(target)


def test_a_target_without_a_majority_blocks_the_change_until_its_nodes_return(tmp_path: Path) -> None:
    with one_shard(tmp_path, replicas=2) as (cluster, breakpoints):
        first, lost = cluster["n1"], cluster["n4"]
        breakpoints.arm([Point("copying", FROM_0)])
        first.call("CLUSTER", "CHANGE", "ADD-SHARD", "1")
        with stopped_at(cluster, breakpoints):
            lost.kill()
        assert_blocked(cluster, "shard 1 has no quorum, because n4 is down")
        assert_has_the_keys(first)
        assert first.call("SET", KEYS[0], KEYS[0]) == b"OK"

        lost.start()
        wait_until(lambda: slot_counts(lost) == {0: 8192, 1: 8192}, "the change continues by itself")
        cluster.refresh_shards()
        assert_has_the_keys(lost)
        cluster.assert_replicas_equal()


def test_rebalance_moves_a_shard_to_a_node_that_has_joined(tmp_path: Path) -> None:
    with running_cluster(tmp_path, nodes=1, shards=2, tunables=Tunables(**STABLE_LINKS)) as cluster:
        write_keys(cluster["n1"])
        new = cluster.join("n2")
        assert "shard rebalance: done" in cluster.change("shard", "rebalance")
        wait_until(lambda: sorted(cluster.leaders().values()) == ["n1", "n2"], "each node leads one shard")
        assert_has_the_keys(new)
        assert "already balanced" in cluster.change("shard", "rebalance")
