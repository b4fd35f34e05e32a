"""Checks the manual's list of Redis 7.0 commands against a real redis-server."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from respkv.admin.client import Address, Client
from tests.docs.commands import groups
from tests.support.cluster import running_redis


@pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not in PATH")
def test_command_list_matches_redis(tmp_path: Path) -> None:
    def walk(docs: list[Any], group: str = "") -> Iterator[tuple[str, str]]:
        for name, flat in zip(docs[::2], docs[1::2], strict=True):
            entry = dict(zip(flat[::2], flat[1::2], strict=True))
            own = group or entry[b"group"].decode()
            yield own, name.decode()
            yield from walk(entry.get(b"subcommands", []), own)

    with running_redis(tmp_path) as port, Client(Address("127.0.0.1", port)) as client:
        theirs = sorted(walk(client.call("COMMAND", "DOCS")))
        version = client.call("INFO", "server").split(b"redis_version:")[1].split(b"\r\n")[0].decode()
    if not version.startswith("7.0."):
        pytest.skip(f"redis-server is {version}, not 7.0")
    assert theirs == sorted((group, name) for group, names in groups().items() for name in names)
