"""Tests the tools against nodes that require client certificates and a named user."""

from __future__ import annotations

import base64
import json
import os
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization

from respkv import cli, health
from respkv.admin.client import Address, Client
from respkv.admin.tls import TlsOptions
from respkv.cli import commands
from respkv.cli.connection import NO_SOURCE_TLS, SourceTlsFlags, TlsFlags
from respkv.config import ConfigError, load
from tests.support.certificates import Authority
from tests.support.cluster import (
    ROOT,
    STOP_S,
    TLS_PORT_OFFSET,
    NodeProcess,
    TestCluster,
    environment,
    free_ports,
    wait_until,
)
from tests.support.running import stable_cluster

pytestmark = pytest.mark.slow

USERS = "default off\nadmin on >secret ~* &* +@all"
Tool = Callable[..., tuple[int, str]]


@dataclass
class Secured:
    """A cluster whose tools must use `tls-port`: no node has a `tls-cluster-port`."""

    cluster: TestCluster
    authority: Authority
    flags: list[str]
    metrics_port: int

    def url(self, index: int = 0, host: str = "localhost") -> str:
        return f"rediss://admin@{host}:{self.cluster.nodes[index].options['TLS_PORT']}"

    def call(self, *args: str) -> object:
        query = TlsOptions(self.flags[1], self.flags[3], cacert=self.flags[5]).as_query()
        with Client(Address.parse(f"{self.url().replace('@', ':secret@')}?{query}"), 30) as client:
            return client.call(*args)


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secured]:
    directory = tmp_path_factory.mktemp("secured")
    authority = Authority(directory)
    options = authority.node_options("node", "localhost")  # it does not list the nodes' address, 127.0.0.1
    options["TLS_CLUSTER"] = "optional"  # a node without TLS files joins
    with stable_cluster(directory / "data", start=False, USER=USERS, **options) as cluster:
        found = Secured(cluster, authority, authority.tool_flags(), free_ports(1))
        cluster.nodes[0].options["METRICS_PORT"] = str(found.metrics_port)
        for node, offset in zip(cluster.nodes, (0, TLS_PORT_OFFSET, TLS_PORT_OFFSET), strict=True):
            node.options["TLS_PORT"] = str(node.port + offset)
            node.start()
        wait_until(lambda: found.call("MSET", "a", "1", "b", "2", "c", "3"), "the cluster serves")

        def is_complete() -> bool:
            status = json.loads(found.call("CLUSTER", "CHANGE", "STATUS"))
            return status["version"] > 1 and all(node["tls_port"] for node in status["nodes"])

        wait_until(is_complete, "every node has reported its TLS port")
        yield found


