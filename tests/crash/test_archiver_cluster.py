"""The archiver follows real nodes through failures, membership changes and recoveries."""

from __future__ import annotations

from pathlib import Path

import pytest

from respkv.admin.backup.following import OBJECT_BYTES
from respkv.admin.backup.listing import Listing
from respkv.admin.backup.objects import Archive
from respkv.admin.backup.run import Schedule
from respkv.admin.client import Address
from respkv.admin.tls import TlsOptions
from tests.crash.harness.directories import replace_directory, save
from tests.support.archiving import (
    ArchiverProcess,
    FaultyDirectory,
    archiving,
    backup_field,
    no_space,
    periods,
    restored,
    wait_restorable,
    write,
)
from tests.support.certificates import Authority
from tests.support.cluster import STOP_S, TLS_PORT_OFFSET, NodeProcess, free_ports, running_cluster, wait_until
from tests.support.recovery import recover
from tests.support.running import stable_cluster


@pytest.fixture
def directory(tmp_path: Path) -> FaultyDirectory:
    return FaultyDirectory(tmp_path / "archive")


def wait_reported(*nodes: NodeProcess) -> None:
    for node in nodes:
        wait_until(lambda node=node: int(backup_field(node, "restorable_time") or 0), f"{node.name} has a report")


def test_bad_credentials_are_refused_at_the_start(tmp_path: Path, directory: FaultyDirectory) -> None:
    rights = ["+backup", "+info", "+cluster|nodes", "%R~*"]
    with stable_cluster(tmp_path / "data", 1, 2, REQUIREPASS="secret") as cluster:
        node = cluster["n1"]

        def refusal(password: str, user: str = "") -> str:
            with archiving(directory, Address(node.host, node.port, password, user)) as archiver:
                return str(archiver.outcome.exception(STOP_S))

        assert "NOAUTH" in refusal("")
        assert "WRONGPASS" in refusal("wrong")
        for missing in rights:
            node.call("ACL", "SETUSER", "backup", "reset", "on", ">word", *(set(rights) - {missing}))
            assert f"needs the ACL rules {' '.join(rights)}" in refusal("word", "backup")
        assert not directory.sizes()


def test_a_restricted_user_reaches_all_nodes_by_host_name_with_tls(tmp_path: Path, directory: FaultyDirectory) -> None:
    authority = Authority(tmp_path)
    users = "backup on >word +backup +info +cluster|nodes %R~*"
    options = authority.node_options("node", "localhost")  # it does not list the nodes' address, 127.0.0.1
    with stable_cluster(tmp_path / "data", start=False, USER=users, **options) as cluster:
        for node in cluster.nodes:
            node.options["TLS_PORT"] = str(node.port + TLS_PORT_OFFSET)
        cluster.start()
        tls = TlsOptions(*map(str, authority.issue("archiver")), cacert=str(authority.file))
        first = Address("localhost", cluster.port + TLS_PORT_OFFSET, "word", "backup").with_tls(tls)
        with archiving(directory, first) as archiver:
            archiver.assert_holds(data := write(cluster["n1"]))
            wait_reported(*cluster.nodes)
            assert cluster["n1"].stop() == 0
            archiver.assert_holds(data | write(cluster["n2"]))


def test_a_leader_that_rejects_the_login_is_named(tmp_path: Path, directory: FaultyDirectory) -> None:
    users = "backup on >word +backup +info +cluster|nodes %R~*"
    with stable_cluster(tmp_path / "data", USER=users) as cluster:
        n1, n2, _ = cluster.nodes
        with archiving(directory, Address(n2.host, n2.port, "word", "backup")) as archiver:
            archiver.assert_holds(write(n2))
            assert n1.stop() == 0
            n1.options["USER"] = users.replace("word", "other")
            cluster.start()
            cluster.transfer_leadership(n1)
            wait_until(lambda: "node n1: WRONGPASS" in (backup_field(n2, "problem") or ""), "the report names n1")


