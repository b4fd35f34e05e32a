"""Runs the pods of conf/kubernetes.yaml as local processes, through failures, scaling and recovery."""

from __future__ import annotations

import json
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from tests.support.chart import HELM, render
from tests.support.cluster import wait_until
from tests.support.deployment import TOOLS, manifest
from tests.support.machines import PASSWORD, SECRET, require, run_isolated
from tests.support.pods import Namespace, Pod

pytestmark = pytest.mark.campaign

NEW_SECRET = "a7" * 32


class StatefulSet(Namespace):
    """The objects of the manifest, with the Secret that the operator creates."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, manifest())
        self.patch("Secret", "respkv", {"cluster-secret": SECRET, "password": PASSWORD})

    def roll_out(self, *pods: Pod) -> None:
        """Creates the pods, waits until they are ready, and checks the data through each."""
        self.create(*pods)
        for pod in pods:
            pod.wait_for("startupProbe", "livenessProbe", "readinessProbe")
            pod.check_keys()

    def status(self) -> dict[str, Any]:
        reply = self.pods[0].call("CLUSTER", "CHANGE", "STATUS")
        assert isinstance(reply, bytes)
        return dict(json.loads(reply))

    def members(self) -> list[str]:
        return [node["id"] for node in self.status()["nodes"]]

    def wait_connected(self, *members: str) -> None:
        """Waits until the first pod is connected to exactly these members."""
        expected = [(member, True) for member in members]
        wait_until(lambda: [(node["id"], node["is_alive"]) for node in self.status()["nodes"]] == expected, "links")


def found(cluster: StatefulSet) -> None:
    first, *others = founders = cluster.pods[: cluster.spec["replicas"]]
    cluster.create(first)
    first.wait_for("startupProbe", "livenessProbe")  # although the other names do not resolve yet
    assert not first.passes("readinessProbe")
    cluster.create(*others)
    for pod in founders:
        pod.wait_for("startupProbe", "readinessProbe")
    first.write_keys()


def lose_pods(cluster: StatefulSet) -> None:
    first, second, third, _ = cluster.pods
    first.kill()
    second.check_keys()
    second.wait_for("readinessProbe")
    third.kill()
    wait_until(lambda: not second.passes("readinessProbe"), "the pod without a majority is not ready")
    assert second.passes("livenessProbe")
    cluster.roll_out(first, third)


def rotate_secret_and_update(cluster: StatefulSet) -> None:
    founders = cluster.pods[:3]
    for step, lines in enumerate([(SECRET, NEW_SECRET), (NEW_SECRET, SECRET), (NEW_SECRET,)], 1):
        cluster.patch("Secret", "respkv", {"cluster-secret": "\n".join(lines)})
        wait_until(lambda n=step: all(pod.log().count("cluster_secret_reloaded") == n for pod in founders), "a reload")
    for pod in founders:
        pod.terminate()
        for other in founders:
            if other is not pod:
                other.wait_for("readinessProbe")
        cluster.roll_out(pod)


def scale(cluster: StatefulSet) -> None:
    first, second, _, fourth = cluster.pods
    founders = ["respkv-0", "respkv-1", "respkv-2"]
    cluster.roll_out(fourth)
    cluster.wait_connected(*founders, "respkv-3")
    first.execute("/opt/respkv/bin/respkv", "shard", "move", "0", "respkv-1", "respkv-3", "--yes")
    assert "respkv-3" in cluster.status()["shards"][0]["voters"]
    first.execute("/opt/respkv/bin/respkv", "node", "remove", "respkv-3", "--yes")
    assert fourth.exit_status() == 0
    for _volume in ("kept", "deleted"):
        fourth.start()
        assert fourth.exit_status() == 1
        assert "removed" in fourth.log().splitlines()[-1]
        fourth.replace_volume()
    assert cluster.members() == founders

    cluster.patch("ConfigMap", "respkv-node-ids", {"respkv-3": "respkv-3b"})
    cluster.roll_out(fourth)
    cluster.wait_connected(*founders, "respkv-3b")
    cluster.patch("ConfigMap", "respkv-node-ids", {"respkv-3": None})  # as `helm upgrade --force` does
    fourth.terminate()
    cluster.roll_out(fourth)

    second.kill()
    second.replace_volume()
    cluster.roll_out(second)
    assert "respkv-1" in cluster.status()["shards"][0]["replicas"]
    assert re.search(rb"role=(follower|leader)", second.call("INFO", "raft")), "ready before the refill"
    for pod in cluster.pods:
        pod.wait_for("readinessProbe")
    wait_until(lambda: first.execute("/opt/respkv/bin/respkv", "status", check=False), "the cluster is healthy")


def lifecycle(directory: Path) -> None:
    cluster = StatefulSet(directory)
    for phase in (found, lose_pods, rotate_secret_and_update, scale):
        print(phase.__name__)
        phase(cluster)
    assert not [pod.name for pod in cluster.pods if "config_remark" in pod.log() or "Traceback" in pod.log()]


def test_the_lifecycle_of_the_stateful_set(tmp_path: Path) -> None:
    require(str(TOOLS / "kubernetes-validate"), "bash")
    run_isolated(lifecycle, tmp_path)


def end_of_grace_period(directory: Path) -> None:
    cluster = StatefulSet(directory)
    cluster.apply(render({"terminationGracePeriodSeconds": 60, "auth": {"existingSecret": "respkv"}}))
    found(cluster)
    first, _, third, _ = cluster.pods
    first.kill()
    third.terminate()
    assert ("respkv-0 is down" in third.log(), "can stop" in third.log()) == (True, False)


def test_a_pod_that_is_needed_shuts_down_at_the_end_of_its_grace_period(tmp_path: Path) -> None:
    require(str(HELM), str(TOOLS / "kubernetes-validate"), "bash")
    run_isolated(end_of_grace_period, tmp_path)


def recovery(directory: Path) -> None:
    """Follows "Lost majority" of docs/kubernetes.md. The survivor is not the first pod that the others join through."""
    cluster = StatefulSet(directory)
    found(cluster)
    first, survivor, third = founders = cluster.pods[:3]
    for pod in (first, third):
        pod.kill()
        pod.replace_volume()
    cluster.create(first, third)
    for pod in (first, third):
        pod.wait_for("startupProbe")
    wait_until(lambda: not any(pod.passes("readinessProbe") for pod in founders), "no pod is ready")

    cluster.patch("ConfigMap", "respkv-maintenance", {"paused": "yes"})
    for pod in founders:
        pod.terminate(grace_s=3)
    for pod in (first, third):
        pod.replace_volume()
        cluster.patch("ConfigMap", "respkv-node-ids", {pod.name: f"{pod.name}b"})
    cluster.create(*founders)
    wait_until(lambda: all("paused by" in pod.log() for pod in founders), "the pods wait")
    survivor.execute("env", "RESPKV_NODE=respkv-1", "/opt/respkv/bin/respkv", "recover", "/data", "--yes")

    cluster.patch("ConfigMap", "respkv-maintenance", {"paused": None})
    for pod in founders:
        pod.wait_for("startupProbe", "readinessProbe")
    survivor.execute("/opt/respkv/bin/respkv", "shard", "replicas", "3", "--yes")
    assert sorted(cluster.status()["shards"][0]["voters"]) == ["respkv-0b", "respkv-1", "respkv-2b"]
    with ThreadPoolExecutor(len(founders)) as pool:
        list(pool.map(Pod.terminate, founders))
    cluster.roll_out(*founders)


def test_recovery_from_a_lost_majority(tmp_path: Path) -> None:
    require(str(TOOLS / "kubernetes-validate"), "bash")
    run_isolated(recovery, tmp_path)
