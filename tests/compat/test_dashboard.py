"""Tests the dashboard on the metrics port: access control, content, and rendering in a browser."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from base64 import b64encode
from collections.abc import Iterator
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path
from typing import Any

import pytest
import redis

import respkv
from respkv.admin.client import Address
from respkv.admin.overview import Watcher
from respkv.admin.sample import sample_cluster
from respkv.cli.top import _command_deltas
from tests.scenarios.server.archiver import report
from tests.support.cluster import ROOT, START_S, TestCluster, free_ports, running_cluster
from tests.support.running import embedded_server

pytestmark = pytest.mark.campaign

HOSTILE = "<img src=x onerror=\"document.title='run'\">"


class Site:
    def __init__(self, server: respkv.Server, port: int) -> None:
        self.server = server
        self.port = port

    def get(self, path: str, user: str = "", accept: str = "*/*", host: str = "127.0.0.1") -> HTTPResponse:
        headers = {"Accept": accept, "Host": host} | (
            {"Authorization": f"Basic {b64encode(user.encode()).decode()}"} if user else {}
        )
        connection = HTTPConnection("127.0.0.1", self.port, timeout=START_S)
        connection.request("GET", path, headers=headers)
        return connection.getresponse()


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    port = free_ports(1)
    with embedded_server(metrics_port=port, slowlog_log_slower_than=0) as server:
        yield Site(server, port)


@pytest.fixture
def client(site: Site) -> Iterator[redis.Redis]:
    with site.server.client() as client:
        yield client


def test_the_terminal_view_shows_the_dashboard_data(site: Site, client: redis.Redis) -> None:
    client.set("a", "1")
    command = [sys.executable, "-m", "respkv", "top", "--once", "--every", "0.1", "--url", site.server.url]
    shown = subprocess.run(command, capture_output=True, text=True, timeout=START_S, check=True, cwd=ROOT).stdout
    assert {"Nodes", "Shards", "Commands", "Slow commands"} <= {line.strip() for line in shown.splitlines()}


def test_an_invalid_refresh_interval_is_rejected(site: Site) -> None:
    for every in ("-1", "nan", "inf"):
        command = [sys.executable, "-m", "respkv", "top", f"--every={every}", "--url", site.server.url]
        ended = subprocess.run(command, capture_output=True, text=True, timeout=START_S, check=False, cwd=ROOT)
        assert (ended.returncode, ended.stderr) == (2, "respkv: --every: must be 0 to 3600 seconds\n")


def test_metrics_are_served_at_both_paths(site: Site) -> None:
    for path in ("/metrics", "/"):
        assert b"respkv_commands_total" in site.get(path).read()


def test_the_overview_describes_the_cluster(site: Site, client: redis.Redis) -> None:
    client.set(HOSTILE, "1")
    seen = json.loads(site.get("/overview").read())
    [node], [shard] = seen["nodes"], seen["shards"]
    assert (node["node"], node["error"], shard["leader"]) == ("n1", "", "n1")
    assert node["by_command"]["set"]["calls"] >= 1
    slow = [entry["command"] for entry in seen["slow"]]
    assert f"SET {HOSTILE} 1" in slow
    assert "INFO everything" not in slow  # the dashboard's own command


def test_without_a_password_only_local_host_names_are_accepted(site: Site) -> None:
    for host in ("other.example", "localhost.other.example:80", "127.0.0.1.other.example", "10.0.0.1", "[", ""):
        assert site.get("/overview", host=host).status == 403
        assert site.get("/", accept="text/html", host=host).status == 403
        assert site.get("/metrics", host=host).status == 200
    for host in ("localhost", "LOCALHOST:9121", "127.0.0.1:9121", "[::1]:9121"):
        assert site.get("/overview", host=host).status == 200


def test_users_see_only_what_their_permissions_allow(site: Site, client: redis.Redis) -> None:
    client.execute_command("ACL SETUSER default resetpass >secret")
    try:
        client = redis.Redis.from_url(site.server.url, password="secret")
        client.execute_command("ACL SETUSER watcher on >w +info +cluster|nodes")
        client.execute_command("ACL SETUSER stranger on >s +get")
        refused = site.get("/overview")
        assert refused.status == 401
        assert refused.headers["WWW-Authenticate"].startswith("Basic")
        assert site.get("/overview", "default:wrong").status == 401
        assert site.get("/overview", "stranger:s").status == 401
        assert json.loads(site.get("/overview", "default:secret").read())["slow"]
        seen = json.loads(site.get("/overview", "watcher:w", host="proxy.example").read())
        assert seen["nodes"][0]["error"] == ""
        assert seen["slow"] == []
    finally:
        client.execute_command("ACL SETUSER default nopass")


needs_chromium = pytest.mark.skipif(shutil.which("chromium") is None, reason="needs chromium")


def rendered(port: int, profile: Path, host: str = "127.0.0.1") -> str:
    """Returns the dashboard's HTML after Chromium has run its script for a few refreshes."""
    command = ["chromium", "--headless", "--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run"]
    command += ["--disable-background-networking", f"--user-data-dir={profile}", "--virtual-time-budget=5000"]
    command += [
        f"--host-resolver-rules=MAP {host} 127.0.0.1",
        "--no-proxy-server",
        "--dump-dom",
        f"http://{host}:{port}/",
    ]
    return subprocess.run(command, capture_output=True, text=True, timeout=START_S, check=True).stdout


