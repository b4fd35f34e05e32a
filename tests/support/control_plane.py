"""Runs a Kubernetes control plane (etcd, the API server and the controller manager) for `helm` and `kubectl`.

The servers and their clients share a private network namespace that has only loopback, and inherit no variables, so
they cannot reach a real cluster. There is no scheduler and no kubelet: no container runs, a deleted pod disappears at
once, and the test sets the status of pods, unless it uses `tests.support.kubelet`.
"""

from __future__ import annotations

import json
import os
import secrets
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.crash.harness.isolated import isolated, unavailable_reason
from tests.support.certificates import Authority
from tests.support.cluster import wait_until
from tests.support.deployment import TOOLS
from tests.support.machines import require

TIMEOUT_S = 120
_PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kubectl", "helm")
_CONTROLLERS = ("statefulset", "disruption", "garbage-collector", "serviceaccount", "persistentvolumeclaim-protection")

# The shell is process 1 of its namespace, so the servers end when its input closes, even if the test is killed.
# /run is a private tmpfs, which spares etcd the disk.
_SERVERS = f"""
etcd --data-dir=/run/etcd --listen-peer-urls=http://127.0.0.1:2380 \
    --listen-client-urls=http://127.0.0.1:2379 --advertise-client-urls=http://127.0.0.1:2379 >etcd.log 2>&1 &
kube-apiserver --etcd-servers=http://127.0.0.1:2379 --bind-address=127.0.0.1 --advertise-address=127.0.0.1 \
    --endpoint-reconciler-type=none --service-cluster-ip-range=10.96.0.0/16 --token-auth-file=tokens.csv \
    --tls-cert-file=server.pem --tls-private-key-file=server.key --service-account-issuer=https://127.0.0.1:6443 \
    --service-account-key-file=server.key --service-account-signing-key-file=server.key >apiserver.log 2>&1 &
{{
    until kubectl get --raw=/readyz; do sleep 1; done
    kube-controller-manager --kubeconfig="$KUBECONFIG" --cloud-provider= --secure-port=0 --leader-elect=false \
        --controllers={",".join(f"{name}-controller" for name in _CONTROLLERS)}
}} >controller-manager.log 2>&1 &
echo isolated
read -r _
"""


class ToolError(Exception):
    """`helm` or `kubectl` failed. The message is its error output."""


@dataclass(frozen=True)
class ControlPlane:
    """A running control plane. `pid` is a process in its network namespace."""

    directory: Path
    pid: int

    def run(self, *command: str | Path, stdin: str = "") -> str:
        """Runs a client and returns its output. Raises ToolError."""
        enter = ["nsenter", f"--target={self.pid}", "--net"]
        if not Path(f"/proc/{self.pid}/ns/user").samefile("/proc/self/ns/user"):
            enter += ["--user", "--preserve-credentials"]
        variables = _variables(self.directory)
        done = subprocess.run(
            [*enter, *command], input=stdin, env=variables, capture_output=True, text=True, timeout=TIMEOUT_S
        )
        if done.returncode:
            raise ToolError(done.stderr)
        return done.stdout

    def create_namespace(self, name: str = "") -> Namespace:
        """Creates a Kubernetes namespace that admits only pods of the `restricted` Pod Security level."""
        namespace = Namespace(self, name or f"test-{secrets.token_hex(4)}")
        metadata = {"name": namespace.name, "labels": {"pod-security.kubernetes.io/enforce": "restricted"}}
        namespace.create({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata})
        return namespace


