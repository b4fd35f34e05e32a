"""Tests `tls-auth-clients-user`, and the audit events of a real process."""

from __future__ import annotations

import json
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import hiredis
import pytest
from cryptography import x509

from respkv.admin.client import Address, Client, ClientError
from respkv.admin.tls import TlsOptions
from respkv.config import Config
from tests.support.certificates import Authority
from tests.support.cluster import NodeProcess, wait_until
from tests.support.running import stable_cluster

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("authority"))


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory, authority: Authority) -> Iterator[NodeProcess]:
    """A node whose own certificate names the administrator `root`."""
    options = authority.node_options("root") | {"TLS_AUTH_CLIENTS_USER": "cn", "TLS_AUTH_CLIENTS": "optional"}
    options |= {"REQUIREPASS": "pw", "LOG_LEVEL": "error", "LOG_FORMAT": "json"}
    with stable_cluster(tmp_path_factory.mktemp("login"), 1, 1, start=False, **options) as cluster:
        [node] = cluster.nodes
        node.options |= {"TLS_PORT": str(node.port + 500), "TLS_CLUSTER_PORT": str(node.cluster_port + 500)}
        node.options["METRICS_PORT"] = str(node.port + 501)
        cluster.start()
        for rules in ("root on ~* &* +@all", "zoë on +acl|whoami", "spiffe://b on +@all", "disabled off +@all"):
            node.call("ACL", "SETUSER", *rules.split())
        yield node


def connect(node: NodeProcess, authority: Authority, name: str, *hosts: str, port: int = 0) -> Client:
    certificate, key = map(str, authority.issue(name, *hosts)) if name else ("", "")
    options = TlsOptions(certificate, key, cacert=str(authority.file))
    return Client(Address(node.host, (port or node.port) + 500).with_tls(options), timeout_s=20)


def user_of(client: Client) -> bytes | None:
    try:
        return bytes(client.call("ACL", "WHOAMI"))
    except ClientError as error:
        if "NOAUTH" not in str(error):
            raise
        return None


def test_the_common_name_logs_in_on_both_ports_until_reset(node: NodeProcess, authority: Authority) -> None:
    for port in (node.port, node.cluster_port):
        with connect(node, authority, "zoë", port=port) as client:
            assert user_of(client) == "zoë".encode()
            with pytest.raises(ClientError, match="NOPERM"):
                client.call("GET", "k")
            client.call("RESET")
            assert user_of(client) is None


def test_unknown_and_disabled_users_are_logged_and_may_use_a_password(node: NodeProcess, authority: Authority) -> None:
    node.call("ACL", "LOG", "RESET")
    for name in ("", "unknown", "disabled"):
        with connect(node, authority, name) as client:
            assert user_of(client) is None
            client.call("AUTH", "pw")
            assert user_of(client) == b"default"
    entries = [dict(zip(entry[::2], entry[1::2], strict=True)) for entry in node.call("ACL", "LOG")]
    assert [entry[b"username"] for entry in entries] == [b"disabled", b"unknown"]
    assert {entry[b"reason"] for entry in entries} == {b"tls-cert"}


def test_config_set_selects_the_field(node: NodeProcess, authority: Authority, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trustme._identity_string_to_x509", x509.UniformResourceIdentifier)
    for field, user in (("URI", b"spiffe://b"), ("off", None), ("CN", "zoë".encode())):
        node.call("CONFIG", "SET", "tls-auth-clients-user", field.lower())
        assert node.call("CONFIG", "GET", "tls-auth-clients-user")[1] == field.encode()
        with connect(node, authority, "zoë", "spiffe://a", "spiffe://b") as client:
            assert user_of(client) == user


def test_the_dashboard_does_not_lend_the_user_of_the_nodes_certificate(node: NodeProcess) -> None:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with pytest.raises(urllib.error.HTTPError, match="401") as refusal:
        opener.open(f"http://{node.host}:{node.port + 501}/overview", timeout=20)
    refusal.value.close()


def test_tools_log_in_by_certificate(node: NodeProcess, authority: Authority, tmp_path: Path) -> None:
    access = ["--url", f"rediss://{node.host}:{node.port + 500}", *authority.tool_flags("tool")]
    node.call("ACL", "SETUSER", "tool", "on", "~*", "+@all")
    dump = str(tmp_path / "dump.rdb")
    for words in (["status"], ["config", "set", "timeout", "9999"], ["export", dump], ["import", dump]):
        command = [sys.executable, "-m", "respkv", *words, *access]
        result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        assert not result.returncode, result.stdout + result.stderr
    assert [event["arguments"] for event in audit_events(node) if event["user"] == "tool"] == [["timeout", "9999"]]


def test_a_tool_that_reads_a_nodes_options_logs_in_by_its_own_certificate(
    node: NodeProcess, authority: Authority
) -> None:
    options = TlsOptions(*map(str, authority.issue("zoë")), cacert=str(authority.file))
    address = Address(node.host, node.port + 500, tls_options=options).with_node_tls(Config())
    with Client(address, timeout_s=20) as client:
        assert user_of(client) == "zoë".encode()


def test_client_counters_leave_out_the_overhead_of_tls(node: NodeProcess, authority: Authority) -> None:
    value = "v" * 100_000  # several TLS records
    with connect(node, authority, "root") as client:
        client.call("SET", "k", value)
        client.call("GET", "k")
        fields = dict(field.split("=") for field in client.text("CLIENT", "INFO").split())
    received = sum(len(hiredis.pack_command(each)) for each in (("SET", "k", value), ("GET", "k"), ("CLIENT", "INFO")))
    sent = len(f"+OK\r\n${len(value)}\r\n{value}\r\n")
    assert [int(fields[name]) for name in ("tot-cmds", "tot-net-in", "tot-net-out")] == [2, received, sent]


def test_neither_the_log_level_nor_the_rate_limit_hides_a_change(node: NodeProcess) -> None:
    before = len(audit_events(node))
    for number in range(150):
        node.call("CONFIG", "SET", "slowlog-max-len", str(number))
    wait_until(lambda: len(audit_events(node)) == before + 150, "all changes are logged")


def audit_events(node: NodeProcess) -> list[dict[str, object]]:
    return [json.loads(line) for line in node.log().splitlines() if '"audit"' in line]
