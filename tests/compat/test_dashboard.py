"""Tests the dashboard on the metrics port: access control, content, and rendering in a browser."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
import threading
from base64 import b64encode
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import redis

import respkv
from respkv.admin.client import Address
from respkv.admin.overview import NodeStatus, Watcher
from respkv.admin.sample import sample_cluster
from respkv.cli.top import _command_deltas
from tests.scenarios.server.archiver import report
from tests.support.browser import PROXY_HOST, Browser, running_browser
from tests.support.certificates import Authority
from tests.support.cluster import ROOT, START_S, NodeProcess, TestCluster, free_ports, wait_until
from tests.support.running import embedded_server, stable_cluster

pytestmark = pytest.mark.campaign

HOSTILE = "<img src=x onerror=\"document.title='run'\">"
QUOTED = json.dumps(HOSTILE)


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
    assert f"SET {QUOTED} 1" in slow
    assert not any(each.startswith("INFO everything") for each in slow)  # the dashboard's own command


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


@pytest.fixture(scope="module")
def chromium(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    if shutil.which("chromium") is None:
        pytest.skip("needs chromium")
    with running_browser(tmp_path_factory.mktemp("profile")) as browser:
        yield browser


@pytest.fixture
def browser(chromium: Browser) -> Iterator[Browser]:
    yield chromium
    chromium.open("about:blank")


@contextmanager
def opened(browser: Browser, *, width: int = 1200, **options: Any) -> Iterator[redis.Redis]:
    """Opens the dashboard of a new server, and yields a client of that."""
    port = free_ports(1)
    with embedded_server(metrics_port=port, **options) as server, server.client() as client:
        browser.open(f"http://127.0.0.1:{port}/", width)
        yield client


def wait_for_refresh(browser: Browser) -> None:
    last = browser.evaluate("before.time")
    wait_until(lambda: browser.evaluate("before.time") > last, "the page has a new sample")


def test_a_browser_behind_a_plain_proxy_on_the_nodes_machine_asks_for_no_password(browser: Browser) -> None:
    port = free_ports(1)
    with embedded_server(metrics_port=port, requirepass="secret"):
        browser.open(f"http://{PROXY_HOST}:{port}/")
        browser.wait_for("#state", "a login needs https:// or localhost")
        assert (browser.text("#login"), browser.login_boxes) == ("", [])


def log_in(browser: Browser, user: str, password: str) -> None:
    browser.wait_for("#login", "Log in")
    browser.type("#user", user)
    browser.type("#password", password)
    browser.press_enter()


def test_a_login_over_https_says_why_it_has_failed(browser: Browser, tmp_path: Path) -> None:
    port, files = free_ports(1), Authority(tmp_path).node_options("node", PROXY_HOST, "127.0.0.1")
    tls = {name.lower(): file for name, file in files.items()} | {"tls_port": free_ports(1), "tls_auth_clients": "no"}
    browser.call("Security.setIgnoreCertificateErrors", ignore=True)
    with embedded_server(metrics_port=port, requirepass="sécret:1", **tls) as server, server.client() as client:
        client.execute_command("ACL SETUSER stranger on >s +get")
        browser.open(f"https://{PROXY_HOST}:{port}/")
        browser.wait_for("#state", "not logged in")
        assert browser.text("#login-error") == ""
        log_in(browser, "default", "wrong")
        browser.wait_for("#login-error", "invalid username-password pair")
        log_in(browser, "stranger", "s")
        browser.wait_for("#login-error", "has no permissions to run the 'info' command")
        assert [entry["count"] for entry in client.acl_log() if entry["reason"] == "auth"] == [1]
        log_in(browser, "", "sécret:1")
        browser.wait_for("#state", ", healthy")
        wait_for_refresh(browser)
        assert (browser.text("#login"), browser.login_boxes) == ("", [])
        assert browser.evaluate("[location.search, localStorage.length, sessionStorage.length]") == ["", 0, 0]
        client.config_set("requirepass", "other")
        browser.wait_for("#login-error", "invalid username-password pair")
        assert browser.text("#state").startswith("not logged in; the data is ")


def test_a_selected_slow_command_outlasts_refreshes(browser: Browser) -> None:
    cell = "[...document.querySelectorAll('#slow td')].find(each => each.textContent == 'SET first 1')"

    def mouse(kind: str, edge: str) -> None:
        """Any refresh can move the cell, because the parts above it change."""
        box = browser.evaluate(f"{cell}.scrollIntoView(); {cell}.getBoundingClientRect().toJSON()")
        x = box["left"] + 2 if edge == "left" else box["right"] - 2
        browser.call("Input.dispatchMouseEvent", type=kind, x=x, y=box["y"] + 12, button="left", clickCount=1)

    with opened(browser, slowlog_log_slower_than=0) as client:
        client.set("first", "1")
        browser.wait_for("#slow", "SET first 1")
        wait_for_refresh(browser)
        mouse("mousePressed", "left")
        client.set("second", "2")
        browser.wait_for("#paused", "not updated")
        mouse("mouseMoved", "right")
        mouse("mouseReleased", "right")
        wait_for_refresh(browser)
        assert browser.evaluate("getSelection().toString()") == "SET first 1"
        browser.evaluate("getSelection().empty()")
        browser.wait_for("#slow", "SET second 2")
        assert not browser.text("#paused")


def test_a_phone_shows_names_and_states_without_scrolling_sideways(browser: Browser) -> None:
    with opened(browser, width=360, slowlog_log_slower_than=0) as client:
        client.set("k" * 200, "v")
        browser.wait_for("#slow", "kkkk")
        assert browser.text("#nodes tr + tr").startswith("n1 up ")
        for selector in ("#nodes td.good", "#slow td.wide", "#busiest-keys", "#state", "html"):
            assert browser.evaluate(f"document.querySelector({selector!r}).getBoundingClientRect().right") <= 360
        edges = "[...row.children].map(cell => [cell.offsetLeft, cell.offsetWidth, getComputedStyle(cell).textAlign])"
        headings, *rows = browser.evaluate(f"[...document.querySelectorAll('#slow tr')].map(row => {edges})")
        assert rows == [headings] * len(rows)


def test_a_browser_shows_the_number_of_keys_and_the_scale_of_a_chart(browser: Browser) -> None:
    with opened(browser) as client:
        client.set("a", "1")
        client.hset("in several records", mapping={f"field {i}": "v" * 100 for i in range(2000)})
        client.execute_command("ACL SETUSER stored")
        browser.wait_for("#state", "1 node, 1 shard, 2 keys in all databases, healthy")
        assert re.fullmatch(r"[\d.]+ [MG]B 0 \d+ s ago now", browser.text("#memory-chart .chart"))


def test_a_browser_shows_the_busiest_and_executes_no_user_content(browser: Browser) -> None:
    def shows_load() -> bool:
        for _ in range(200):
            client.get(HOSTILE)
        return QUOTED in browser.text("#busiest-keys") and "<img/src=x> default@" in browser.text("#busiest-clients")

    with opened(browser, slowlog_log_slower_than=0) as client:
        client.client_setname("<img/src=x>")
        wait_until(shows_load, "the page shows the key and the client")
        assert "default" in browser.text("#busiest-users")
        browser.wait_for("#slow", f"GET {QUOTED}")
        assert browser.evaluate("[document.images.length, document.title]") == [0, "respkv"]
        assert browser.text("#charts").startswith("Read latency")
        assert browser.text("#cross-shard") == browser.text("#search") == ""
        assert browser.evaluate("document.getElementById('cold-reads').textContent.includes('of lookups')")


def test_a_browser_tells_keys_apart_that_differ_in_spaces(browser: Browser) -> None:
    def shown() -> set[str]:
        with client.pipeline(transaction=False) as pipeline:
            for key in ("a b", "a  b", "") * 100:
                pipeline.get(key)
            pipeline.execute()
        return set(browser.evaluate("[...document.querySelectorAll('#busiest-keys .name')].map(td => td.innerText)"))

    with opened(browser) as client:
        wait_until(lambda: shown() == {'"a b"', '"a  b"', '""'}, "the page shows the three keys")


@pytest.mark.parametrize(("mode", "held"), [("WRITE", "writes"), ("ALL", "all commands")])
def test_a_browser_shows_a_pause(browser: Browser, mode: str, held: str) -> None:
    with opened(browser) as client:
        client.execute_command("CLIENT PAUSE 3600000", mode)
        browser.wait_for("#notices", f"CLIENT PAUSE holds {held} on n1 for another ")
        assert "clients paused" in browser.text("#state")
        assert "healthy" not in browser.text("#state")
        if mode == "WRITE":
            port = client.connection_pool.connection_kwargs["port"]
            assert f"respkv shell --url 127.0.0.1:{port} CLIENT UNPAUSE`" in browser.text("#notices")


def test_a_browser_shows_the_age_and_the_problem_of_the_backup(browser: Browser) -> None:
    with opened(browser) as client:
        client.execute_command(*report(restorable_ms=1000, problem=HOSTILE))
        browser.wait_for("#backup", "backup: the newest restorable point is ")
        assert "days old, and the archiver is failing (<img " in browser.text("#notices")


def test_a_browser_shows_the_search_indexes(browser: Browser) -> None:
    with opened(browser) as client:
        client.execute_command("FT.CREATE docs SCHEMA color TAG")
        client.hset("a", "color", "red")
        client.execute_command("FT.SEARCH docs *")
        browser.wait_for("#search", "n1 1 ready 1 ")


@pytest.fixture(scope="module")
def watched(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TestCluster]:
    """Three nodes with two shards, of which n2 has a dashboard."""
    with stable_cluster(tmp_path_factory.mktemp("watched"), shards=2, start=False) as cluster:
        cluster["n2"].options = cluster["n2"].options | {"METRICS_PORT": str(free_ports(1))}
        cluster.start()
        yield cluster


def url_of(cluster: TestCluster) -> str:
    return f"http://127.0.0.1:{cluster['n2'].options['METRICS_PORT']}/"


@contextmanager
def frozen(node: NodeProcess) -> Iterator[None]:
    node.freeze()
    try:
        yield
    finally:
        node.thaw()


def test_a_browser_shows_cross_shard_rates_if_there_are_several_shards(browser: Browser, watched: TestCluster) -> None:
    browser.open(url_of(watched))
    browser.wait_for("#cross-shard", "lock waits/s 0.0 % 0 0 0.0 0")
    assert browser.text("#shards").count(" 8,192 ") == 2


def test_a_browser_names_its_frozen_node_and_the_age_of_the_data(browser: Browser, watched: TestCluster) -> None:
    browser.open(url_of(watched))
    browser.wait_for("#state", ", healthy")
    browser.evaluate("AbortSignal.timeout = (real => ms => real(ms < TIMEOUT_MS ? ms : 1e9))(AbortSignal.timeout); 0")
    wait_for_refresh(browser)  # from now on, a poll never times out
    with frozen(watched["n2"]):
        state = browser.wait_for("#state", "n2 is not responding")
        assert re.fullmatch(r"n2 is not responding; the data is \d+ s old", state)
    browser.wait_for("#state", ", healthy")


def test_six_viewers_see_that_another_node_is_frozen(browser: Browser, watched: TestCluster) -> None:
    def state_of_n3(user: str) -> str:
        response = Site(None, int(watched["n2"].options["METRICS_PORT"])).get("/overview", user)
        assert response.status == 200
        return json.load(response)["nodes"][2]["state"]

    for i in range(5):
        watched["n1"].call("ACL", "SETUSER", f"viewer{i}", "on", ">v", "+info", "+cluster")
    wait_until(lambda: b"viewer4" in watched["n2"].call("ACL", "USERS"), "n2 knows the users")
    browser.open(url_of(watched))
    with frozen(watched["n3"]), ThreadPoolExecutor(6) as pool:
        assert set(pool.map(state_of_n3, ["", *(f"viewer{i}:v" for i in range(5))])) == {"down"}
        browser.wait_for("#state", "1 node down")


@pytest.mark.parametrize("command", ["EVAL", "EVAL_RO"])
def test_the_command_in_the_warning_ends_an_endless_script(
    browser: Browser, watched: TestCluster, command: str
) -> None:
    browser.open(url_of(watched))
    browser.wait_for("#state", ", healthy")
    with watched["n3"].client(client_name=command) as client, ThreadPoolExecutor(1) as pool:
        script = pool.submit(client.execute_command, command, "while true do end", 0)
        try:
            warning = browser.wait_for("#notices", f"its client is {command} default@")
            assert "not healthy" in browser.text("#state")
            assert f"{command} default@" in browser.text("#busiest-clients")
            subprocess.run(["/bin/sh", "-c", warning.split("`")[1]], check=True, timeout=START_S)
        except BaseException:
            watched["n1"].call("SCRIPT", "KILL")
            raise
        assert "killed" in str(script.exception())
    assert re.search(rf' n3 [\d.]+ {command} \S+ {command} "while true do end" 0', browser.wait_for("#slow", command))
    browser.wait_for("#state", ", healthy")


def test_a_node_that_is_killed_and_restarted_is_down_and_gets_no_advice(browser: Browser, watched: TestCluster) -> None:
    browser.open(url_of(watched))
    browser.wait_for("#state", ", healthy")
    seen, site = set(), Site(None, int(watched["n2"].options["METRICS_PORT"]))
    is_done = threading.Event()

    def watch() -> None:
        while not is_done.is_set():
            sample = json.load(site.get("/overview"))
            seen.update([sample["nodes"][2]["state"], sample["nodes"][2]["error"], *sample["warnings"]])

    with ThreadPoolExecutor(1) as pool:
        watcher = pool.submit(watch)
        try:
            watched["n3"].kill()
            browser.wait_for("#state", "1 node down")
            watched["n3"].start()
            browser.wait_for("#state", ", healthy")
        finally:
            is_done.set()
    watcher.result()
    assert "down" in seen
    assert not [text for text in seen if re.search("unreachable|node address|TLS|relay|no link", text)]


def test_a_restricted_user_is_told_what_is_left_out(browser: Browser, watched: TestCluster) -> None:
    with watched["n2"].client() as admin:
        admin.execute_command("ACL SETUSER narrow on >n +info")
        admin.execute_command("ACL SETUSER default resetpass >secret")
        try:
            browser.open(url_of(watched))
            log_in(browser, "narrow", "n")
            browser.wait_for("#state", "partial view")
            assert "leave out n1, n3, because this user may not run CLUSTER NODES" in browser.text("#notices")
            assert "may not run SLOWLOG GET" in browser.text("#notices")
        finally:
            admin.execute_command("ACL SETUSER default nopass")


def test_a_returning_node_causes_no_spike_in_command_rates() -> None:
    def seen(at: float, **changes: object) -> dict[str, Any]:
        calls = {"get": {"calls": 1_000_000 + at, "us": 0, "p99_us": 0}}
        node = {"node": "n1", "error": "", "uptime": at, "by_command": calls} | changes
        return {"time": at, "nodes": [node]}

    assert _command_deltas(seen(2), seen(1))["get"]["calls"] == 1
    assert _command_deltas(seen(2), seen(1, error="no answer"))["get"]["calls"] == 0
    assert _command_deltas(seen(1), seen(100))["get"]["calls"] == 0
    assert _command_deltas(seen(2, error="no answer"), seen(1)) == {}


def test_a_sample_has_the_time_of_its_counters_even_if_it_has_waited_for_a_node() -> None:
    nodes = [NodeStatus("n1:1", "n1", reported_at=10.0), NodeStatus("n2:1", "n2", "no answer", reported_at=12.0)]
    assert sample_cluster(Mock(gather=lambda _: nodes))["time"] == 10.0


def test_all_nodes_are_listed_with_the_port_of_the_same_view(watched: TestCluster) -> None:
    seen = sample_cluster(Watcher(Address(watched.nodes[1].host, watched.nodes[1].port)))
    addresses = {node["address"] for node in seen["nodes"]}
    assert addresses == {f"{node.host}:{node.port}" for node in watched.nodes}
    shown = {node["client_address"] for node in seen["nodes"]}
    assert shown == {f"{node.host}:{node.port}" for node in watched.nodes}
