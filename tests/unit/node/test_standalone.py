"""Which single nodes wait for members, and which maps they take as their own."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from respkv.cluster.map import ClusterMap
from respkv.cluster.topology import Node, Topology
from respkv.config import Config, load
from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.node import standalone, startup
from respkv.peers.connector import REDIAL_MAX_S

ELSEWHERE = "192.0.2.1"  # reserved for documentation


def configured(directory: Path, **flags: str) -> Config:
    return load(environ={}, flags={"dir": str(directory)} | {name.replace("_", "-"): flags[name] for name in flags})


def map_with(first: Node, epoch: int = 2) -> ClusterMap:
    topology = Topology.build([first, Node("n2", "192.0.2.2", 6379, 7379, 16379)], 1, 1, epoch=epoch)
    return replace(ClusterMap.initial(topology), revision=epoch)


def test_only_a_single_node_with_a_secret_and_no_data_waits(tmp_path: Path) -> None:
    assert not startup.must_wait_for_members(configured(tmp_path))
    config = configured(tmp_path, cluster_secret="a shared secret of some length")
    assert startup.must_wait_for_members(config)
    (tmp_path / "shard-0").mkdir()
    assert not startup.must_wait_for_members(config)


@pytest.mark.parametrize(
    ("flags", "name", "host", "port", "is_listed"),
    [
        ({}, "n1", "127.0.0.1", 6379, True),
        ({"bind": "*"}, "n1", "127.0.0.1", 6379, True),
        ({"bind": "*", "host": ELSEWHERE}, "n1", ELSEWHERE, 6379, True),
        ({"bind": "*"}, "n1", ELSEWHERE, 6379, False),
        ({}, "n1", ELSEWHERE, 6379, False),
        ({}, "n1", "127.0.0.1", 6380, False),
        ({}, "n3", "127.0.0.1", 6379, False),
    ],
)
def test_a_map_must_list_the_id_and_the_address(
    tmp_path: Path, flags: dict[str, str], name: str, host: str, port: int, is_listed: bool
) -> None:
    node, config = Node(name, host, port, port + 1000, port + 10000), configured(tmp_path, **flags)
    assert standalone.is_listed_in(map_with(node), config) == is_listed
    assert not standalone.is_listed_in(map_with(node, epoch=1), config)


def test_the_wait_covers_two_redials_of_a_member() -> None:
    assert DEFAULT_TUNABLES.wait_for_members_s >= 2 * (REDIAL_MAX_S + DEFAULT_TUNABLES.dial_head_start_s)
