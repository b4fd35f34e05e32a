"""Jedis, Lettuce and Redisson."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.libraries.clients.harness import Client, each_site, run_through_faults
from tests.libraries.clients.maven import java_command, write_key_stores
from tests.libraries.clients.site import running_site


@pytest.fixture(scope="module")
def java() -> list[str]:
    return java_command(Path(__file__).parent / "java")


@each_site
def test_java_clients_survive_faults(java: list[str], tmp_path: Path, settings: str, shards: int) -> None:
    clients = [
        Client("jedis", [*java, "JedisJob"]),
        Client("lettuce", [*java, "LettuceJob"]),
        Client("redisson", [*java, "RedissonJob"], needs_a_sole_master=("cluster",), takes_locks=True),
    ]
    with running_site(tmp_path, settings, shards) as site:
        write_key_stores(site.directory)
        run_through_faults(site, settings, clients)
