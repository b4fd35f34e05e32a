"""Repair by key in a cluster with mutual TLS on every port, no default user, and restricted users."""

from __future__ import annotations

import subprocess
import sys

import pytest

from respkv.admin.client import Address, Client, parse_info
from respkv.admin.tls import TlsOptions
from tests.sim.faults.corruption import value_of
from tests.support.alterations import flip_bit_in
from tests.support.certificates import Authority
from tests.support.cluster import REPLY_S, ROOT, START_S, environment, wait_until
from tests.support.running import stable_cluster

USERS = """default off
app on >app ~app:* +get +set
monitor on >monitor +info +cluster|nodes +slowlog|get
operator on >operator +info +cluster|nodes +cluster|verify"""
OPTIONS = {"ENGINE": "bitcask", "READ_CACHE_BYTES": "0", "TLS_CLUSTER": "yes", "USER": USERS}
KEYS = [f"app:{number}" for number in range(20)]


@pytest.mark.campaign
def test_a_different_corrupt_record_on_each_node_is_repaired(tmp_path):
    authority = Authority(tmp_path)
    flags = authority.tool_flags()

    def call(node, user, *args):
        address = Address(node.host, node.port, user, user).with_tls(TlsOptions(flags[1], flags[3], cacert=flags[5]))
        with Client(address, REPLY_S) as client:
            return client.call(*args)

    def tool(name, user):
        url = f"rediss://{user}@{nodes[0].host}:{nodes[0].port}"
        words = [sys.executable, "-m", "respkv", name, "--url", url, *flags]
        variables = environment({}) | {"RESPKVCLI_AUTH": user}
        return subprocess.run(words, capture_output=True, text=True, timeout=START_S, cwd=ROOT, env=variables)

    def is_ready(node):
        info = parse_info(call(node, "monitor", "INFO", "everything").decode())
        return info["peers_tls"] == "2" and info["cluster_version"] != "1"

    with stable_cluster(tmp_path / "data", shards=1, start=False, **OPTIONS, **authority.node_options()) as cluster:
        nodes = cluster.nodes
        for node in nodes:
            node.options["TLS_PORT"] = str(node.port)
            node.start(founds_cluster=True)
        wait_until(lambda: all(map(is_ready, nodes)), "all links use TLS, and the cluster has raised its version")
        for key in KEYS:
            wait_until(lambda key=key: call(nodes[0], "app", "SET", key, value_of(key)), "the cluster takes writes")
        assert tool("verify", "operator").returncode == 0  # all replicas have applied the writes
        for node, key in zip(nodes, KEYS[3::7], strict=True):
            flip_bit_in(node.directory, value_of(key)[2000:2100])

        for node in nodes:
            assert [call(node, "app", "GET", key) for key in KEYS] == list(map(value_of, KEYS))
        wait_until(lambda: tool("verify", "operator").returncode == 0, "all replicas have been read and are intact")
        wait_until(lambda: all("data_file_repaired" in node.log() for node in nodes), "all files are rewritten")
        wait_until(lambda: tool("status", "monitor").returncode == 0, "the cluster is healthy")
        assert "n1, n2, n3 match" in tool("verify", "operator").stdout
        for node in nodes:
            assert ("replica_repaired" in node.log(), "snapshot_installed" in node.log()) == (True, False)