@dataclass(frozen=True)
class Namespace:
    """A Kubernetes namespace."""

    control_plane: ControlPlane
    name: str

    def helm(self, *arguments: str | Path) -> str:
        return self.control_plane.run("helm", f"--namespace={self.name}", *arguments)

    def kubectl(self, *arguments: str, stdin: str = "") -> str:
        return self.control_plane.run("kubectl", f"--namespace={self.name}", *arguments, stdin=stdin)

    def create(self, body: dict[str, Any], *flags: str) -> None:
        self.kubectl("create", "--filename=-", *flags, stdin=json.dumps(body))

    def patch(self, kind: str, name: str, patch: dict[str, Any], *flags: str) -> None:
        self.kubectl("patch", kind, name, f"--patch={json.dumps(patch)}", *flags)

    def get(self, kind: str, labels: dict[str, str] | None = None) -> dict[str, Any]:
        """Returns the objects of one kind that have `labels`, by name."""
        selector = ",".join(f"{name}={value}" for name, value in (labels or {}).items())
        found = json.loads(self.kubectl("get", kind, f"--selector={selector}", "--output=json"))
        return {each["metadata"]["name"]: each for each in found["items"]}

    def wait_pods(self, count: int) -> dict[str, Any]:
        """Waits until the controller has seen each StatefulSet's latest change and `count` pods exist. Returns them."""

        def observed() -> bool:
            sets = self.get("statefulsets").values()
            return all(each["status"].get("observedGeneration") == each["metadata"]["generation"] for each in sets)

        try:
            wait_until(lambda: observed() and len(self.get("pods")) == count, f"{count} pods exist", TIMEOUT_S)
        except AssertionError as error:
            error.add_note(self.kubectl("get", "events"))
            raise
        return self.get("pods")

    def set_ready(self, *pods: str, ready: bool = True) -> None:
        """Reports the result of the readiness probe of running pods, as a kubelet would."""
        condition = {"type": "Ready", "status": str(ready), "lastTransitionTime": "2020-01-01T00:00:00Z"}
        for pod in pods:
            self.patch("pod", pod, {"status": {"phase": "Running", "conditions": [condition]}}, "--subresource=status")

    def evict(self, pod: str) -> None:
        """Evicts a pod as `kubectl drain` does. Raises ToolError if a disruption budget forbids it."""
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        self.create(eviction, f"--raw=/api/v1/namespaces/{self.name}/pods/{pod}/eviction")


def require_control_plane() -> None:
    """Skips the test if a control plane cannot run here."""
    require("nsenter", *(str(TOOLS / name) for name in _PROGRAMS))
    if reason := unavailable_reason():
        pytest.skip(reason)


@contextmanager
def running_control_plane(directory: Path) -> Iterator[ControlPlane]:
    """Runs a control plane with its credentials and logs in `directory`, or skips the test if it cannot run here."""
    require_control_plane()
    _write_credentials(directory)
    with subprocess.Popen(
        isolated(["sh", "-c", _SERVERS]),
        cwd=directory,
        env=_variables(directory),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as servers:
        assert servers.stdout is not None
        # Until then, a client could enter this machine's network instead.
        assert servers.stdout.readline() == b"isolated\n"
        control_plane = ControlPlane(directory, servers.pid)
        wait_until(lambda: _controllers_run(control_plane), f"the controllers run; see {directory}/*.log", TIMEOUT_S)
        yield control_plane


def _controllers_run(control_plane: ControlPlane) -> bool:
    try:
        control_plane.run("kubectl", "get", "serviceaccount", "default")
    except ToolError:
        return False
    return True


def _variables(directory: Path) -> dict[str, str]:
    return {
        "PATH": f"{TOOLS}:{os.environ['PATH']}",
        "HOME": str(directory),
        "KUBECONFIG": str(directory / "kubeconfig"),
        **{f"HELM_{use.upper()}_HOME": str(directory / "helm" / use) for use in ("cache", "config", "data")},
    }


def _write_credentials(directory: Path) -> None:
    authority, token = Authority(directory), secrets.token_hex()
    authority.issue("server")
    (directory / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
    cluster = {"server": "https://127.0.0.1:6443", "certificate-authority": str(authority.file)}
    kubeconfig = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": cluster}],
        "users": [{"name": "admin", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
        "current-context": "test",
    }
    (directory / "kubeconfig").write_text(json.dumps(kubeconfig))
