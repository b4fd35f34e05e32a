"""Which visitors from other machines the dashboard serves."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from respkv.admin.client import Address
from respkv.admin.concurrency import SAMPLES_MAX
from respkv.admin.dashboard import with_dashboard
from respkv.admin.dashboard.samples import SharedSamples, TooManyVisitors
from respkv.config import Config
from respkv.server.auth.access import Access
from respkv.server.metrics.endpoint import own_addresses, remote_refusal
from tests.support.certificates import Authority
from tests.support.clock import stopped_clock
from tests.support.cluster import wait_until

dashboard = partial(with_dashboard, name="n1", connections_max=lambda: 8, metrics_with_users=None)


@pytest.mark.parametrize(
    ("options", "status"),
    [
        ({"protected_mode": True}, "403"),
        ({}, "200"),
        ({"tls_port": 6379}, "403"),
        ({"tls_port": 6379, "tls_auth_clients": "optional"}, "200"),
        ({"tls_port": 6379, "requirepass": "secret"}, "200"),
        ({"tls_port": 6380}, "200"),
    ],
)
def test_a_remote_visitor_needs_whatever_would_authenticate_a_client(options, status, monkeypatch) -> None:
    monkeypatch.setattr(
        "respkv.admin.dashboard.sample_cluster",
        lambda _watcher: {"nodes": [{"error": "", "not_ready": ""}], "warnings": [], "notes": [], "change": None},
    )
    config = Config(**{"bind": "0.0.0.0", "protected_mode": False} | options)
    access, node, statuses = Access.without_clients(config, stopped_clock()), Address("127.0.0.1", config.port), []
    app = dashboard(
        None, node, lambda https: remote_refusal(access, config, is_https=https), lambda: False, lambda: [node]
    )
    app({"PATH_INFO": "/overview", "REMOTE_ADDR": "192.0.2.1"}, lambda line, _headers: statuses.append(line[:3]))
    assert statuses == [status]


@pytest.mark.parametrize(("errors", "status"), [(["NOAUTH", ""], "200"), (["NOAUTH"], "401")])
def test_a_visitor_is_asked_to_log_in_only_if_no_node_responds(errors, status, monkeypatch) -> None:
    sample = {
        "nodes": [{"error": each, "not_ready": ""} for each in errors],
        "warnings": [],
        "notes": [],
        "change": None,
    }
    monkeypatch.setattr("respkv.admin.dashboard.sample_cluster", lambda _watcher: sample)
    node, statuses = Address("127.0.0.1", 6379), []
    app = dashboard(None, node, lambda _: None, lambda: True, lambda: [node])
    app({"PATH_INFO": "/overview", "REMOTE_ADDR": "127.0.0.1"}, lambda line, _headers: statuses.append(line[:3]))
    assert statuses == [status]


REMOTE = {"REMOTE_ADDR": "192.0.2.1", "SERVER_ADDR": "192.0.2.2", "HTTPS": "off"}
LOGIN = {"HTTP_AUTHORIZATION": "Basic YTpi"}


def status_of(monkeypatch: pytest.MonkeyPatch, request: dict[str, str], error: str, *, has_password: bool) -> str:
    """Returns the status of a request to the dashboard of a node that answers with `error`."""
    sample = {"nodes": [{"error": error, "not_ready": ""}], "warnings": [], "notes": [], "change": None}
    monkeypatch.setattr("respkv.admin.dashboard.sample_cluster", lambda _watcher: sample)
    node, responses = Address("127.0.0.1", 6379), []
    app = dashboard(lambda _, start: start("200", []), node, lambda _: None, lambda: has_password, lambda: [node])
    app({"PATH_INFO": "/overview"} | request, lambda line, headers: responses.append((line[:3], dict(headers))))
    [(status, headers)] = responses
    assert ("WWW-Authenticate" in headers) == (status == "401" and "HTTP_X_REQUESTED_WITH" not in request)
    return status


@pytest.mark.parametrize(
    ("differences", "status"),
    [
        ({}, "403"),
        ({"PATH_INFO": "/", "HTTP_ACCEPT": "text/html"}, "403"),
        ({"HTTP_X_FORWARDED_PROTO": "https"}, "403"),
        ({"HTTP_HOST": "localhost"}, "403"),
        ({"HTTPS": "on"}, "401"),
        ({"REMOTE_ADDR": "::1"}, "401"),
        ({"REMOTE_ADDR": "::1", "HTTP_X_REQUESTED_WITH": "fetch"}, "401"),
        ({"REMOTE_ADDR": REMOTE["SERVER_ADDR"]}, "401"),
        ({"PATH_INFO": "/metrics"}, "200"),
    ],
)
def test_a_password_is_asked_for_only_over_https_or_on_this_machine(differences, status, monkeypatch) -> None:
    assert status_of(monkeypatch, REMOTE | differences, "NOAUTH", has_password=True) == status


@pytest.mark.parametrize("has_password", [True, False])
def test_a_password_in_clear_text_from_another_machine_is_neither_used_nor_asked_for(has_password, monkeypatch) -> None:
    assert status_of(monkeypatch, REMOTE | LOGIN, "", has_password=has_password) == "403"
    assert status_of(monkeypatch, REMOTE, "NOPERM", has_password=has_password) == "403"
    assert status_of(monkeypatch, REMOTE | LOGIN | {"HTTPS": "on"}, "", has_password=has_password) == "200"


@pytest.mark.parametrize(
    ("scrape", "expected"),
    [
        ({"REMOTE_ADDR": "127.0.0.1"}, "public"),
        ({"REMOTE_ADDR": "127.0.0.1"} | LOGIN, "users"),
        ({"REMOTE_ADDR": "127.0.0.1", "HTTP_HOST": "rebound.example"} | LOGIN, "public"),
        (REMOTE | LOGIN, "public"),
        (REMOTE | LOGIN | {"HTTPS": "on"}, "users"),
    ],
)
def test_a_scrape_logs_in_under_the_same_conditions_as_a_visitor(scrape, expected, monkeypatch) -> None:
    monkeypatch.setattr("respkv.admin.dashboard._may_list_users", lambda *_: True)
    node = Address("127.0.0.1", 6379)
    app = dashboard(
        lambda *_: "public", node, lambda _: None, lambda: False, lambda: [node], metrics_with_users=lambda *_: "users"
    )
    assert app({"PATH_INFO": "/metrics"} | scrape, None) == expected


def test_a_certificate_that_https_has_checked_admits_a_remote_visitor() -> None:
    config = Config(bind="0.0.0.0", protected_mode=False, tls_port=6379)
    assert remote_refusal(Access.without_clients(config, stopped_clock()), config, is_https=True) is None


@pytest.mark.parametrize("option", ["tls_port", "tls_cluster_port"])
@pytest.mark.parametrize("has_peers", [True, False])
def test_a_failure_of_tls_never_sends_the_password_to_peers_in_clear_text(
    option: str, has_peers: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(address: Address) -> dict[str, object]:
        tried.append((address.port, address.tls is not None))
        return {"nodes": [{"error": "cannot connect", "not_ready": ""}], "warnings": [], "notes": [], "change": None}

    monkeypatch.setattr("respkv.admin.dashboard.Watcher", lambda address: address)
    monkeypatch.setattr("respkv.admin.dashboard.sample_cluster", fail)
    authority, tried, statuses = Authority(tmp_path), [], []
    certificate, key = authority.issue("node", "localhost")
    config = Config(tls_cert_file=certificate, tls_key_file=key, tls_ca_cert_file=authority.file, **{option: 6380})
    node = Address("127.0.0.1", config.port)
    app = dashboard(None, node, lambda _: None, lambda: True, lambda: own_addresses(config, has_peers=has_peers))
    for _ in range(2):
        request = {"PATH_INFO": "/overview", "REMOTE_ADDR": "127.0.0.1"} | LOGIN
        app(request, lambda line, _headers: statuses.append(line[:3]))
        key.unlink(missing_ok=True)
    assert tried == [(6380, True)] + [(6379, False)] * (0 if has_peers else 2)
    assert statuses == ["200", "503" if has_peers else "200"]


@pytest.mark.parametrize("logins", [1, SAMPLES_MAX + 2])
def test_visitors_share_a_sample_only_with_the_same_login_and_otherwise_take_turns(logins: int) -> None:
    def take(addresses: tuple[Address, ...]) -> dict[str, str]:
        taken.append(addresses)
        may_end.wait()
        return {"password": addresses[0].password}

    visitors = [(Address("127.0.0.1", 6379, str(i % logins)),) for i in range(SAMPLES_MAX + 2)]
    samples, may_end, taken = SharedSamples(take, lambda: len(visitors)), threading.Event(), []
    with ThreadPoolExecutor(len(visitors)) as pool:
        results = pool.map(samples.get, visitors)
        try:
            wait_until(lambda: (samples._visitors, len(taken)) == (len(visitors), min(logins, SAMPLES_MAX)))
            with pytest.raises(TooManyVisitors):
                samples.get(visitors[0])
        finally:
            may_end.set()
        assert [each["password"] for each in results] == [each.password for (each,) in visitors]
    samples.get(visitors[0])
    assert len(taken) == logins + 1


def test_a_failed_sample_leaves_nothing_behind() -> None:
    samples = SharedSamples(lambda addresses: addresses[0], lambda: 1)
    for _ in range(SAMPLES_MAX + 1):
        with pytest.raises(IndexError):
            samples.get(())
