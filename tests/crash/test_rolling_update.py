"""Updates the chart under load. A real API server and StatefulSet controller replace pods that run real nodes."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import redis

from respkv.constants.version import __version__
from tests.released.version import LATEST
from tests.support.chart import CHART
from tests.support.cluster import REPLY_S, ROOT, wait_until
from tests.support.control_plane import TIMEOUT_S, Namespace, ToolError, require_control_plane, running_control_plane
from tests.support.kubelet import Kubelet
from tests.support.machines import run_isolated
from tests.support.pods import NAMESPACE, Pod
from tests.support.runbooks import sections

pytestmark = pytest.mark.campaign

PODS = ["respkv-0", "respkv-1", "respkv-2"]
FOLLOW_UPDATE, END_WAIT = sections("kubernetes.md")["Update"]


class Release:
    """The chart of `source` with two shards, and a client of each pod that writes while the pod is ready."""

    def __init__(self, directory: Path, api: Namespace, source: Path) -> None:
        self.api = api
        self.acknowledged: list[str] = []
        self.errors: list[str] = []
        self._stopping = threading.Event()
        self.deploy(f"image.tag={source.name}", chart=source / "conf/chart", wait=False)
        self.kubelet = Kubelet(directory, api, {source.name: source, ROOT.name: ROOT})
        self._password = self.kubelet.sources["Secret", "respkv"]["password"]
        self._writers = [threading.Thread(target=self._write, args=[pod], daemon=True) for pod in self.kubelet.pods[:3]]
        for writer in self._writers:
            writer.start()

    def deploy(self, *values: str, chart: Path = CHART, wait: bool = True, timeout_s: int = TIMEOUT_S - 10) -> None:
        flags = [f"--set={each}" for each in (f"image.repository=respkv,image.tag={ROOT.name},shards=2", *values)]
        self.api.helm("upgrade", "--install", "respkv", chart, *flags, *["--wait", f"--timeout={timeout_s}s"] * wait)

    def client(self, pod: Pod) -> redis.Redis:
        never = redis.retry.Retry(redis.backoff.NoBackoff(), 0)
        return redis.Redis(pod.host, password=self._password, socket_timeout=REPLY_S, retry=never)

    def _write(self, pod: Pod) -> None:
        keys = (f"{pod.name}:{number}" for number in itertools.count())
        while not self._stopping.wait(0.1):
            with self.client(pod) as client:
                while pod.name in self.kubelet.ready - self.kubelet.held and not self._stopping.wait(0.005):
                    try:
                        client.set(key := next(keys), key)
                        self.acknowledged.append(key)
                    except redis.RedisError as error:
                        if pod.name in self.kubelet.ready - self.kubelet.held:
                            self.errors.append(f"{pod.name}: {error!r}")

    def wait_for_writes(self) -> None:
        goal = len(self.acknowledged) + 300
        wait_until(lambda: len(self.acknowledged) >= goal, "clients write")

    def wait_ready(self) -> None:
        wait_until(lambda: self.kubelet.ready == set(PODS), "all pods are ready", TIMEOUT_S)
        self.wait_for_writes()

    def take_down(self, pod: Pod) -> None:
        """Stops a pod's node, and keeps its successor from starting."""
        self.kubelet.held.add(pod.name)
        assert pod.process is not None
        pod.process.terminate()
        wait_until(lambda: pod.name not in self.kubelet.ready, f"{pod.name} is not ready")

    def bring_up(self, pod: Pod) -> None:
        self.api.kubectl("delete", "pod", pod.name, "--wait=false")
        self.kubelet.held.remove(pod.name)

    def wait_blocked(self, pod: Pod, by: str) -> None:
        wait_until(lambda: f"needs {pod.name} for its majority: {by} is down" in pod.log(), "the hook waits", TIMEOUT_S)

    def timeouts(self) -> list[str]:
        return [self.client(pod).config_get("timeout")["timeout"] for pod in self.kubelet.running()]

    def check_clients(self) -> None:
        """Stops the clients, and asserts that none has had an error or has lost a write."""
        self.wait_for_writes()
        self._stopping.set()
        for writer in self._writers:
            writer.join()
        print(len(self.acknowledged), "writes")
        assert self.errors == []
        for pod in self.kubelet.running():
            assert self.client(pod).mget(self.acknowledged) == [key.encode() for key in self.acknowledged]
            assert "Traceback" not in pod.log()