@pytest.fixture
def tool(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Tool:
    """Runs the command line in this process, and returns its exit status and output."""
    monkeypatch.setattr(os, "environ", os.environ | {"RESPKVCLI_AUTH": "secret", "RESPKVCLI_SOURCE_AUTH": "secret"})
    monkeypatch.setattr(cli.credentials, "hide_from_process_list", lambda: None)

    def run(*words: object) -> tuple[int, str]:
        status = cli.main(list(map(str, words)))
        return status, "".join(capsys.readouterr())

    return run


def run_process(*words: object) -> subprocess.CompletedProcess[str]:
    """Runs a tool that changes its process's priority or signal handlers."""
    variables = environment({}) | {"RESPKVCLI_AUTH": "secret", "RESPKVCLI_SOURCE_AUTH": "secret"}
    command = [sys.executable, "-m", "respkv", *map(str, words)]
    return subprocess.run(command, env=variables, cwd=ROOT, capture_output=True, text=True, timeout=240, check=False)


def test_every_command_with_a_url_takes_the_tls_flags(tool: Tool) -> None:
    names = [[name] for name in commands.app if not name.startswith("-")]
    names += [[group, name] for [group] in names for name in commands.app[group] if not name.startswith("-")]
    helps = {" ".join(words): tool(*words, "--help")[1] for words in names}
    connecting = [name for name, text in helps.items() if "--url STR" in text or "--join STR" in text]
    assert {"server", "cluster", "status", "import", "node remove", "change status"} <= set(connecting)
    for name in connecting:
        assert all(f"--{flag} STR" in helps[name] for flag in ("cert", "key", "cacert")), name


def test_status_reaches_every_node_through_its_tls_port(secured: Secured, tool: Tool) -> None:
    wait_until(lambda: tool("status", "--url", secured.url(), *secured.flags)[0] == 0, "the cluster is healthy")
    nodes = json.loads(tool("status", "--json", "--url", secured.url(), *secured.flags)[1])["nodes"]
    expected = [f"localhost:{node.options['TLS_PORT']}" for node in secured.cluster.nodes]
    assert [node["address"] for node in nodes] == expected


def test_the_shell_takes_the_flags_and_the_password(secured: Secured, tool: Tool) -> None:
    assert tool("shell", "--url", secured.url(1), *secured.flags, "ACL", "WHOAMI") == (0, "admin\n")
    status, output = tool("shell", "--url", secured.url(1), *secured.flags[4:], "PING")
    assert (status, "--cert" in output) == (1, True), output


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("top --once --every 0", "n3"),
        ("verify", "n1, n2, n3 match"),
        ("keyslot a", "slot 15495, shard"),
        ("change status", "n3"),
        ("shard replicas 3 --yes", "already"),
    ],
)
def test_the_environment_replaces_the_flags(secured: Secured, tool: Tool, words: str, expected: str) -> None:
    os.environ.update(zip(("RESPKVCLI_CERT", "RESPKVCLI_KEY", "RESPKVCLI_CACERT"), secured.flags[1::2], strict=True))
    status, output = tool(*words.split(), "--url", secured.url(1))
    assert (status, expected in output, "cannot connect" in output) == (0, True, False), output


def test_health_needs_no_login_and_fails_without_a_ready_node(secured: Secured, tool: Tool) -> None:
    del os.environ["RESPKVCLI_AUTH"]
    wait_until(lambda: tool("health", "--url", secured.url(), *secured.flags) == (0, "ok\n"), "the node is ready")
    status, output = tool("health", "--url", f"127.0.0.1:{free_ports(1)}")
    assert (status, "Connection refused" in output) == (1, True)


def test_config_changes_one_node_and_reports_a_refusal(secured: Secured, tool: Tool) -> None:
    def config(index: int, *words: str) -> tuple[int, str]:
        return tool("config", *words, "--url", secured.url(index), *secured.flags)

    assert config(1, "set", "slowlog-log-slower-than", "-1", "slowlog-max-len", "7", "--rewrite") == (0, "OK\n")
    assert config(1, "get", "slowlog-*") == (0, "slowlog-log-slower-than -1\nslowlog-max-len 7\n")
    assert "slowlog-max-len = 7" in (secured.cluster.nodes[1].directory / "respkv.toml").read_text()
    assert config(2, "get", "slowlog-max-len") == (0, "slowlog-max-len 128\n")
    assert config(1, "set", "slowlog-max-len", "many")[0] == 1
    assert config(1, "get", "no-such-option")[0] == 1
    assert config(1, "set", "slowlog-max-len")[0] == 2


def test_export_import_and_compare(secured: Secured, tool: Tool, tmp_path: Path) -> None:
    connection = ("--url", secured.url(1), *secured.flags)
    done = run_process("export", tmp_path / "backup.rdb", *connection)
    assert "3 keys written" in done.stdout, done
    secured.call("FLUSHALL")
    done = run_process("import", tmp_path / "backup.rdb", *connection)
    assert "3 keys copied" in done.stdout, done
    assert secured.call("MGET", "a", "b", "c") == [b"1", b"2", b"3"]
    for database in ("", "/3", "?db=3"):
        assert tool("compare", secured.url(2) + database, *connection) == (0, "no difference\n")


