"""Runs the asynchronous clients of redis-rs."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.docs.text import ROOT
from tests.libraries.clients.examples import with_examples
from tests.libraries.clients.harness import Client, each_site, run_through_faults
from tests.libraries.clients.site import running_site


@pytest.fixture(scope="module")
def program() -> Path:
    path = os.pathsep.join([str(ROOT / ".toolchains/rust/bin"), *os.get_exec_path()])
    if shutil.which("cargo", path=path) is None:
        pytest.skip("needs Rust: run `.ci/toolchain rust`")
    project = with_examples(Path(__file__).parent / "rust", "rust", ".rs")
    command = ["cargo", "build", "--quiet", "--locked", "--target-dir", "target"]
    subprocess.run(command, cwd=project, env=os.environ | {"PATH": path}, check=True)
    return project / "target/debug/jobs"


@each_site
def test_redis_rs_works_through_faults(program: Path, tmp_path: Path, settings: str, shards: int) -> None:
    timeout_error = "timed out" if settings == "default" else None  # after 500 ms
    with running_site(tmp_path, settings, shards) as site:
        run_through_faults(site, settings, [Client("redis-rs", [program], timeout_error=timeout_error)])
