"""Runs applications that were written for Redis Stack to their end. Each asserts its own results."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator

import pytest
import redis

from tests.libraries.library import HERE, PROGRESS_S
from tests.support.running import stable_cluster

PYTHON = HERE / "../../.venv-documents/bin/python"
MISSING = "the libraries are missing: `make libraries` installs them"

pytestmark = pytest.mark.timeout(300)


@pytest.fixture(scope="module", params=[1, 3], ids=["one shard", "three shards"])
def follower_port(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with stable_cluster(tmp_path_factory.mktemp("cluster"), shards=request.param) as cluster:
        yield cluster.followers(0)[0].port


@pytest.fixture
def port(follower_port: int) -> str:
    with redis.Redis("127.0.0.1", follower_port) as client:
        client.flushall()
    return str(follower_port)


@pytest.mark.skipif(not (HERE / "node_modules").exists(), reason=MISSING)
@pytest.mark.parametrize("name", ["langchain", "redis-om", "node-redis-4", "node-redis"])
@pytest.mark.sample(release=4)
def test_a_javascript_application_works_at_its_first_and_second_start(port: str, name: str) -> None:
    for start in "12":
        subprocess.run(["node", "search.mjs", name, port, start], cwd=HERE, check=True)


@pytest.mark.skipif(not PYTHON.exists(), reason=MISSING)
@pytest.mark.parametrize("name", ["om_deletion", "redisvl_places"])
@pytest.mark.sample(release=2)
def test_a_python_application_works(port: str, name: str) -> None:
    # A query waits for the writes before it to be indexed, which on a loaded machine exceeds redis-py's 5 seconds.
    url = f"redis://127.0.0.1:{port}?socket_timeout={PROGRESS_S}"
    environ = os.environ | {"REDIS_OM_URL": url}  # redis-om reads it at import
    subprocess.run([PYTHON, "-m", f"documents.{name}", url], cwd=HERE, env=environ, check=True)
