"""Runs the tools against a node that has reached `maxclients`."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from urllib.request import urlopen

import pytest

from respkv.admin.client import Address, Client
from respkv.admin.overview import query_node
from respkv.net.pending import RESERVED_CLIENTS
from tests.support.cluster import REPLY_S, START_S, NodeProcess, environment, free_ports, running_cluster, wait_until
from tests.support.wire import HOST, Wire

pytestmark = pytest.mark.slow

FULL = "n1 refuses new clients, because it has reached maxclients (1)"


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    directory, port = tmp_path_factory.mktemp("full"), str(free_ports(1))
    with running_cluster(directory, nodes=1, shards=1, METRICS_PORT=port) as cluster, Wire(cluster.port) as wire:
        assert wire("CONFIG SET maxclients 1") == b"OK"
        yield cluster["n1"]


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("command", "status", "expected"),
    [
        ("status", 1, FULL),
        ("shell ECHO hello", 0, "hello"),
        ("top --once", 0, FULL),
        ("change status", 0, "n1"),
        pytest.param("node prepare-stop", 0, "these shards are unavailable without it", marks=pytest.mark.slow),
        ("config set timeout 0", 0, ""),
        ("keyslot a", 0, "15495"),
        ("verify", 0, ""),
    ],
)
def test_a_tool_gets_in(node: NodeProcess, command: str, status: int, expected: str) -> None:
    words, environ = [sys.executable, "-m", "respkv", *command.split()], {"RESPKVCLI_URL": f"{HOST}:{node.port}"}
    done = subprocess.run(words, env=environment({}) | environ, capture_output=True, text=True, timeout=START_S)
    assert (done.returncode, done.stderr) == (status, "")
    assert expected in " ".join(done.stdout.split())
    with Wire(node.port) as other:
        assert other.rest() == b"-ERR max number of clients reached\r\n"


def test_the_dashboard_names_the_cause(node: NodeProcess) -> None:
    with urlopen(f"http://{HOST}:{node.options['METRICS_PORT']}/overview", timeout=REPLY_S) as page:
        sample = json.load(page)
    assert (sample["nodes"][0]["state"], sample["healthy"]) == ("up", False)
    assert any(warning.startswith(FULL) for warning in sample["warnings"])


def test_a_query_names_the_cause_if_the_reserve_is_full_too(node: NodeProcess) -> None:
    address = Address(HOST, node.port)
    with ExitStack() as stack:
        for _ in range(RESERVED_CLIENTS):
            wait_until(lambda: stack.enter_context(Client(address, REPLY_S, is_admin=True)).call("PING"))
        found = query_node(address)
    assert (found.refuses, found.error) == (True, "ERR max number of clients reached")
