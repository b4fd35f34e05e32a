"""Nodes with corrupt or lost files are repaired from the other replicas without losing acknowledged writes."""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable, Iterator

import pytest

from respkv.admin.client import ClientError
from respkv.tunables import Tunables
from tests.crash.directories import flip, is_repaired, lose_everything, sealed_files
from tests.crash.writers import check, wait_for_progress, writing
from tests.support.cluster import (
    SHORT_TRANSFER_BACKOFF,
    STABLE_LEADERS,
    NodeProcess,
    TestCluster,
    running_cluster,
    wait_until,
)

VALUE = bytes(range(256)) * 16
VERIFIED_FOR_S = 2.0
TUNABLES = Tunables(**SHORT_TRANSFER_BACKOFF, snapshot_verified_for_s=VERIFIED_FOR_S)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TestCluster]:
    """A cluster with sealed files and a journal that no longer contains the first entry."""
    options = {"JOURNAL_KEEP_BYTES": "1mb", "JOURNAL_SEGMENT_BYTES": "1mb", "SEGMENT_BYTES": "1mb"}
    options |= {"READ_CACHE_BYTES": "0"}  # every read goes to the file
    options |= STABLE_LEADERS  # while two replicas are being repaired, a leader that steps down has no successor
    with running_cluster(tmp_path_factory.mktemp("repair"), tunables=TUNABLES, **options) as cluster:
        with cluster.nodes[0].client() as client:
            for start in range(0, 3000, 100):
                client.mset({f"old:{number}": VALUE + b"%d" % number for number in range(start, start + 100)})
        wait_until(lambda: all(map(_is_trimmed, cluster.nodes)), "the journals are trimmed", 90)
        wait_until(lambda: all(map(_is_sealed, cluster.nodes)), "the data files are sealed", 90)
        yield cluster


@pytest.fixture(autouse=True)
def _healthy(cluster: TestCluster) -> None:
    """Restarts any node that the previous test left stopped, and waits until leadership has returned to it."""
    cluster.start()
    cluster.wait_preferred_leaders()


def _is_trimmed(node: NodeProcess) -> bool:
    return all(map(node.is_log_trimmed, node.shards()))


def _is_sealed(node: NodeProcess) -> bool:
    return all(sealed_files(node, shard) for shard in node.shards())


def flip_in_data(node: NodeProcess) -> None:
    """Flips a bit in a sealed file and removes its hint file, so that startup has to read it."""
    file = sealed_files(node, 1)[0]
    file.with_suffix(".hint").unlink()
    flip(file, 500)


def lose_a_data_file(node: NodeProcess) -> None:
    sealed_files(node, 0)[0].unlink()


def flip_in_journal(node: NodeProcess) -> None:
    """Flips a bit in the oldest segment. In the last frame of the newest one, it would count as a torn write."""
    flip(min((node.directory / "journal").glob("*.journal")), 90)


def lose_journal(node: NodeProcess) -> None:
    shutil.rmtree(node.directory / "journal")


def lose_segments(node: NodeProcess) -> None:
    for file in (node.directory / "journal").glob("*.journal"):
        file.unlink()


def lose_a_shard(node: NodeProcess) -> None:
    shutil.rmtree(node.directory / "shard-2")


@pytest.mark.parametrize(
    "corruption",
    [flip_in_data, lose_a_data_file, flip_in_journal, lose_journal, lose_segments, lose_a_shard, lose_everything],
)
def test_a_node_with_corrupt_or_lost_files_is_repaired_while_the_others_serve(
    cluster: TestCluster, corruption: Callable[[NodeProcess], None]
) -> None:
    victim, *others = cluster.nodes
    with writing(others) as writers:
        assert victim.stop() == 0
        size = len(victim.log())
        corruption(victim)
        wait_for_progress(writers)
        victim.start()
        cluster.wait_ready()
        wait_until(lambda: "replica_repaired" in victim.log()[size:] and is_repaired(victim), "the node is repaired")
        wait_for_progress(writers)
    log = victim.log()[size:]
    assert "replica_damaged" in log
    assert "replica_repairing" in log
    assert "replica_repaired" in log
    for writer in writers:
        assert (writer.errors, writer.reconnects) == ([], 0), writer.name
    check(cluster, writers)
    with victim.client() as client:
        assert client.mget("old:0", "old:2999") == [VALUE + b"0", VALUE + b"2999"]


