"""Which visitors from other machines the dashboard serves."""

from __future__ import annotations

import pytest

from respkv.admin.client import Address
from respkv.admin.concurrency import SAMPLES_MAX
from respkv.admin.dashboard import with_dashboard
from respkv.config import Config
from respkv.server.auth.access import Access
from respkv.server.metrics.endpoint import remote_refusal
from tests.support.clock import stopped_clock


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
        "respkv.admin.dashboard.sample_cluster", lambda _watcher: {"nodes": [{"error": ""}], "warnings": []}
    )
    config = Config(**{"bind": "0.0.0.0", "protected_mode": False} | options)
    access, node, statuses = Access.without_clients(config, stopped_clock()), Address("127.0.0.1", config.port), []
    app = with_dashboard(None, node, lambda: remote_refusal(access, config), lambda: False, lambda: [node])
    app({"PATH_INFO": "/overview", "REMOTE_ADDR": "192.0.2.1"}, lambda line, _headers: statuses.append(line[:3]))
    assert statuses == [status]


@pytest.mark.parametrize(("errors", "status"), [(["NOAUTH", ""], "200"), (["NOAUTH"], "401")])
def test_a_visitor_is_asked_to_log_in_only_if_no_node_responds(errors, status, monkeypatch) -> None:
    sample = {"nodes": [{"error": each} for each in errors], "warnings": []}
    monkeypatch.setattr("respkv.admin.dashboard.sample_cluster", lambda _watcher: sample)
    node, statuses = Address("127.0.0.1", 6379), []
    app = with_dashboard(None, node, lambda: None, lambda: True, lambda: [node])
    app({"PATH_INFO": "/overview", "REMOTE_ADDR": "127.0.0.1"}, lambda line, _headers: statuses.append(line[:3]))
    assert statuses == [status]


def test_only_a_few_samples_are_taken_at_a_time(monkeypatch) -> None:
    node, statuses = Address("127.0.0.1", 6379), []
    app = with_dashboard(None, node, lambda: None, lambda: True, lambda: [node])

    def visit(_watcher: object = None) -> dict[str, object]:
        app({"PATH_INFO": "/overview", "REMOTE_ADDR": "127.0.0.1"}, lambda line, _headers: statuses.append(line[:3]))
        return {"nodes": [{"error": ""}], "warnings": []}

    monkeypatch.setattr("respkv.admin.dashboard.sample_cluster", visit)  # another visitor arrives during each sample
    visit()
    visit()
    assert statuses == (["503"] + ["200"] * SAMPLES_MAX) * 2
