"""`respkv recover` rebuilds a cluster from real survivors, and the old members cannot affect it."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from respkv.constants.tunables import Tunables
from tests.crash.harness.directories import replace_directory, save, wipe
from tests.crash.harness.growth import status
from tests.crash.harness.survivors import fill, has_alice, start, voters
from tests.released.version import CURRENT, single
from tests.support.certificates import Authority
from tests.support.cluster import running_cluster, wait_until
from tests.support.recovery import KEYS, read_keys, recover, wait_fenced, write_keys


def test_one_survivor_grows_again_and_fences_off_the_old_majority(tmp_path: Path) -> None:
    with running_cluster(tmp_path) as cluster:
        n1, n2, n3 = cluster.nodes
        fill(cluster)
        assert "stop all surviving nodes" in recover(n3.directory, "--yes", status=2)
        cluster.kill_all()
        assert "--yes" in recover(n3.directory, status=2)
        assert "need no recovery" in recover(n1.directory, n3.directory, status=2)
        output = recover(n3.directory, "--yes")
        assert "shard 2 has 1 of 3 voters: writes acknowledged after" in output
        assert "fence off n1, n2" in output
        assert "Already recovered" in recover(n3.directory, "--yes")
        assert "already recovered without" in recover(n1.directory, n3.directory, "--yes", status=1)

        start(n1, n2)  # they do not reach n3 yet, and continue the old history
        write_keys(n1, ["old"])
        start(n3)
        wait_fenced(n1)
        wait_fenced(n2)
        assert "`respkv recover` has since rebuilt" in n1.startup_error()
        assert read_keys(n3) == KEYS
        write_keys(n3, ["new"])

        n4, _ = cluster.join("n4"), cluster.join("n5")
        cluster.change("shard", "replicas", "3")
        cluster.assert_replicas_equal()
        n3.kill()
        assert read_keys(n4) == KEYS | {"new"}
        assert has_alice(n4)


@pytest.mark.campaign
def test_a_serving_majority_is_spared_and_a_forced_recovery_can_be_undone(tmp_path: Path) -> None:
    with running_cluster(tmp_path, shards=1, REQUIREPASS="password") as cluster:
        n1, n2, n3 = cluster.nodes
        n3.stop()
        write_keys(n1, ["later"])
        for credentials in ({}, {"REQUIREPASS": "password"}):
            assert "still has a majority" in recover(n3.directory, "--yes", status=1, **credentials)
        assert "n1 answers at" in recover(n3.directory, "--yes", "--force")
        start(n3)
        wait_fenced(n1)
        wait_fenced(n2)
        assert "If the recovery was a mistake" in n1.log()

        n3.stop()
        output = recover(n1.directory, n2.directory, "--yes")
        assert "already recovered without n1, n2" in output
        assert "need no recovery" not in output
        start(n1, n2)
        assert read_keys(n2) == {"later"}
        write_keys(n2, ["again"])


@pytest.mark.campaign
def test_a_majority_with_mutual_tls_and_no_default_user_is_spared(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    users = tmp_path / "users.acl"
    users.write_text("user default off\nuser admin on >password ~* &* +@all\n")
    options = authority.node_options() | {"TLS_CLUSTER": "yes", "TLS_AUTH_CLIENTS": "yes", "ACLFILE": str(users)}
    with running_cluster(tmp_path / "cluster", shards=1, start=False, **options) as cluster:
        for node in cluster.nodes:
            node.options |= {"TLS_PORT": str(node.port), "TLS_CLUSTER_PORT": str(node.cluster_port)}
            node.start()
        n3 = cluster["n3"]
        wait_until(lambda: all("map_adopted" in node.log() for node in cluster.nodes), "the cluster is founded")
        n3.stop()
        for flags in ([], authority.tool_flags()):
            assert "still has a majority" in recover(n3.directory, "--yes", *flags, status=1)
        assert "--cacert" in recover(n3.directory, "--yes", "--cacert", users, status=2)


@pytest.mark.campaign
def test_members_that_run_without_their_data_do_not_prevent_a_recovery(tmp_path: Path) -> None:
    with running_cluster(tmp_path, shards=1) as cluster:
        n1, n2, n3 = cluster.nodes
        write_keys(n1, ["key"])
        cluster.wait_settled()
        cluster.kill_all()
        for node in (n2, n3):
            wipe(node)
            node.start()
        wait_until(lambda: all(node.log().count("node_started") == 2 for node in (n2, n3)), "both listen")
        assert "n2 answers at" in recover(n1.directory, "--yes")
        start(n1)
        assert read_keys(n1) == {"key"}


@pytest.mark.campaign
def test_founders_that_lost_their_disks_stop_when_a_later_member_returns(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "cluster", shards=1) as cluster:
        founders, n4 = list(cluster.nodes), cluster.join("n4")
        cluster.change("shard", "move", "0", "n3", "n4")
        write_keys(n4, ["original"])
        cluster.kill_all()
        originals = [save(node.directory, tmp_path / node.name) for node in founders]
        for node in founders:
            wipe(node)
        start(*founders)
        write_keys(founders[0], ["second"])
        wait_until(lambda: all(status(node)["history_id"] for node in founders), "the second cluster has an id")
        start(n4)
        wait_until(lambda: not any(node.running for node in founders), "the founders stop")
        assert "belongs to a second cluster" in founders[0].startup_error()
        assert "second_cluster_found" in n4.log()
        done = n4.operate("status")
        assert (done.returncode, "n1, n2, n3 started with empty directories" in done.stdout + done.stderr) == (1, True)

        for node, original in zip(founders, originals, strict=True):
            replace_directory(node, original)
        start(*founders)
        assert read_keys(founders[0]) == {"original"}
        wait_until(lambda: not n4.info()["members_refounded"], "the warning ends")


@pytest.mark.campaign
def test_a_survivor_that_missed_the_removal_of_a_shard_keeps_its_keys(tmp_path: Path) -> None:
    with running_cluster(tmp_path, shards=2) as cluster:
        fill(cluster)
        behind, spare = cluster["n3"], cluster.join("n4")
        behind.kill()
        cluster.change("shard", "remove", "1")
        wait_until(lambda: status(spare)["removed_shards"], "n4 has the last map")
        cluster.kill_all()
        assert "shard 1: undo its removal" in recover(behind.directory, spare.directory, "--yes")
        start(behind, spare)
        assert read_keys(spare) == KEYS
        cluster.change("shard", "remove", "1")
        assert read_keys(spare) == KEYS


@pytest.mark.campaign
def test_survivors_on_several_machines_keep_the_most_recent_log_of_each_shard(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "cluster", nodes=5) as cluster:
        fill(cluster)
        placement = wait_until(lambda: all(found := voters(cluster["n1"])) and found)
        stale, recent = cluster["n1"], cluster["n5"]
        assert all(each & {"n1", "n5"} for each in placement)
        stale.kill()
        later = {key + " later" for key in KEYS}
        write_keys(recent, later)
        cluster.wait_settled()
        expected = KEYS | {key for key in later if "n5" in placement[cluster.shard_of(key)]}
        cluster.kill_all()

        files = [tmp_path / "n1.json", tmp_path / "n5.json"]
        for node, file in zip((stale, recent), files, strict=True):
            recover(node.directory, "--save-summary", file)
        assert "none of the summaries" in recover(stale.directory, "--summaries", files[1], "--yes", status=1)
        recover(stale.directory, "--summaries", *files, "--yes")
        start(stale)
        recover(recent.directory, "--summaries", *reversed(files), "--yes")
        start(recent)
        kept = [each & {"n1", "n5"} for each in placement]
        wait_until(lambda: voters(stale) == kept, "the other survivor is refilled")
        cluster.assert_replicas_equal()
        assert read_keys(stale) == expected
        assert has_alice(stale)
        assert has_alice(recent)
        cluster.stop()
        assert "Already recovered" in recover(stale.directory, "--summaries", *files, "--yes")


@pytest.mark.campaign
def test_a_lost_shard_is_recreated_only_on_request(tmp_path: Path) -> None:
    with running_cluster(tmp_path, replicas=1, tunables=Tunables(no_majority_log_after_s=1.0)) as cluster:
        n1, n2, n3 = cluster.nodes
        fill(cluster)
        expected = {key for key in KEYS if cluster.shard_of(key) != 0}
        logged = len(n2.log())
        n1.kill()
        wait_until(lambda: "no_majority" in n2.log()[logged:], "the log points to the command")
        assert "respkv recover" in n2.log()
        cluster.stop()
        assert "--recreate-lost-shards" in recover(n2.directory, n3.directory, "--yes", status=1)
        assert "all of its keys are lost" in recover(n2.directory, n3.directory, "--recreate-lost-shards", "--yes")
        start(n2, n3)
        assert read_keys(n3) == expected
        write_keys(n3, KEYS)
        assert has_alice(cluster.join("n4"))


@pytest.mark.campaign
def test_a_loss_in_the_middle_of_a_change(tmp_path: Path) -> None:
    with running_cluster(tmp_path, JOURNAL_KEEP_BYTES="1mb", JOURNAL_SEGMENT_BYTES="1mb") as cluster:
        n1, n2, n3 = cluster.nodes
        fill(cluster)
        for key in sorted(key for key in KEYS if cluster.shard_of(key) == 2)[:6]:
            n1.call("SET", key, "v" * 500_000)
        n4 = cluster.join("n4")
        n3.kill()
        for node in (n1, n2):  # the change cannot complete, because the snapshot of shard 2 never arrives
            node.call("CONFIG", "SET", "snapshot-bytes-per-second", "1")
            wait_until(lambda node=node: int(node.shards()[2]["log_bytes"]) < 1 << 20, "the log is trimmed")
        cluster.change("node", "replace", "n3", "n4", "--no-wait")
        wait_until(lambda: n4.shards() and status(n2)["change"], "n4 has a replica, and n2 knows the change")
        cluster.kill_all()
        assert "abandon the change `node replace n3 n4`" in recover(n2.directory, n4.directory, "--yes")
        start(n2, n4)
        n1.start()
        n3.start()
        wait_fenced(n1)
        wait_fenced(n3)
        assert read_keys(n4) == KEYS
        assert status(n2)["change"] is None
        cluster.join("n5")
        cluster.change("shard", "replicas", "3")
        cluster.assert_replicas_equal()
        wait_until(lambda: voters(n4) == [{"n2", "n4", "n5"}] * 3, "n4 has the last reports")


@pytest.mark.campaign
def test_backups_can_be_inspected_and_restored_after_a_membership_change(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "cluster") as cluster:
        fill(cluster)
        n1, n2, n4 = cluster["n1"], cluster["n2"], cluster.join("n4")
        cluster.change("node", "replace", "n3", "n4", through=n1)
        wait_until(lambda: not cluster["n3"].running, "n3 exits")
        members = (n1, n2, n4)
        wait_until(lambda: all(status(node)["removed"] == ["n3"] for node in members), "all have the last map")
        cluster.wait_settled()
        cluster.stop()
        backups = {node.name: save(node.directory, tmp_path / node.name) for node in members}

        shutil.copytree(backups["n4"], tmp_path / "inspect")
        for _ in range(2):
            with single(tmp_path / "inspect", CURRENT) as alone:
                assert read_keys(alone) >= KEYS
                assert has_alice(alone)
                write_keys(alone, ["alone"])
        configuration = n4.directory / "respkv.toml"
        usual = configuration.read_text()
        configuration.write_text(f'dir = "."\nport = {n4.port}\n')
        assert "copy the directory and run the copy" in n4.startup_error()
        configuration.write_text(usual)

        for sources in (("n1", "n2", "n4"), ("n4", "n4", "n4")):
            for node, source in zip(members, sources, strict=True):
                replace_directory(node, backups[source])
            start(*members)
            assert read_keys(n2) == KEYS
            write_keys(n1, ["after the backup"])
            cluster.assert_replicas_equal()
            n4.kill()
            write_keys(n1, ["without n4"])
            cluster.stop()

        replace_directory(n1, tmp_path / "inspect")
        assert "data of a single node" in n1.startup_error()
        replace_directory(n4, backups["n4"])
        recover(n4.directory, "--yes")
        start(n4)
        replace_directory(n1, backups["n1"])
        n1.start()
        wait_fenced(n1)
        assert read_keys(n4) == KEYS


@pytest.mark.campaign
def test_the_backup_of_a_removed_node_can_be_recovered_after_it_was_started_by_mistake(tmp_path: Path) -> None:
    with running_cluster(tmp_path / "cluster", shards=1) as cluster:
        fill(cluster)
        n1, n3 = cluster["n1"], cluster["n3"]
        n3.stop()
        cluster.join("n4")
        cluster.change("node", "replace", "n3", "n4", through=n1)
        n3.start()
        wait_until(lambda: not n3.running, "n3 learns of its removal")
        cluster.stop()
        assert "keep the replica on n3" in recover(n3.directory, "--yes")
        start(n3)
        assert read_keys(n3) == KEYS
