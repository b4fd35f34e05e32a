"""Runs the JavaScript client programs in `node/`.

They require node and the packages that `.ci/node` installs. A skipped test names what is missing.
"""

from __future__ import annotations

import shutil
import subprocess

import pytest

from tests.compat.programs import JAVASCRIPT
from tests.support.cluster import TestCluster

pytestmark = pytest.mark.campaign


@pytest.mark.parametrize("name", ["ioredis", "node-redis", "keyv", "connect-redis"])
def test_a_javascript_client_works(cluster: TestCluster, name: str) -> None:
    node = shutil.which("node")
    if node is None:
        pytest.skip(f"node is not in PATH: {name} was not run")
    if not (JAVASCRIPT / "node_modules" / ".package-lock.json").exists():
        pytest.skip(f"the JavaScript clients are not installed (.ci/node does that): {name} was not run")
    ports = [cluster.nodes[-1].port, *(each.cluster_port for each in cluster.nodes)]
    done = subprocess.run(
        [node, str(JAVASCRIPT / f"{name}.mjs"), *map(str, ports)], capture_output=True, text=True, timeout=100
    )
    assert (done.returncode, done.stdout) == (0, "done\n"), done.stdout + done.stderr
