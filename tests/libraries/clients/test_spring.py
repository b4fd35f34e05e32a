"""A Spring Boot application with Spring Data Redis, its cache, indexed sessions and the health indicator."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest

from tests.libraries.clients.examples import example
from tests.libraries.clients.harness import MODES, Client, each_site, run_through_faults
from tests.libraries.clients.maven import java_command, write_key_stores
from tests.libraries.clients.site import running_site

HEADING = "Spring Boot"


@pytest.fixture(scope="module")
def command() -> list[str]:
    return [*java_command(Path(__file__).with_name("spring")), "jobs.Application"]


def _properties(mode: str, settings: str, shards: int) -> str:
    lines = example(HEADING, "properties", mode).splitlines()
    if settings == "default":
        lines = [line for line in lines if line.partition("=")[0].endswith((".host", ".nodes", ".master"))]
    # In cluster mode, Spring subscribes on an arbitrary node. As on Redis Cluster, that node sends no events of other
    # masters, and none at all unless it has the option itself.
    lines.append(f"jobs.events-at-start={mode != 'cluster' or (settings == 'manual' and shards == 1)}")
    # Spring sends `CONFIG SET notify-keyspace-events` only once. As on Redis, a restart or a failover loses it.
    lines.append(f"jobs.events-after-faults={mode != 'cluster' and settings == 'manual'}")
    return "\n".join(lines)


@each_site
def test_spring_boot_recovers_from_faults(command: list[str], tmp_path: Path, settings: str, shards: int) -> None:
    advised = tomllib.loads(example(HEADING, "toml")) if settings == "manual" else {}
    options = {name.upper().replace("-", "_"): value for name, value in advised.items()}
    # Lettuce keeps a command queued for a stopped cluster node until its timeout, which is a minute by default.
    waiting = ["standalone", "cluster"] if settings == "default" else ["standalone"]
    with running_site(tmp_path, settings, shards, **options) as site:
        if settings == "manual":
            write_key_stores(tmp_path)
            # The manual advises RESTORE for cluster mode, and a cache writer that sends no KEYS.
            site.nodes[0].call("ACL", "SETUSER", "app", "+restore", "-keys")
        for mode in MODES:
            properties = _properties(mode, settings, shards).replace("10.0.0.", site.network)
            (tmp_path / f"application-{mode}.properties").write_text(properties)
        run_through_faults(site, settings, [Client("spring", command, needs_its_node=waiting)])