def test_a_log_header_says_whether_every_log_was_read_to_its_end(tmp_path: Path, directory: FaultyDirectory) -> None:
    with stable_cluster(tmp_path / "data", 1, 2) as cluster:
        with archiving(directory, node := cluster["n1"]) as archiver:
            archiver.wait()
        for _ in range(2):
            write(node, 1, bytes(OBJECT_BYTES))
        flags = []

        def note_newest_header(_name: str) -> None:
            flags.extend(period.logs[-1][1].is_caught_up for period in periods(directory))

        # The interval is shorter than any read, so each log object holds one page of each shard.
        with directory.failing(note_newest_header), archiving(directory, node, Schedule(interval_s=1e-6)):
            wait_until(lambda: False in flags and flags[-1], "the archiver has been behind, and has caught up")


def test_the_url_may_lead_to_any_node(tmp_path: Path, directory: FaultyDirectory) -> None:
    shared = free_ports(1)
    with (
        stable_cluster(tmp_path / "data", SHARED_PORT=str(shared)) as cluster,
        archiving(directory, Address("127.0.0.1", shared)) as archiver,
    ):
        archiver.assert_holds(write(cluster["n1"]))
        wait_reported(*cluster.nodes)


@pytest.mark.campaign
def test_the_first_node_is_killed_and_another_cluster_takes_its_address(
    tmp_path: Path, directory: FaultyDirectory
) -> None:
    with running_cluster(tmp_path / "data") as cluster, archiving(directory, cluster["n1"]) as archiver:
        archiver.assert_holds(data := write(cluster["n1"]))
        wait_reported(*cluster.nodes)
        cluster["n1"].kill()
        data |= write(cluster["n2"])
        with stable_cluster(tmp_path / "other", 1, 3, port=cluster.port) as other:
            write(other["n1"])
            cluster["n3"].kill()
            cluster["n3"].start()
            archiver.assert_holds(data | write(cluster["n2"]))
            assert backup_field(other["n1"], "problem") is None


@pytest.mark.campaign
def test_the_first_node_is_paused_and_then_replaced(tmp_path: Path, directory: FaultyDirectory) -> None:
    with running_cluster(tmp_path / "data") as cluster, archiving(directory, cluster["n1"]) as archiver:
        n1, n2, n3 = cluster.nodes
        archiver.assert_holds(data := write(n1))
        wait_reported(n2)
        n1.freeze()
        archiver.assert_holds(data := data | write(n2))
        n1.kill()
        n4 = cluster.join("n4")
        cluster.change("node", "replace", "n1", "n4")
        cluster.transfer_leadership(n4)
        archiver.assert_holds(data := data | write(n2))
        wait_reported(n4)
        cluster.join("n5")
        cluster.change("node", "remove", "n2", through=n3)
        archiver.assert_holds(data | write(n3))


@pytest.mark.campaign
def test_a_single_node_gets_a_peer_and_a_shard_and_loses_the_shard(tmp_path: Path, directory: FaultyDirectory) -> None:
    with stable_cluster(tmp_path / "data", 1, 1) as cluster, archiving(directory, cluster["n1"]) as archiver:
        archiver.assert_holds(data := write(cluster["n1"]))
        n2 = cluster.join("n2")
        cluster.restart_with_join()
        cluster.change("shard", "add")
        archiver.assert_holds(data := data | write(n2))
        wait_reported(n2)
        with directory.failing(no_space):  # the nodes must keep the log of the shard that they drop
            data |= write(n2)
            cluster.change("shard", "remove", "1")
        archiver.assert_holds(data | write(n2))


def test_a_shard_that_is_removed_without_an_archiver_leaves_a_gap(tmp_path: Path, directory: FaultyDirectory) -> None:
    with stable_cluster(tmp_path / "data", 1, 2) as cluster:
        with archiving(directory, node := cluster["n1"]) as archiver:
            archiver.assert_holds(before := write(node))
        node.call("BACKUP", "FORGET")
        data = before | write(node)
        cluster.change("shard", "remove", "1")
        with archiving(directory, node) as archiver:
            first, _ = archiver.assert_holds(data, gaps=1)
    assert restored(directory, first) == before


