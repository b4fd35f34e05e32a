"""Builds conf/Dockerfile with buildah, and runs a node from the image.

Chroot isolation needs no container runtime. The base is Debian with its own Python, from `.ci/deploy`, in place of the
registry's image. The build downloads the dependencies from PyPI.
"""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
from pathlib import Path

import pytest
import redis

from respkv.constants.version import __version__
from tests.support.cluster import REPLY_S, ROOT, STOP_S, wait_until
from tests.support.deployment import TOOLS, manifest
from tests.support.machines import PASSWORD, require, run_isolated

pytestmark = pytest.mark.campaign

BASE = TOOLS.parent / "image-base.tar"
DOCKERFILE = ROOT / "conf/Dockerfile"
BUILD_S = 500
CA_BUNDLE = "/etc/ssl/certs/ca-certificates.crt"


def command(directory: Path, *arguments: str | Path) -> list[str | Path]:
    storage = [f"--root={directory}/storage", f"--runroot={directory}/run", "--storage-driver=vfs"]
    return ["env", "BUILDAH_ISOLATION=chroot", "buildah", *storage, *arguments]


def buildah(directory: Path, *arguments: str | Path) -> str:
    return subprocess.check_output(command(directory, *arguments), text=True, timeout=BUILD_S).strip()


def build(directory: Path) -> None:
    [name] = set(re.findall(r"^FROM (\S+)", DOCKERFILE.read_text(), re.M))
    base = buildah(directory, "from", "scratch")
    buildah(directory, "add", base, BASE, "/")
    buildah(directory, "config", "--env=PATH=/usr/bin:/usr/sbin", base)
    version = buildah(directory, "run", base, "python", "-c", "import sys; print(*sys.version_info[:2], sep='.')")
    assert name == f"python:{version}-slim", "choose a Debian release with the image's Python in .ci/deploy"
    buildah(directory, "commit", "--rm", base, name)
    flags = ["--pull-never", "--format=docker", f"--volume={CA_BUNDLE}:{CA_BUNDLE}:ro"]
    buildah(directory, "build", *flags, f"--file={DOCKERFILE}", "--tag=respkv", ROOT)


def serve(directory: Path) -> None:
    config = json.loads(buildah(directory, "inspect", "--type=image", "respkv"))["Docker"]["config"]
    container = buildah(directory, "from", "--pull-never", "respkv")
    variables = [f"--env={name}={PASSWORD}" for name in ("RESPKV_REQUIREPASS", "RESPKVCLI_AUTH")]
    run = ["run", *variables, container]
    [node_container] = manifest()["StatefulSet", "respkv"]["spec"]["template"]["spec"]["containers"]
    buildah(directory, *run, "/opt/respkv/bin/python", "-c", "import lupa, obstore, rocksdict, usearch")
    for previous in (None, b"stored"):
        node = subprocess.Popen(command(directory, *run, *config["Entrypoint"], *config["Cmd"]))
        client = redis.Redis("127.0.0.1", password=PASSWORD, socket_timeout=REPLY_S)
        wait_until(lambda client=client: client.dbsize() is not None, "the node serves")
        assert client.set("key", "stored", get=True) == previous
        info = client.info()
        assert (info["respkv_version"], Path(f"/proc/{info['process_id']}").stat().st_uid) == (__version__, 6379)
        buildah(directory, *run, *config["Healthcheck"]["Test"][1:])
        assert "can stop" in buildah(directory, *run, *node_container["lifecycle"]["preStop"]["exec"]["command"])
        os.kill(info["process_id"], signal.Signals[config["StopSignal"]])
        assert node.wait(STOP_S) == 0


def test_the_image_builds_and_its_node_keeps_data_across_a_restart(tmp_path: Path) -> None:
    require("buildah", str(TOOLS / "kubernetes-validate"))
    if os.getuid() != 0 or not BASE.exists():
        pytest.skip(f"needs root, and {BASE.name} from `make tools`")
    build(tmp_path)
    run_isolated(serve, tmp_path)
