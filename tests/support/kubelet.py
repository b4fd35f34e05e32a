"""Stands in for the scheduler and the kubelet of a real control plane, and runs its pods as local processes.

It follows the kubelet's order for a deleted pod: the preStop hook, SIGTERM, and then the removal of the object. It does
not restart a container that exits. Use it in a scenario of `run_isolated`.
"""

from __future__ import annotations

import json
import threading
import traceback
from collections.abc import Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

from tests.support import control_plane, pods

_SYNC_S = 0.5


class Kubelet(pods.Namespace):
    """Runs the pods of the installed release `respkv`. `images` has the program of each image tag.

    Attributes:
        held: the pods that are not started, as if their machine were down.
        ready: the pods that are reported as ready, and are not being deleted.
        stopped: the names of the pods that have been stopped, in order.
    """

    def __init__(self, directory: Path, api: control_plane.Namespace, images: Mapping[str, Path]) -> None:
        found = json.loads(api.kubectl("get", "statefulsets,services,configmaps,secrets", "--output=json"))["items"]
        objects = [each for each in found if each.get("type") != "helm.sh/release.v1"]
        super().__init__(directory, {(each["kind"], each["metadata"]["name"]): each for each in objects})
        self.held: set[str] = set()
        self.ready: set[str] = set()
        self.stopped: list[str] = []
        self._api = api
        self._images = images
        self._started: set[str] = set()
        self._stops: dict[str, Future[None]] = {}
        self._pool = ThreadPoolExecutor(len(self.pods))
        self._closing = threading.Event()
        self._loop = threading.Thread(target=self._run, daemon=True)
        self._loop.start()

    def close(self) -> None:
        self._closing.set()
        self._loop.join()
        for pod in self.running():
            pod.kill()

    def _run(self) -> None:
        while not self._closing.wait(_SYNC_S):
            try:
                found = self._api.get("pods")
                for pod in self.pods:
                    if pod.name in found:
                        self._sync(pod, found[pod.name])
            except control_plane.ToolError:  # the object has changed meanwhile
                traceback.print_exc()

    def _sync(self, pod: pods.Pod, body: dict[str, Any]) -> None:
        uid = body["metadata"]["uid"]
        if "deletionTimestamp" in body["metadata"]:
            self.ready.discard(pod.name)
            if uid not in self._stops:
                self._stops[uid] = self._pool.submit(self._stop, pod)
            if self._stops[uid].done():
                self._stops[uid].result()
                self._api.kubectl("delete", "pod", pod.name, "--force", "--wait=false")
        elif "nodeName" not in body["spec"]:  # an unscheduled pod is deleted without a grace period
            target = {"apiVersion": "v1", "kind": "Node", "name": "machine"}
            self._api.create({"apiVersion": "v1", "kind": "Binding", "metadata": {"name": pod.name}, "target": target})
        elif uid not in self._started:
            if pod.name not in self.held:
                self._started.add(uid)
                self.start(pod, body["spec"], self._images[body["spec"]["containers"][0]["image"].split(":")[1]])
        elif (is_ready := _is_ready(pod)) != (pod.name in self.ready):
            self._api.set_ready(pod.name, ready=is_ready)
            (self.ready.add if is_ready else self.ready.discard)(pod.name)

    def _stop(self, pod: pods.Pod) -> None:
        if pod.is_running:
            pod.terminate()
        self.stopped.append(pod.name)


def _is_ready(pod: pods.Pod) -> bool:
    try:
        return pod.passes("readinessProbe")
    except (OSError, AssertionError):
        return False
