"""Export looks up a shard's leader again if the node that it asks does not lead any more."""

from __future__ import annotations

import io
from collections.abc import Iterator
from unittest.mock import Mock

import pytest

from respkv.admin.client import Address, ClientError
from respkv.admin.transfer.export import exporting
from respkv.admin.transfer.export.snapshots import Leaders
from tests.support.cluster import TestCluster
from tests.support.running import stable_cluster

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TestCluster]:
    directory = tmp_path_factory.mktemp("export")
    with stable_cluster(directory, nodes=2, shards=1, replicas=2) as cluster:
        cluster.leader(0).call("SET", "key", "exported value")
        yield cluster


def export(cluster: TestCluster, monkeypatch: pytest.MonkeyPatch, *, stale_lookups: int) -> bytes:
    """Exports the cluster. The first `stale_lookups` lookups of the leader name the follower."""
    follower = Address("127.0.0.1", cluster.followers(0)[0].port)
    find, stale = Leaders.find, iter([{0: follower}] * stale_lookups)
    monkeypatch.setattr(Leaders, "find", lambda leaders: next(stale, find(leaders)))
    output = io.BytesIO()
    assert exporting.write_export(follower, output, Mock(), Mock()) == 1
    return output.getvalue()


def test_export_retries_after_tryagain(cluster: TestCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    assert b"exported value" in export(cluster, monkeypatch, stale_lookups=3)


def test_export_fails_if_tryagain_persists(cluster: TestCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ClientError, match="does not lead shard 0"):
        export(cluster, monkeypatch, stale_lookups=100)
