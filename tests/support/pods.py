"""Runs the pods of Kubernetes objects as local processes, with their commands, environment, volumes, hook and probes.

`Namespace` stands in for the API server, the controllers, the kubelet and DNS. Nothing here talks to a Kubernetes
cluster. Use it in a scenario of `run_isolated`.
"""

from __future__ import annotations

import base64
import http.client
import itertools
import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import tempfile
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from tests.support.cluster import ROOT, START_S, STOP_S, wait_until
from tests.support.machines import Machine, create_bridge

NAMESPACE = "shop"
PROGRAM = "/opt/respkv/bin/respkv"
_FIELDS = {"metadata.namespace": NAMESPACE, "metadata.labels['topology.kubernetes.io/zone']": ""}
# `kubectl` sends its arguments to `Namespace.run_script`, which answers with a line of exit status and output.
_SHELL_FUNCTIONS = """
kubectl() { echo "${@@Q}" >&$CHANNEL; read -r status output <&$CHANNEL; echo "$output"; return $status; }
sleep() { command sleep 0.5; }
"""

Objects = dict[tuple[str, str], Any]
Sources = dict[tuple[str, str], dict[str, str]]  # the decoded data of Secrets and ConfigMaps, by kind and name


def expand(text: str, variables: Mapping[str, str]) -> str:
    """Expands `$(NAME)` as Kubernetes does, but requires every name to be defined."""
    return re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], text)


def project(mount: Path, files: Mapping[str, str]) -> None:
    """Updates a volume as the kubelet does: each file is a link through `..data`, which is replaced atomically."""
    present = {path.name: path.read_text() for path in mount.glob("[!.]*")}
    if present == files:
        return
    previous = list(mount.glob("..version*"))
    version = Path(tempfile.mkdtemp(prefix="..version", dir=mount))
    for name, text in files.items():
        (version / name).write_text(text)
        (version / name).chmod(0o440)
    (mount / "..data_tmp").symlink_to(version.name)
    (mount / "..data_tmp").replace(mount / "..data")
    for name in files.keys() - present.keys():
        (mount / name).symlink_to(f"..data/{name}")
    for name in present.keys() - files.keys():
        (mount / name).unlink()
    for directory in previous:
        shutil.rmtree(directory)