@needs_chromium
def test_a_browser_behind_a_plain_proxy_on_the_nodes_machine_asks_for_no_password(tmp_path: Path) -> None:
    port = free_ports(1)
    with embedded_server(metrics_port=port, requirepass="secret"):
        assert ">a login needs https:// or localhost<" in rendered(port, tmp_path, "proxy.test")


@needs_chromium
def test_a_browser_shows_cross_shard_rates_if_there_are_several_shards(tmp_path: Path) -> None:
    port = free_ports(1)
    with running_cluster(tmp_path / "data", nodes=1, shards=2, METRICS_PORT=str(port)):
        page = rendered(port, tmp_path / "profile")
    assert "<section><h2>Cross-shard transactions</h2>" in page
    assert "<th>slots</th><th>commands/s</th>" in page
    assert page.count("<td>8,192</td><td>0</td>") == 2
    assert "<th>lock waits/s</th></tr><tr><td>0.0 %</td><td>0</td><td>0</td><td>0.0</td><td>0</td></tr>" in page


@needs_chromium
def test_a_browser_renders_the_page_and_executes_no_user_content(
    site: Site, client: redis.Redis, tmp_path: Path
) -> None:
    client.set(HOSTILE, "1")
    client.config_set("slowlog-log-slower-than", -1)  # keeps the entry among the newest
    page = rendered(site.port, tmp_path)
    assert '<section hidden=""><h2>Cross-shard transactions</h2>' in page
    assert "<th>of lookups</th>" in page
    assert re.findall(r"<h2>(.*?)</h2><div class=.value", page)[:2] == ["Read latency", "Write latency"]
    assert '<section hidden=""><h2>Search indexes</h2>' in page
    assert "1 node, 1 shard, healthy" in page
    assert "&lt;img src=x onerror=" in page
    assert "<img" not in page
    assert "<title>respkv</title>" in page


@needs_chromium
def test_a_browser_shows_the_age_and_the_problem_of_the_backup(tmp_path: Path) -> None:
    port = free_ports(1)
    with embedded_server(metrics_port=port) as server, server.client() as client:
        client.execute_command(*report(restorable_ms=1000, problem=HOSTILE))
        page = rendered(port, tmp_path)
    assert '<span id="backup">backup: the newest restorable point is ' in page
    assert "days old, and the archiver is failing (&lt;img " in page


@needs_chromium
def test_a_browser_shows_the_search_indexes(tmp_path: Path) -> None:
    port = free_ports(1)
    with embedded_server(metrics_port=port) as server, server.client() as client:
        client.execute_command("FT.CREATE docs SCHEMA color TAG")
        client.hset("a", "color", "red")
        client.execute_command("FT.SEARCH docs *")
        page = rendered(port, tmp_path)
    assert "<section><h2>Search indexes</h2>" in page
    assert '<td>n1</td><td>1</td><td class="good">ready</td><td>1</td>' in page


def test_a_returning_node_causes_no_spike_in_command_rates() -> None:
    def seen(at: float, **changes: object) -> dict[str, Any]:
        calls = {"get": {"calls": 1_000_000 + at, "us": 0, "p99_us": 0}}
        node = {"node": "n1", "error": "", "uptime": at, "by_command": calls} | changes
        return {"time": at, "nodes": [node]}

    assert _command_deltas(seen(2), seen(1))["get"]["calls"] == 1
    assert _command_deltas(seen(2), seen(1, error="no answer"))["get"]["calls"] == 0
    assert _command_deltas(seen(1), seen(100))["get"]["calls"] == 0
    assert _command_deltas(seen(2, error="no answer"), seen(1)) == {}


def test_all_nodes_are_listed_with_the_port_of_the_same_view(cluster: TestCluster) -> None:
    seen = sample_cluster(Watcher(Address(cluster.nodes[1].host, cluster.nodes[1].port)))
    addresses = {node["address"] for node in seen["nodes"]}
    assert addresses == {f"{node.host}:{node.port}" for node in cluster.nodes}
    shown = {node["client_address"] for node in seen["nodes"]}
    assert shown == {f"{node.host}:{node.port}" for node in cluster.nodes}