def test_the_dashboard_queries_a_tls_only_node_and_its_peers(secured: Secured) -> None:
    login = {"Authorization": f"Basic {base64.b64encode(b'admin:secret').decode()}"}
    request = urllib.request.Request(f"http://127.0.0.1:{secured.metrics_port}/overview", headers=login)

    def errors() -> list[str]:
        with urllib.request.urlopen(request, timeout=30) as response:
            return [node["error"] for node in json.load(response)["nodes"]]

    wait_until(lambda: errors() == [""] * 3, "the dashboard shows all nodes")


def test_connection_errors_name_the_remedy(secured: Secured, tool: Tool, tmp_path: Path) -> None:
    identity, trust = secured.flags[:4], secured.flags[4:]
    stranger = Authority(tmp_path).tool_flags()
    for words in (["status"], ["verify"], ["compare", secured.url()]):
        for flags, remedy in (
            (trust, "probably requires a client certificate: give one with --cert and --key"),
            (identity, "give the CA of the server's certificate with --cacert"),
            (identity + stranger[4:], f"not signed by a CA in {stranger[5]}"),
            (stranger[:4] + trust, f"check that the server trusts the client certificate {stranger[1]}"),
        ):
            status, output = tool(*words, "--url", secured.url(), *flags)
            assert (status, remedy in output) == (1, True), output


def test_sni_names_the_certificate_of_a_node_that_is_reached_by_address(secured: Secured, tool: Tool) -> None:
    words = ("change", "status", "--url", secured.url(host="127.0.0.1"), *secured.flags)
    status, output = tool(*words)
    assert (status, "give that name with --sni" in output) == (1, True)
    assert tool(*words, "--sni", "localhost")[0] == 0


def test_unusable_files_are_usage_errors(tool: Tool, tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    (cert, key), (_, other_key) = authority.issue("one"), authority.issue("other")
    for flags, message in (
        (("--cert", tmp_path / "none", "--key", key), f"--cert (RESPKVCLI_CERT): {tmp_path}/none: No such file"),
        (("--cert", cert, "--key", tmp_path), f"--key (RESPKVCLI_KEY): {tmp_path}: Is a directory"),
        (("--cert", cert, "--key", other_key), f"{other_key} is not the key of the certificate {cert}"),
        (("--cert", key, "--key", cert), f"{key} contains no PEM certificate"),
        (("--cert", cert), f"--key (RESPKVCLI_KEY): {cert} contains no PEM private key"),
        (("--key", key), f"--cert (RESPKVCLI_CERT): the key {key} needs its certificate"),
        (("--cacert", key), f"--cacert (RESPKVCLI_CACERT): {key} contains no PEM certificate"),
        (("--sni", ".."), ".. is not a host name"),
    ):
        status, output = tool("status", "--url", "rediss://localhost:1", *flags)
        assert (status, message in output) == (2, True), output
    status, output = tool("compare", "rediss://localhost:1", "--source-cert", key)
    assert (status, "--source-cert (RESPKVCLI_SOURCE_CERT)" in output) == (2, True)


def test_flags_are_refused_without_tls_but_variables_are_not(tool: Tool) -> None:
    status, output = tool("status", "--url", "localhost:1", "--cacert", "ca.pem")
    assert (status, output) == (2, "respkv: --cacert: needs TLS; write --url as rediss://HOST:PORT\n")
    assert tool("import", "dump.rdb", "--source-cacert", "ca.pem")[0] == 2
    os.environ["RESPKVCLI_CACERT"] = "missing.pem"
    assert Address.parse(TlsFlags().url("localhost:1")).tls is None


def test_an_encrypted_key_needs_its_passphrase(secured: Secured, tool: Tool, tmp_path: Path) -> None:
    key = serialization.load_pem_private_key(Path(secured.flags[3]).read_bytes(), None)
    encryption = serialization.BestAvailableEncryption(b"p@ss &word")
    file = tmp_path / "odd name&.key"
    file.write_bytes(key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption))
    words = ("change", "status", "--url", secured.url(), *secured.flags[:2], *secured.flags[4:], "--key", file)
    status, output = tool(*words)
    assert (status, f"RESPKVCLI_KEY_PASS: {file} is encrypted" in output) == (2, True)
    os.environ["RESPKVCLI_KEY_PASS"] = "p@ss &word"
    assert tool(*words)[0] == 0


