"""Runs Valkey GLIDE for Python."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.docs.text import ROOT
from tests.libraries.clients.examples import with_examples
from tests.libraries.clients.harness import Client, each_site, run_through_faults
from tests.libraries.clients.site import running_site
from tests.support.cluster import running_cluster

PYTHON = ROOT / ".venv-libraries/bin/python"

pytestmark = pytest.mark.skipif(not PYTHON.exists(), reason="needs the Python libraries: run `make libraries`")


@each_site
def test_glide_works_through_faults(tmp_path: Path, settings: str, shards: int) -> None:
    program = with_examples(Path(__file__).parent / "glide", "python", ".py") / "jobs.py"
    timeout_error = "TimeoutError('timed out')" if settings == "default" else None  # after 250 ms
    client = Client("glide", [PYTHON, "-u", program], modes=("standalone", "cluster"), timeout_error=timeout_error)
    with running_site(tmp_path, settings, shards) as site:
        run_through_faults(site, settings, [client])


def test_standalone_client_rejects_several_addresses(tmp_path: Path) -> None:
    with running_cluster(tmp_path) as cluster:
        config = f"GlideClientConfiguration([NodeAddress('127.0.0.1', port) for port in {cluster.ports}])"
        code = f"import asyncio; from glide import *; asyncio.run(GlideClient.create({config}))"
        done = subprocess.run([PYTHON, "-c", code], capture_output=True, text=True, check=False)
    assert "Primary conflict" in done.stderr
