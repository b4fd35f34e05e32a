"""Runs the go-redis and redisc test program in `go/`. `.ci/go` builds it; the test is skipped if it is missing."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.support.cluster import TestCluster

pytestmark = pytest.mark.campaign

PROGRAM = Path(__file__).with_name("go") / "go-redis"


@pytest.mark.skipif(not PROGRAM.exists(), reason="go, go-redis or redisc is not installed (.ci/go does that)")
def test_go_redis_and_redisc_work(cluster: TestCluster) -> None:
    ports = [cluster.nodes[-1].port, *(each.cluster_port for each in cluster.nodes)]
    done = subprocess.run([PROGRAM, *map(str, ports)], capture_output=True, text=True, timeout=100)
    assert (done.returncode, done.stdout) == (0, "done\n"), done.stdout + done.stderr