class Pod(Machine):
    """One pod, whose data volume outlives its process. Its variables are fixed when the process starts."""

    def __init__(self, directory: Path, name: str, number: int, sources: Sources) -> None:
        super().__init__(directory, name, number, ("/data", "/etc/respkv", "/opt/respkv"))
        self.spec: dict[str, Any] = {}
        self.process: subprocess.Popen[bytes] | None = None
        self._sources = sources
        self._variables: dict[str, str] = {}
        (self.root / "etc/respkv").mkdir(parents=True)
        shutil.copy(ROOT / "conf/image.toml", self.root / "etc/respkv/respkv.toml")
        self.replace_volume()

    @property
    def container(self) -> dict[str, Any]:
        [container] = self.spec["containers"]
        return dict(container)

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def replace_volume(self) -> None:
        shutil.rmtree(self.root / "data", ignore_errors=True)
        (self.root / "data/lost+found").mkdir(parents=True)

    def update_volumes(self) -> None:
        """Brings the mounted Secrets and ConfigMaps up to date."""
        for volume in self.spec.get("volumes", ()):
            match volume:
                case {"secret": {"secretName": name} as source}:
                    files = self._sources["Secret", name]
                case {"configMap": {"name": name} as source}:
                    files = self._sources["ConfigMap", name]
                case _:
                    continue
            if "items" in source:
                files = {item["path"]: files[item["key"]] for item in source["items"]}
            [mount] = [each for each in self.container["volumeMounts"] if each["name"] == volume["name"]]
            assert "subPath" not in mount, "the kubelet never updates such a mount"
            path = self.root / mount["mountPath"][1:]
            path.mkdir(parents=True, exist_ok=True)
            project(path, files)

    def _resolve_variables(self) -> dict[str, str]:
        [image] = re.findall(r"^ENV (.*)$", (ROOT / "conf/Dockerfile").read_text(), re.M)
        variables: dict[str, str] = {}
        for entry in self.container.get("envFrom", ()):
            variables |= self._sources["Secret", entry["secretRef"]["name"]]
        for entry in self.container["env"]:
            match entry:
                case {"valueFrom": {"fieldRef": {"fieldPath": path}}}:
                    variables[entry["name"]] = (_FIELDS | {"metadata.name": self.name})[path]
                case {"valueFrom": {"secretKeyRef": {"name": name, "key": key}}}:
                    variables[entry["name"]] = self._sources["Secret", name][key]
                case _:
                    variables[entry["name"]] = expand(entry["value"], variables)
        return dict(pair.split("=", 1) for pair in shlex.split(image)) | variables

    def environment(self) -> dict[str, str]:
        return super().environment() | {name: self.localize(value) for name, value in self._variables.items()}

    def start(self) -> None:
        self.update_volumes()
        self._variables = self._resolve_variables()
        words = [*self.container.get("command", [PROGRAM]), *self.container.get("args", ())]
        command = self.command(expand(word, self._variables) for word in words)
        with (self.root / "respkv.log").open("ab") as log:
            self.process = subprocess.Popen(
                command, stdout=log, stderr=log, cwd=self.root / "data", env=self.environment()
            )

    def execute(self, *words: str, check: bool = True) -> bool:
        """Runs a command like `kubectl exec`, and returns whether it succeeded."""
        return not subprocess.run(self.command(words), env=self.environment(), check=check, timeout=START_S).returncode

    def exit_status(self) -> int:
        assert self.process is not None
        return self.process.wait(STOP_S)

    def terminate(self, grace_s: float | None = None) -> None:
        """Runs the preStop hook, whose failure the kubelet only reports, and stops the process."""
        assert self.process is not None
        if "lifecycle" in self.container:
            hook = self.command(self.container["lifecycle"]["preStop"]["exec"]["command"])
            with (self.root / "respkv.log").open("ab") as log:
                running = subprocess.Popen(hook, stdout=log, stderr=log, env=self.environment(), process_group=0)
            try:
                running.wait(grace_s)
            except subprocess.TimeoutExpired:
                os.killpg(running.pid, signal.SIGTERM)
                running.wait()
        self.process.terminate()
        assert self.exit_status() == 0

    def kill(self) -> None:
        assert self.process is not None
        self.process.kill()
        self.exit_status()

    def passes(self, probe: str) -> bool:
        assert self.is_running, f"{self.name} has exited"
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


class ArchiverPod(Pod):
    """The archiver's pod. It shares the scenario's network, on whose loopback interface the S3 mock listens."""

    def command(self, words: Iterable[str]) -> list[str]:
        return list(map(self.localize, words))


