"""A TLS port leaves no default through which the data travels in plaintext."""

from __future__ import annotations

from pathlib import Path

import pytest

from respkv.config import Config, ConfigError, load
from respkv.net import tls
from tests.support.certificates import Authority

SECRET = "5f" * 32


def loaded(**options: object) -> Config:
    return load(environ={}, flags={name.replace("_", "-"): str(value) for name, value in options.items()})


@pytest.mark.parametrize(
    ("options", "ports"),
    [
        ({"tls_port": 6379}, (6379, 7379)),
        ({"tls_cluster_port": 7379}, (6379, 7379)),
        ({"tls_port": 7001, "cluster_nodes": "n1=a:7001"}, (7001, 8001)),
        ({"tls_port": 6379, "cluster_port": 9000}, (6379, 9000)),
        ({"tls_port": 6379, "tls_cluster_port": 0}, (6379, 0)),
        ({"tls_port": 6379, "tls_cluster_port": 7380, "cluster_port": 7379}, (6379, 7380)),
        ({"tls_port": 6380}, (6380, 0)),
    ],
)
def test_one_tls_only_view_makes_the_other_tls_only(options: dict[str, object], ports: tuple[int, int]) -> None:
    config = loaded(**options)
    assert (config.tls_port, config.tls_cluster_port) == ports


def test_a_further_tls_cluster_port_does_not_leave_the_default_one_open() -> None:
    with pytest.raises(ConfigError, match="add the line cluster-port = 7379"):
        loaded(tls_port=6379, tls_cluster_port=7380)


def test_a_node_that_joins_a_tls_only_cluster_opens_no_plain_port_by_default() -> None:
    joining = {"node": "n2", "host": "b", "join": "rediss://a:7001", "cluster_secret": SECRET}
    with pytest.raises(ConfigError, match="add the line port = 7001"):
        loaded(**joining, cluster_nodes="n1=a:7001", tls_port=7001)
    assert loaded(**joining, cluster_nodes="n1=a:7001", tls_port=7001, port=7001).tls_cluster_port == 8001
    assert loaded(**joining, cluster_nodes="n1=a:7001", tls_port=7001, port=6379).port == 6379
    assert loaded(**joining, cluster_nodes="n1=a:6379", tls_port=6379).tls_cluster_port == 7379
    assert loaded(**joining, cluster_nodes="n1=a:6379", tls_port=6380).port == 6379  # as plain as the founder


@pytest.mark.parametrize(
    ("options", "mode"),
    [
        ({"tls_port": 6380, "cluster_secret": SECRET}, "yes"),
        ({"tls_cluster_port": 7380, "cluster_secret": SECRET, "join": "a:1"}, "yes"),
        ({"tls_port": 6379, "cluster_secret": SECRET, "tls_cluster": "no"}, "no"),
        ({"tls_port": 6379}, "no"),
        ({"cluster_secret": SECRET}, "no"),
    ],
)
def test_a_tls_port_implies_tls_between_nodes(options: dict[str, object], mode: str) -> None:
    assert loaded(**options).tls_cluster == mode


def test_only_a_node_that_can_have_peers_needs_a_ca(tmp_path: Path) -> None:
    certificate, key = Authority(tmp_path).issue("node")
    options = {"tls_port": 6379, "tls_cert_file": certificate, "tls_key_file": key, "tls_auth_clients": "no"}
    tls.load(loaded(**options))
    with pytest.raises(ConfigError, match='tls-cluster = "no"'):
        tls.load(loaded(**options, cluster_secret=SECRET))
