"""An export of a node with corrupt files or unreadable values is complete, or fails."""

from __future__ import annotations

import io
from pathlib import Path
from unittest.mock import Mock

import pytest
import redis

from respkv.admin.client import Address, ClientError
from respkv.admin.transfer.export.exporting import write_export
from respkv.admin.transfer.export.snapshots import RemoteSnapshot
from respkv.keyspace.rdb.values import CODECS
from respkv.keyspace.values import HASH
from tests.sim.faults.corruption import value_of
from tests.support.running import respkv
from tests.support.wire import HOST

pytestmark = pytest.mark.slow

VALUE = value_of("damaged")


@pytest.fixture
def client(tmp_path):
    with respkv(tmp_path, "--engine", "bitcask") as port, redis.Redis(HOST, port) as connected:
        connected.mset({"damaged": VALUE, "healthy": "value"})
        connected.get("healthy")  # the entry is applied by now
        yield connected


def corrupt(directory: Path) -> None:
    (file,) = directory.rglob("*.data")
    with file.open("r+b") as opened:
        opened.seek(opened.read(1 << 20).index(VALUE))
        opened.write(bytes([VALUE[0] ^ 1]))


def export(client: redis.Redis) -> bytes:
    output = io.BytesIO()
    assert write_export(Address(HOST, client.get_connection_kwargs()["port"]), output, Mock(), Mock()) == 2
    return output.getvalue()


def test_an_export_waits_for_the_repair_of_the_last_writes(client, tmp_path):
    corrupt(tmp_path)
    assert VALUE in export(client)


def test_an_export_fails_if_the_node_does_not_repair_them(client, tmp_path, monkeypatch):
    monkeypatch.setattr(RemoteSnapshot, "verify_on_node", lambda _snapshot: None)
    monkeypatch.setattr(RemoteSnapshot, "describe", lambda _snapshot: None)
    corrupt(tmp_path)
    with pytest.raises(ClientError, match="shard 0 has corrupt data"):
        export(client)


def test_an_export_fails_on_a_type_that_only_the_node_knows(client, monkeypatch):
    client.hset("hash", "field", "value")
    monkeypatch.delitem(CODECS, HASH)
    with pytest.raises(ClientError, match=f"cannot export shard 0: a value has the unknown data type {HASH};"):
        export(client)