class Namespace:
    """Holds the objects of the release `respkv`, gives each new pod a new address, and publishes the DNS names."""

    def __init__(self, directory: Path, objects: Objects) -> None:
        create_bridge()
        self.image = ROOT  # the program of new pods
        self.sources: Sources = {}
        self.apply(objects)
        self.pods = [Pod(directory, f"respkv-{ordinal}", ordinal + 1, self.sources) for ordinal in range(4)]
        self.archiver = ArchiverPod(directory, "archiver", 5, self.sources)
        self._numbers = itertools.count(10)
        self._hosts = directory / "hosts"
        self._hosts.touch()
        subprocess.run(["mount", "--bind", self._hosts, "/etc/hosts"], check=True)  # in the private mount namespace

    def apply(self, objects: Objects) -> None:
        """Replaces the objects, but keeps existing Secrets and ConfigMaps. No pod restarts."""
        self.objects = objects
        self.spec = objects["StatefulSet", "respkv"]["spec"]
        assert self.spec["podManagementPolicy"] == "Parallel"
        assert objects["Service", self.spec["serviceName"]]["spec"]["publishNotReadyAddresses"]
        for (kind, name), each in objects.items():
            data = each.get("data") or {}
            if kind == "Secret":
                data = {key: base64.b64decode(value).decode() for key, value in data.items()}
            if kind in ("Secret", "ConfigMap"):
                self.sources.setdefault((kind, name), data)

    def patch(self, kind: str, name: str, data: Mapping[str, str | None]) -> None:
        """Creates or changes a Secret or a ConfigMap. None removes a key."""
        merged = {**self.sources.get((kind, name), {}), **data}
        self.sources[kind, name] = {key: value for key, value in merged.items() if value is not None}
        for pod in (*self.pods, self.archiver):
            pod.update_volumes()

    def running(self) -> list[Pod]:
        return [pod for pod in self.pods if pod.is_running]

    def host_name(self, pod: Pod) -> str:
        return f"{pod.name}.{self.spec['serviceName']}.{NAMESPACE}.svc"

    def create(self, *pods: Pod) -> None:
        for pod in pods:
            self.start(pod, self.spec["template"]["spec"], self.image)

    def start(self, pod: Pod, spec: dict[str, Any], image: Path) -> None:
        pod.spec = spec
        pod.install(image)
        pod.set_address(next(self._numbers))
        self._publish_names()
        pod.start()

    def _publish_names(self) -> None:
        """Rewrites the hosts file. Without a proxy, the name of each Service resolves to all pods."""
        services = " ".join(f"{name} {name}.{NAMESPACE}.svc" for kind, name in self.objects if kind == "Service")
        self._hosts.write_text(
            "".join(f"{pod.host} {self.host_name(pod)} {services}\n" for pod in self.pods if pod.spec)
        )

    def wait_ready(self) -> None:
        for pod in self.pods[: self.spec["replicas"]]:
            pod.wait_for("startupProbe", "livenessProbe", "readinessProbe")

    def replace_pods(self) -> None:
        """Does what the controller does in a rolling update."""
        for pod in reversed(self.running()):
            pod.terminate()
            self.create(pod)
            pod.wait_for("startupProbe", "readinessProbe")

    def create_archiver(self) -> None:
        self.archiver.spec = self.objects["Deployment", "respkv-backup"]["spec"]["template"]["spec"]
        self.archiver.install(self.image)
        self.archiver.start()

    def run_script(self, script: str) -> None:
        """Runs shell commands of the manual, whose `kubectl` acts on this namespace."""
        ours, theirs = socket.socketpair()
        with theirs:
            text = f"CHANNEL={theirs.fileno()}{_SHELL_FUNCTIONS}{script}"
            shell = subprocess.Popen(["bash", "-euc", text], pass_fds=[theirs.fileno()])
        with ours, ours.makefile() as commands:
            for line in commands:
                print("kubectl", line, end="")
                status, output = self._kubectl(shlex.split(line))
                ours.sendall(f"{status} {output}\n".encode())
        assert shell.wait(STOP_S) == 0, script

    def _kubectl(self, words: list[str]) -> tuple[int, str]:
        pods = {prefix + pod.name: pod for pod in self.pods for prefix in ("", "pod/")}
        match words:
            case ["exec", "deployment/respkv-backup", "--", *command]:
                return int(not self.archiver.execute(*command, check=False)), ""
            case ["exec", name, "--", *command]:
                assert pods[name].is_running, f"{name} has exited"
                return int(not pods[name].execute(*command, check=False)), ""
            case ["delete", name]:
                pods[name].terminate()
                self.create(pods[name])
            case ["patch", "secret", name, "--patch", patch]:
                self.patch("Secret", name, json.loads(patch)["stringData"])
            case ["rollout", "restart", "statefulset/respkv"]:
                self.replace_pods()
            case ["rollout", "status", "statefulset/respkv"]:
                self.wait_ready()
            case ["rollout", "restart", "deployment/respkv-backup"]:
                self.archiver.terminate()
                self.create_archiver()
            case _:
                raise AssertionError(f"not emulated: {shlex.join(words)}")
        return 0, ""
