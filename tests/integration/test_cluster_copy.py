"""A cluster that runs on copies of another's directories, with its secret, sends neither clients nor peers there."""

from __future__ import annotations

import re
import shutil

import pytest

from tests.support.cluster import TestCluster, free_ports, wait_until
from tests.support.running import stable_cluster
from tests.support.wire import Wire

pytestmark = pytest.mark.slow


def ports_named_by(node) -> set[int]:
    with Wire(node.cluster_port) as cluster_view, Wire(int(node.options["SENTINEL_PORT"])) as sentinel:
        replies = cluster_view.pipeline("CLUSTER SLOTS", "CLUSTER SHARDS", "CLUSTER NODES", "GET a", "GET b", "GET c")
        replies += sentinel.pipeline("SENTINEL MASTERS", "SENTINEL REPLICAS mymaster")
    members = re.sub(r'"recorded":".*?"', "", node.call("CLUSTER", "CHANGE", "STATUS").decode())
    return set(map(int, re.findall(r"\b\d{4,5}\b", f"{replies} {members}")))


def test_a_copy_names_only_its_own_nodes_and_status_prints_the_remedy(tmp_path):
    with stable_cluster(tmp_path / "original", nodes=3, shards=1) as original:
        original.change("shard", "add")
        original["n1"].call("MSET", "a", "1", "b", "2", "c", "3")
        original.stop()
        copy = TestCluster(tmp_path / "copy", 3, 1, tunables=original.tunables, **original.options)
        for node, twin in zip(original.nodes, copy.nodes, strict=True):
            shutil.copytree(
                node.directory, twin.directory, dirs_exist_ok=True, ignore=shutil.ignore_patterns("respkv.*")
            )
            twin.options |= {"CLUSTER_SECRET": original.secret, "SENTINEL_PORT": str(free_ports(1))}
        original.start()
        foreign = {port for node in original.nodes for port in (node.port, node.cluster_port, node.peer_port)}

        def check(*nodes):
            for node in nodes:
                wait_until(lambda node=node: node.call("MGET", "a", "b") == [b"1", b"2"], "the copy serves")
                named = ports_named_by(node)
                assert (node.cluster_port in named, named & foreign) == (True, set())

        try:
            for node in copy.nodes[:2]:
                node.start()
            check(*copy.nodes[:2])
            assert not [node.name for node in original.nodes if "a second process" in node.log()]
            remedies = re.findall(r"is a copy, run `\S+ .*?(node address \S+ \S+)", copy.operate("status").stdout)
            assert len(remedies) == 3
            for remedy in remedies:
                assert "restart it there" not in copy.change(*remedy.split())
                check(*copy.nodes[:2])
                if not copy["n3"].running:
                    assert " n3 " in remedy
                    copy["n3"].start()
            check(copy["n3"])
            wait_until(lambda: "is a copy" not in copy.operate("status").stdout, "the warnings end")
        finally:
            copy.kill_all()
        assert "is a copy" not in original.operate("status").stdout
