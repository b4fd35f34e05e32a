"""Conflicting changes, removed nodes that return, and a rotation of the secret, all under load."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from respkv.admin.client import ClientError
from respkv.constants.tunables import Tunables
from tests.crash.harness.change_faults import lose_disk
from tests.crash.harness.growth import UNDISTURBED, MembershipTrial, status
from tests.crash.harness.writers import check, wait_for_progress, writing
from tests.support.cluster import STABLE_LINKS, START_S, NodeProcess, running_cluster, wait_until

pytestmark = pytest.mark.campaign


def set_snapshot_rate(trial: MembershipTrial, rate: str) -> None:
    for node in trial.cluster.nodes:
        node.call("CONFIG", "SET", "snapshot-bytes-per-second", rate)


def membership(node: NodeProcess) -> object:
    found = status(node)
    return found["revision"], [each["id"] for each in found["nodes"]], [each["replicas"] for each in found["shards"]]


def test_one_of_two_simultaneous_changes_is_refused_and_removed_nodes_cannot_return(tmp_path: Path) -> None:
    with MembershipTrial(tmp_path / "cluster", nodes=3, shards=1, **UNDISTURBED) as trial:
        new = trial.join()
        wait_until(lambda: all(node.is_log_trimmed(0) for node in trial.cluster.nodes[:3]), "n4 needs a snapshot")
        leaving = replace_two_nodes_at_once(trial, new)
        trial.finish_change("node", "replace", leaving.name, new.name)
        trial.assert_undisturbed()

        # This one is the leader when it fails, and its clients are waiting for it when it returns.
        absent = trial.cluster.leader(0)
        newest = trial.join()
        absent.kill()
        wait_until(lambda: status(newest)["shards"][0]["leader"] not in (None, absent.name), "another node leads")
        trial.cluster.change("node", "replace", absent.name, newest.name, through=newest)
        before = membership(newest)
        absent.start()
        trial.finish_change("node", "replace", absent.name, newest.name)
        assert "this node was removed from the cluster" in absent.log()

        for node in (leaving, absent):
            assert f"node {node.name} was removed from the cluster" in node.startup_error()
        lose_disk(trial, absent)
        absent.start()
        wait_until(lambda: not absent.running, "the removed node exits")
        assert "was removed" in absent.log()[-1000:]
        assert all(membership(node) == before for node in trial.cluster.nodes)
        trial.verify()


def replace_two_nodes_at_once(trial: MembershipTrial, new: NodeProcess) -> NodeProcess:
    """Asks n1 and n2 at the same moment to be replaced by `new`. Returns the one whose request was carried out."""
    rivals, barrier = trial.cluster.nodes[:2], threading.Barrier(2)

    def request(node: NodeProcess) -> str:
        barrier.wait()
        try:
            node.call("CLUSTER", "CHANGE", "REPLACE", node.name, new.name, timeout_s=START_S)
        except ClientError as error:
            return str(error)
        return ""

    set_snapshot_rate(trial, "1")  # so that the first change is still running when the second one is planned again
    with ThreadPoolExecutor(2) as pool:
        errors = list(pool.map(request, rivals))
    assert errors.count("") == 1, errors
    winner = rivals[errors.index("")]
    assert "another change is running" in max(errors)
    assert f"node replace {winner.name} {new.name}" in max(errors)
    set_snapshot_rate(trial, "0")
    wait_until(lambda: status(new)["removed"] == [winner.name], "the accepted change completes")
    return winner


def test_the_secret_rotates_under_load_without_a_lost_link_or_a_failed_command(tmp_path: Path) -> None:
    with running_cluster(tmp_path, start=False, tunables=Tunables(**STABLE_LINKS)) as cluster:
        old, new = cluster.secret, "a7" * 32
        for node in cluster.nodes:
            config = node.directory / "respkv.toml"
            config.write_text(config.read_text().replace(f'secret = "{old}"', 'secret-file = "secret"'))
            (node.directory / "secret").write_text(f"{old}\n")
        cluster.start()

        def links() -> list[list[tuple[bool, int]]]:
            return [[(each["is_alive"], each["since_ms"]) for each in status(node)["nodes"]] for node in cluster.nodes]

        wait_until(lambda: all(is_alive for seen in links() for is_alive, _ in seen), "all nodes are connected")
        before = links()
        with writing(cluster.nodes, 1) as writers:
            for step, content in enumerate((f"{old}\n{new}\n", f"{new}\n{old}\n", f"{new}\n"), 1):
                for node in cluster.nodes:
                    (node.directory / "secret").write_text(content)
                    wait_until(lambda n=node, s=step: n.log().count("cluster_secret_reloaded") == s, "it is reloaded")
                    wait_for_progress(writers)
            assert links() == before
            cluster.secret = new
            cluster.join("n4")
        assert [(writer.errors, writer.reconnects) for writer in writers] == [([], 0)] * 3
        check(cluster, writers)