@pytest.mark.campaign
def test_a_trimmed_replica_is_no_gap_while_the_others_are_down(tmp_path: Path, directory: FaultyDirectory) -> None:
    with running_cluster(tmp_path / "data", shards=1) as cluster, archiving(directory, cluster["n1"]) as archiver:
        n1, n2, n3 = cluster.nodes
        archiver.wait()
        with directory.failing(no_space):
            wait_until(lambda: backup_field(n1, "problem"), "the archiver is stuck")
            n3.kill()
            n3.options |= {"JOURNAL_KEEP_BYTES": "0", "JOURNAL_SEGMENT_BYTES": "64kb"}
            n3.start()
            data = write(n1, value=bytes(100_000))
            cluster.wait_settled()
            wait_until(lambda: int(n3.shards()[0]["log_entries"]) < len(data), "n3 has trimmed its log")
            n1.kill()
            n2.kill()
        wait_until(lambda: "leader" in backup_field(n3, "problem"), "the archiver has asked n3")
        cluster.start()
        archiver.assert_holds(data)


@pytest.mark.campaign
def test_a_trimmed_leader_is_no_gap_while_a_follower_restarts(tmp_path: Path, directory: FaultyDirectory) -> None:
    with running_cluster(tmp_path / "data", shards=1) as cluster, archiving(directory, cluster["n1"]) as archiver:
        n1, *others = cluster.nodes
        archiver.wait()
        with directory.failing(no_space):
            wait_until(lambda: backup_field(n1, "problem"), "the archiver is stuck")
            for node in others:
                node.kill()
                node.options |= {"JOURNAL_KEEP_BYTES": "256kb", "JOURNAL_SEGMENT_BYTES": "64kb"}  # n1 needs no snapshot
            cluster.start()
            data = write(n1, 30, bytes(100_000))
            cluster.wait_settled()
            wait_until(lambda: all(int(each.shards()[0]["log_entries"]) < len(data) for each in others), "a trim")
            n1.kill()
        wait_until(lambda: "waiting for a replica" in backup_field(others[0], "problem"), "the archiver awaits n1")
        n1.start()
        archiver.assert_holds(data)


def test_a_recovery_begins_a_timeline_and_both_are_restorable(tmp_path: Path, directory: FaultyDirectory) -> None:
    with running_cluster(tmp_path / "data") as cluster, archiving(directory, cluster["n1"]) as archiver:
        n1, _, n3 = cluster.nodes
        kept = write(n1)
        cluster.wait_settled()
        wait_reported(n3)
        n3.kill()
        archiver.assert_holds(before := kept | write(n1))
        cluster.kill_all()
        recover(n3.directory, "--yes")
        n3.start()
        wait_until(n3.answers)
        first, second = archiver.assert_holds(kept | write(n3), gaps=1)
    assert first.history != second.history
    assert restored(directory, first) == before


@pytest.mark.sample(1)
@pytest.mark.parametrize("count", [1, 30], ids=["shorter", "longer"])
def test_restored_directories_begin_a_timeline(tmp_path: Path, directory: FaultyDirectory, count: int) -> None:
    with stable_cluster(tmp_path / "data", 1, 2) as cluster:
        node = cluster["n1"]
        kept = write(node)
        cluster.stop()
        copy = save(node.directory, tmp_path / "copy")
        cluster.start()
        with archiving(directory, node) as archiver:
            archiver.assert_holds(before := kept | write(node))
        cluster.stop()
        replace_directory(node, copy)
        cluster.start()
        data = kept | write(node, count)  # in the same term as the entries that are lost
        with archiving(directory, node) as archiver:
            first, _ = archiver.assert_holds(data, gaps=1)
    assert restored(directory, first) == before


def test_an_archiver_that_is_killed_during_a_base_copy_is_replaced_at_once(
    tmp_path: Path, directory: FaultyDirectory
) -> None:
    def unfinished() -> list[object]:
        return [base for base in Listing.of(Archive(directory)).bases if not base.is_finished]

    flags = "--interval", "100ms", "--base-every", "1s"
    with (
        stable_cluster(tmp_path / "data", 1, 2) as cluster,
        ArchiverProcess(str(directory), tmp_path / "log", *flags) as archiver,
    ):
        data = write(node := cluster["n1"], 30, bytes(1 << 20))
        while not unfinished():
            archiver.start(node)
            wait_until(unfinished, "a base copy has begun")
            archiver.kill()
        (abandoned,) = unfinished()
        archiver.start(node)
        (period,) = wait_restorable(directory, archiver.check_running)
        assert restored(directory, period) == data
        wait_until(lambda: abandoned not in unfinished(), "the abandoned pieces are deleted")