@contextmanager
def installed(directory: Path, source: Path = ROOT) -> Iterator[Release]:
    with running_control_plane(directory) as control_plane:
        release = Release(directory, control_plane.create_namespace(NAMESPACE), source)
        try:
            yield release
        finally:
            release.kubelet.close()


def update(directory: Path) -> None:
    with installed(directory) as release:
        release.deploy()
        assert all(pod.passes("readinessProbe") for pod in release.kubelet.pods[:3])
        release.wait_ready()
        release.deploy("options.timeout=60")
        assert (release.timeouts(), release.kubelet.stopped) == (["60"] * 3, PODS[::-1])
        release.check_clients()
        release.api.helm("uninstall", "respkv")
        release.api.wait_pods(0)  # although no majority remains


def another_pod_down(directory: Path) -> None:
    with installed(directory) as release:
        first, _, last, _ = release.kubelet.pods
        release.wait_ready()
        release.take_down(first)
        release.deploy("options.timeout=60", wait=False)
        release.wait_blocked(last, by=first.name)
        release.wait_for_writes()
        assert (last.is_running, release.kubelet.stopped) == (True, [])
        release.bring_up(first)
        release.api.control_plane.run("sh", "-ec", FOLLOW_UPDATE.replace("kubectl", f"kubectl -n {NAMESPACE}"))
        assert (release.timeouts(), release.kubelet.stopped) == (["60"] * 3, ["respkv-0", "respkv-2", "respkv-1"])
        release.check_clients()


def bad_value(directory: Path) -> None:
    with installed(directory) as release:
        last = release.kubelet.pods[2]
        release.wait_ready()
        release.deploy("options.timeout=never", wait=False)
        wait_until(lambda: "RESPKV_TIMEOUT" in last.log() and not last.is_running, "the new node exits", TIMEOUT_S)
        with pytest.raises(ToolError, match="not ready"):
            release.deploy("options.timeout=never", timeout_s=5)
        release.wait_for_writes()
        assert (release.timeouts(), release.kubelet.stopped) == (["0"] * 2, [last.name])
        release.deploy("options.timeout=60")
        assert release.timeouts() == ["60"] * 3
        release.check_clients()


def from_the_released_chart(directory: Path) -> None:
    released = directory / "released"
    with installed(directory, released) as release:
        first = release.kubelet.pods[0]
        release.wait_ready()
        release.take_down(first)
        with pytest.raises(ToolError, match="respkv-0 is not ready, and respkv-1 comes from an earlier chart"):
            release.deploy()
        release.bring_up(first)
        release.wait_ready()
        release.deploy()
        assert [release.client(pod).info()["respkv_version"] for pod in release.kubelet.running()] == [__version__] * 3
        release.check_clients()


def pods_that_are_needed(directory: Path) -> None:
    with installed(directory) as release:
        first, second, last, _ = release.kubelet.pods
        release.wait_ready()
        release.kubelet.held |= {second.name, last.name}
        release.api.kubectl("delete", "pod", second.name, last.name, "--wait=false")
        wait_until(lambda: release.kubelet.stopped, "one of the two stops", TIMEOUT_S)
        gone, waiting = (last, second) if second.is_running else (second, last)
        release.wait_blocked(waiting, by=gone.name)
        release.check_clients()
        assert release.kubelet.running() == [first, waiting]
        release.kubelet.run_script(END_WAIT.replace(last.name, waiting.name))
        wait_until(lambda: waiting.name in release.kubelet.stopped, "the operator ends the wait")


@pytest.mark.parametrize("scenario", [update, another_pod_down, bad_value, pods_that_are_needed])
def test_clients_of_the_other_pods_get_no_error(scenario, tmp_path: Path) -> None:
    require_control_plane()
    run_isolated(scenario, tmp_path)


def test_the_released_chart_is_upgraded_without_an_error(tmp_path: Path) -> None:
    require_control_plane()
    LATEST.program(tmp_path / "released")
    run_isolated(from_the_released_chart, tmp_path)