def flip_value_in_place(node: NodeProcess, shard: int, key: str) -> None:
    """Flips a bit of the newest record of `key`, under a running node."""
    needle = key.encode() + VALUE
    for file in sorted((node.directory / f"shard-{shard}").glob("*.data"), reverse=True):
        at = file.read_bytes().rfind(needle)
        if at >= 0:
            flip(file, at + len(needle) // 2)
            return
    raise AssertionError(f"{key} is in no file")


def ask(node: NodeProcess, *args: str) -> object:
    """Returns the reply, or the exception for an error reply or a broken connection."""
    try:
        return node.call(*args)
    except (ClientError, OSError) as error:
        return error


def corrupt_replica(cluster: TestCluster, victim: NodeProcess, name: str) -> str:
    """Corrupts a value of shard 1 on the disk of the running node `victim`, and returns its key."""
    (key,) = cluster.keys_of_shard(1, 1, f"met:{name}:")
    with victim.client() as client:
        assert client.set(key, VALUE)
    cluster.wait_settled()
    flip_value_in_place(victim, 1, key)
    return key


def assert_repairs_itself(cluster: TestCluster, victim: NodeProcess, log_bytes: int, pid: int) -> None:
    wait_until(lambda: "replica_repaired" in victim.log()[log_bytes:], "the node is repaired")
    assert victim.pid == pid
    assert victim.running
    wait_until(lambda: is_repaired(victim), "the node is a member again")
    assert int(victim.shards()[1]["repairs"]) > 0
    cluster.assert_replicas_equal()


@pytest.mark.parametrize("command", ["GET", "STRLEN"])
def test_a_read_that_hits_corruption_is_served_by_another_replica(cluster: TestCluster, command: str) -> None:
    victim = cluster.leader(1)
    log_bytes, pid = victim.log_file.stat().st_size, victim.pid
    key = corrupt_replica(cluster, victim, command)
    replies = [ask(victim, command, key) for _ in range(20)]
    good = [reply for reply in replies if not isinstance(reply, Exception)]
    assert set(good) == {VALUE if command == "GET" else len(VALUE)}
    assert len(good) >= 19
    assert_repairs_itself(cluster, victim, log_bytes, pid)


def test_a_write_that_hits_corruption_is_applied_once_or_reported_as_unknown(cluster: TestCluster) -> None:
    """APPEND reads the value on the leader, where it executes."""
    victim = cluster.leader(1)
    log_bytes, pid = victim.log_file.stat().st_size, victim.pid
    key = corrupt_replica(cluster, victim, "APPEND")
    replies = [ask(victim, "APPEND", key, "x") for _ in range(20)]
    bad = [reply for reply in replies if isinstance(reply, Exception)]
    assert len(bad) <= 1
    assert all("may have been applied" in str(error) for error in bad)
    length = len(VALUE)
    for reply in replies:
        if isinstance(reply, int):
            # The write with unknown outcome may or may not be applied.
            assert reply in ([length + 1, length + 2] if bad else [length + 1])
            length = reply
    with victim.client() as client:
        assert client.get(key) == VALUE + b"x" * (length - len(VALUE))
    assert len(VALUE) + 19 <= length <= len(VALUE) + 20
    assert_repairs_itself(cluster, victim, log_bytes, pid)


def test_corruption_found_by_a_digest_on_a_follower_is_repaired(cluster: TestCluster) -> None:
    victim = cluster.followers(1)[0]
    log_bytes, pid = victim.log_file.stat().st_size, victim.pid
    key = corrupt_replica(cluster, victim, "digest")
    assert "is corrupt" in str(ask(victim, "DEBUG", "DIGEST"))
    assert_repairs_itself(cluster, victim, log_bytes, pid)
    assert ask(victim, "GET", key) == VALUE


def test_corruption_found_by_a_merge_is_repaired(cluster: TestCluster) -> None:
    victim = cluster.followers(1)[0]
    log_bytes, pid = victim.log_file.stat().st_size, victim.pid
    keys = cluster.keys_of_shard(1, 700, "merged:")
    with cluster.leader(1).client() as client, victim.client() as at_victim:
        for start in range(0, 700, 100):
            client.mset(dict.fromkeys(keys[start : start + 100], VALUE))
        wait_until(lambda: _is_sealed(victim), "the files are sealed")
        cluster.wait_settled()
        flip_value_in_place(victim, 1, keys[100])
        at_victim.config_set("merge-dead-ratio", "0.05")
        client.delete(*keys[101:400])
        for start in range(400, 700, 100):
            client.mset(dict.fromkeys(keys[start : start + 100], VALUE))
    assert_repairs_itself(cluster, victim, log_bytes, pid)


def test_a_leader_does_not_propagate_corruption_to_a_wiped_node(cluster: TestCluster) -> None:
    leader, (empty, _) = cluster.leader(1), cluster.followers(1)
    log_bytes, pid = leader.log_file.stat().st_size, leader.pid
    keys = cluster.keys_of_shard(1, 400, "spread:")
    with leader.client() as client:
        client.mset(dict.fromkeys(keys, VALUE))
        client.mset(dict.fromkeys(cluster.keys_of_shard(1, 300, "behind:"), VALUE))
    wait_until(lambda: all(map(_is_trimmed, cluster.nodes)), "the journals are trimmed", 90)
    flip_value_in_place(leader, 1, keys[20])
    assert empty.stop() == 0
    lose_everything(empty)
    time.sleep(VERIFIED_FOR_S)  # files verified for an earlier snapshot are verified again after this time
    empty.start()
    assert_repairs_itself(cluster, leader, log_bytes, pid)
    wait_until(lambda: is_repaired(empty), "the empty node is repaired", 90)
    assert "corrupt" not in str(ask(empty, "DEBUG", "DIGEST"))
    assert ask(leader, "GET", keys[20]) == VALUE
