"""Runs the pods of conf/kubernetes.yaml as local processes, with its command, environment, hook and probes.

`StatefulSet` stands in for the controller, the kubelet and DNS. Nothing here talks to a Kubernetes cluster.
"""

from __future__ import annotations

import http.client
import itertools
import json
import re
import shlex
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster import ROOT, START_S, STOP_S, wait_until
from tests.support.deployment import TOOLS, manifest
from tests.support.machines import PASSWORD, SECRET, Machine, create_bridge, require, run_isolated

pytestmark = pytest.mark.campaign

NAMESPACE = "shop"
NEW_SECRET = "a7" * 32
FIELDS = {"metadata.namespace": NAMESPACE, "metadata.labels['topology.kubernetes.io/zone']": ""}


def expand(text: str, variables: Mapping[str, str]) -> str:
    """Expands `$(NAME)` as Kubernetes does, but requires every name to be defined."""
    return re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], text)


class Pod(Machine):
    """One pod, whose volume outlives its process."""

    def __init__(self, directory: Path, name: str, number: int, spec: dict[str, Any]) -> None:
        super().__init__(directory, name, number, ("/data", "/etc/respkv", "/opt/respkv"))
        [self.container] = spec["containers"]
        self.process: subprocess.Popen[bytes] | None = None
        self.mounts = {each["name"]: self.root / each["mountPath"][1:] for each in self.container["volumeMounts"]}
        for path in self.mounts.values():
            path.mkdir(parents=True)
        shutil.copy(ROOT / "conf/image.toml", self.root / "etc/respkv/respkv.toml")
        self.replace_volume()

    def replace_volume(self) -> None:
        shutil.rmtree(self.mounts["data"])
        (self.mounts["data"] / "lost+found").mkdir(parents=True)

    def environment(self) -> dict[str, str]:
        [image] = re.findall(r"^ENV (.*)$", (ROOT / "conf/Dockerfile").read_text(), re.M)
        variables = dict(pair.split("=", 1) for pair in shlex.split(image))
        for entry in self.container["env"]:
            match entry:
                case {"value": value}:
                    variables[entry["name"]] = expand(value, variables)
                case {"valueFrom": {"fieldRef": {"fieldPath": path}}}:
                    variables[entry["name"]] = (FIELDS | {"metadata.name": self.name})[path]
                case _:
                    assert entry["valueFrom"] == {"secretKeyRef": {"name": "respkv", "key": "password"}}
                    variables[entry["name"]] = PASSWORD
        return super().environment() | {name: self.localize(value) for name, value in variables.items()}

    def start(self) -> None:
        variables = self.environment()
        command = self.command(expand(word, variables) for word in self.container["command"])
        with (self.root / "respkv.log").open("ab") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=log, cwd=self.mounts["data"], env=variables)

    def execute(self, *words: str, check: bool = True) -> bool:
        """Runs a command like `kubectl exec`, and returns whether it succeeded."""
        return not subprocess.run(self.command(words), env=self.environment(), check=check, timeout=START_S).returncode

    def exit_status(self) -> int:
        assert self.process is not None
        return self.process.wait(STOP_S)

    def terminate(self) -> None:
        assert self.process is not None
        self.execute(*self.container["lifecycle"]["preStop"]["exec"]["command"])
        self.process.terminate()
        assert self.exit_status() == 0

    def kill(self) -> None:
        assert self.process is not None
        self.process.kill()
        self.exit_status()

    def passes(self, probe: str) -> bool:
        assert self.process is not None
        assert self.process.poll() is None, f"{self.name} has exited"
        request = self.container[probe]["httpGet"]
        [port] = [each["containerPort"] for each in self.container["ports"] if each["name"] == request["port"]]
        connection = http.client.HTTPConnection(self.host, port, timeout=START_S)
        try:
            connection.request("GET", request["path"])
            return connection.getresponse().status == 200
        finally:
            connection.close()

    def wait_for(self, *probes: str) -> None:
        wait_until(lambda: all(map(self.passes, probes)), f"{self.name} passes {probes}")


class StatefulSet:
    """Creates the pods, gives each start a new address, and publishes their names."""

    def __init__(self, directory: Path) -> None:
        create_bridge()
        objects = manifest()
        self.spec = objects["StatefulSet", "respkv"]["spec"]
        assert self.spec["podManagementPolicy"] == "Parallel"
        assert self.spec["updateStrategy"] == {"type": "OnDelete"}
        assert objects["Service", self.spec["serviceName"]]["spec"]["publishNotReadyAddresses"]
        template = self.spec["template"]["spec"]
        self.pods = [Pod(directory, f"respkv-{ordinal}", ordinal + 1, template) for ordinal in range(4)]
        self._numbers = itertools.count(10)
        self._records: dict[str, str] = {}
        self._hosts = directory / "hosts"
        self._hosts.touch()
        subprocess.run(["mount", "--bind", self._hosts, "/etc/hosts"], check=True)  # in the private mount namespace
        self.set_secret(SECRET)

    def set_secret(self, *lines: str) -> None:
        for pod in self.pods:
            new = pod.mounts["secret"] / "new"
            new.write_text("\n".join(lines))
            new.replace(pod.mounts["secret"] / "cluster-secret")

    def create(self, *pods: Pod) -> None:
        for pod in pods:
            pod.set_address(next(self._numbers))
            self._records[f"{pod.name}.{self.spec['serviceName']}.{NAMESPACE}.svc"] = pod.host
            self._hosts.write_text("".join(f"{host} {name}\n" for name, host in self._records.items()))
            pod.start()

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
        cluster.set_secret(*lines)
        wait_until(lambda n=step: all(pod.log().count("cluster_secret_reloaded") == n for pod in founders), "a reload")
    for pod in founders:
        wait_until(lambda pod=pod: pod.execute("/opt/respkv/bin/respkv", "status", check=False), "all are ready")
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

    (fourth.mounts["node-ids"] / "respkv-3").write_text("respkv-3b")
    cluster.roll_out(fourth)
    cluster.wait_connected(*founders, "respkv-3b")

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

    for pod in founders:
        (pod.mounts["maintenance"] / "paused").touch()
        pod.terminate()
    for pod in (first, third):
        pod.replace_volume()
        (pod.mounts["node-ids"] / pod.name).write_text(f"{pod.name}b")
    cluster.create(*founders)
    wait_until(lambda: all("paused by" in pod.log() for pod in founders), "the pods wait")
    survivor.execute("env", "RESPKV_NODE=respkv-1", "/opt/respkv/bin/respkv", "recover", "/data", "--yes")

    for pod in founders:
        (pod.mounts["maintenance"] / "paused").unlink()
    for pod in founders:
        pod.wait_for("startupProbe", "readinessProbe")
    survivor.execute("/opt/respkv/bin/respkv", "shard", "replicas", "3", "--yes")
    assert sorted(cluster.status()["shards"][0]["voters"]) == ["respkv-0b", "respkv-1", "respkv-2b"]
    for pod in founders:
        pod.terminate()
    cluster.roll_out(*founders)


def test_recovery_from_a_lost_majority(tmp_path: Path) -> None:
    require(str(TOOLS / "kubernetes-validate"), "bash")
    run_isolated(recovery, tmp_path)