def test_the_source_has_its_own_options_and_defaults_to_those_of_the_target(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    (cert, key), (old_cert, old_key) = (map(str, authority.issue(name)) for name in ("new", "old"))
    common = TlsFlags(cert=cert, key=key, cacert=str(authority.file), sni="new")
    target = TlsOptions(cert, key, cacert=str(authority.file), sni="new")

    def options(flags: SourceTlsFlags, url: str) -> list[TlsOptions]:
        return [Address.parse(each).tls_options for each in flags.urls("rediss://old", url, common)]

    assert options(NO_SOURCE_TLS, "new:6379") == [target, TlsOptions()]
    own = SourceTlsFlags(source_cert=old_cert, source_key=old_key)
    assert options(own, "rediss://new") == [TlsOptions(old_cert, old_key, cacert=str(authority.file)), target]


def test_a_node_without_tls_files_joins_with_the_flags(secured: Secured, tmp_path: Path) -> None:
    node = secured.cluster.add_node("n4", JOIN=secured.url().replace("admin@", ""))
    node.options = {name: value for name, value in node.options.items() if not name.startswith("TLS_")}
    node.prefix = ["bash", "-c", f'exec "$@" {" ".join(secured.flags)}', "bash"]
    node.start()
    wait_until(lambda: not node.running or "node_joined" in node.log(), "the node has joined")
    assert node.running, node.log()
    done = run_process("node", "remove", "n4", "--yes", "--url", secured.url(), *secured.flags)
    assert done.returncode == 0, done


@pytest.mark.usefixtures("tool")
def test_the_health_check_presents_the_given_certificate(secured: Secured, tmp_path: Path) -> None:
    port = str(secured.cluster.nodes[0].port)
    flags = ["--port", "0", "--tls-port", port, *secured.flags[4:]]
    assert "requires a client certificate" in str(health.main(flags))
    wait_until(lambda: health.main([*flags, *secured.flags[:4]]) is None, "the node is ready")


def test_port_0_closes_the_plain_ports_of_a_listed_node() -> None:
    flags = {"port": "0", "tls-port": "6380", "cluster-secret": "s", "cluster-nodes": "n1=a:6380,n2=b:6380"}
    config = load(environ={}, flags=flags)
    assert (config.port, config.tls_port, config.cluster_port, config.tls_cluster_port) == (6380, 6380, 7380, 7380)
    with pytest.raises(ConfigError, match="list this node's TLS ports, 6390 and 7380, not 6380 and 7380"):
        load(environ={}, flags=flags | {"tls-port": "6390"})


def test_respkv_cluster_reports_readiness_without_a_login(tmp_path: Path) -> None:
    cluster = TestCluster(tmp_path / "data", nodes=1, shards=1)
    node: NodeProcess = cluster.nodes[0]
    file = node.directory / "respkv.toml"
    file.write_text(f"tls-port = {node.port}\ntls-cluster-port = {node.cluster_port}\n{file.read_text()}")
    variables = environment(Authority(tmp_path).node_options() | {"USER": USERS}) | {"PYTHONUNBUFFERED": "1"}
    log = tmp_path / "output"
    command = [sys.executable, "-m", "respkv", "cluster", str(cluster.directory)]
    with log.open("wb") as output, subprocess.Popen(command, env=variables, stdout=output, stderr=output) as process:
        try:
            wait_until(lambda: "Ctrl-C" in log.read_text() or process.poll() is not None, "the cluster is ready")
        finally:
            process.send_signal(signal.SIGINT)
            process.wait(STOP_S)
    assert f"redis-cli -p {node.port} --tls" in log.read_text()
