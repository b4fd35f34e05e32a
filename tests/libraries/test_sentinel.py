"""Runs Celery and Sidekiq through the Sentinel ports while their node is killed and while it is partitioned."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.crash.harness.sentinel import FAULTS, failed_master, sentinel_cluster
from tests.libraries.library import DEFAULT_TIMEOUT, HERE, Library, wait_for_progress
from tests.support.sentinel import sentinel_port

PROGRAMS = {"celery": "../../.venv-libraries/bin/python jobs.py", "sidekiq": "ruby jobs.rb"}


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("name", PROGRAMS)
@pytest.mark.sample(release=2)
def test_a_job_queue_continues_on_the_new_master(tmp_path: Path, name: str, fault: str) -> None:
    """The library must complete jobs while its node is still down, and then again after the next master fails."""
    command = PROGRAMS[name].split()
    if not ((HERE / command[0]).exists() or shutil.which(command[0])):
        pytest.skip(f"{command[0]} is missing: run `make libraries` to install it")
    with sentinel_cluster(tmp_path / "cluster", **DEFAULT_TIMEOUT) as (cluster, mesh):
        ports = [str(sentinel_port(node)) for node in cluster.nodes]
        libraries = {name: Library([*command, f"{name}_sentinel", *ports], tmp_path / name)}
        try:
            assert not wait_for_progress(libraries)
            for _ in range(2):
                with failed_master(cluster, mesh, fault) as (old, _):
                    print(
                        f"{name}, while {old.name} was {fault}: {wait_for_progress(libraries).get(name, 'no errors')}"
                    )
                wait_for_progress(libraries)
        finally:
            libraries[name].end()
