"""Tests the tools with several nodes in --url."""

from __future__ import annotations

import json
import socket
from contextlib import closing

import pytest
from structlog.testing import capture_logs

from respkv.admin import probe
from respkv.admin.backup.directory import DirectoryDestination
from respkv.admin.backup.nodes import Members
from respkv.admin.client import Address, ClientError
from respkv.admin.overview import query_node
from respkv.cli import main, standby
from tests.support.archiving import ArchiverProcess, wait_restorable
from tests.support.cluster import running_cluster, running_redis, wait_until
from tests.support.running import respkv

HOST = "127.0.0.1"


@pytest.fixture
def down():
    """An address that refuses connections."""
    with socket.socket() as unused:
        unused.bind((HOST, 0))
        yield f"{HOST}:{unused.getsockname()[1]}"


@pytest.fixture
def hanging():
    """An address that accepts connections and never replies, as a stopped process does."""
    with socket.create_server((HOST, 0)) as listener:
        yield f"{HOST}:{listener.getsockname()[1]}"


@pytest.fixture(scope="module")
def protected(tmp_path_factory):
    with respkv(tmp_path_factory.mktemp("protected")) as port:
        assert main(["config", "set", "requirepass", "a,b", "--url", f"{HOST}:{port}"]) == 0
        yield f"{HOST}:{port}"


@pytest.mark.parametrize("command", ["shell PING", "status", "keyslot k", "change status", "backup forget"])
def test_a_tool_uses_and_names_the_first_node_that_answers(port, down, capsys, command):
    words = command.split()
    at = 1 if words[0] == "shell" else len(words)
    assert main([*words[:at], "--url", f"{down},{HOST}:{port}", *words[at:]]) == 0
    assert f"using {HOST}:{port} instead of {down} (Connection refused)" in capsys.readouterr().err


def test_both_servers_of_a_comparison_may_be_lists(port, down):
    assert main(["compare", f"{down},{HOST}:{port}", "--url", f"{down},{HOST}:{port}"]) == 0


@pytest.mark.slow
def test_a_hanging_node_is_skipped(port, hanging, monkeypatch, capsys):
    monkeypatch.setenv("RESPKVCLI_URL", f"{hanging},{HOST}:{port}")
    assert (main(["shell", "PING"]), capsys.readouterr().out) == (0, "PONG\n")


@pytest.mark.slow
def test_a_node_without_a_majority_is_the_last_choice(port, down, tmp_path, capsys):
    with running_cluster(tmp_path) as cluster:
        for node in cluster.nodes[1:]:
            node.kill()
        alone = f"{HOST}:{cluster.port}"
        wait_until(lambda: main(["health", "--url", alone]), "the node is not ready")
        assert main(["shell", "--url", f"{alone},{HOST}:{port}", "SET", "k", "1"]) == 0
        assert f"using {HOST}:{port} instead of {alone} (" in capsys.readouterr().err
        assert main(["shell", "--url", f"{down},{alone},{down}", "PING"]) == 0


def test_redis_is_selected_without_a_readiness_check(port, tmp_path):
    with running_redis(tmp_path) as redis_port:
        assert probe.first_answering([Address(HOST, redis_port), Address(HOST, port)]) == (0, [])


def test_one_error_names_every_node_if_none_answers(down, hanging, monkeypatch, capsys):
    monkeypatch.setattr(probe, "ANSWER_S", 0.05)
    assert main(["verify", "--url", f"redis://:secret@{down},{hanging}"]) == 1
    expected = f"respkv: no node answers: {down} (Connection refused), {hanging} (no answer: timed out)\n"
    assert capsys.readouterr().err == expected


def test_status_prints_its_document_if_no_node_answers(down, capsys):
    assert main(["status", "--json", "--url", f"{down},{down}"]) == 1
    assert not json.loads(capsys.readouterr().out)["healthy"]


@pytest.mark.parametrize(("login", "expected"), [(":a,b@", "PONG"), (":wrong@", "WRONGPASS"), ("", "NOAUTH")])
def test_a_rejected_login_is_reported_and_tries_no_other_node(protected, down, port, capsys, login, expected):
    main(["shell", "--url", f"redis://{login}{down},{protected},redis://{HOST}:{port}", "PING"])
    assert expected in "".join(capsys.readouterr())


@pytest.mark.parametrize("command", ["health", "config get port", "config set maxmemory 0"])
def test_a_command_for_one_node_refuses_a_list(port, down, capsys, command):
    assert main([*command.split(), "--url", f"{down},{HOST}:{port}"]) == 2
    assert "lists several nodes" in capsys.readouterr().err


@pytest.mark.parametrize(("suffix", "flags", "database"), [("/2", [], 2), ("?db=2", [], 2), ("/2", ["-n", "0"], 0)])
def test_the_shell_selects_the_database_of_its_url(port, wire, down, suffix, flags, database):
    assert main(["shell", "--url", f"{HOST}:{port},{down}{suffix}", *flags, "SET", "k", "1"]) == 0
    assert wire.pipeline(f"SELECT {database}", "GET k") == [b"OK", b"1"]


@pytest.mark.parametrize(("suffix", "status"), [("/2", 2), ("?db=2", 0)])
def test_no_tool_ignores_a_database_silently(port, capsys, suffix, status):
    assert main(["health", "--url", f"{HOST}:{port}{suffix}"]) == status
    assert "database" in capsys.readouterr().err


def test_the_archiver_finds_its_cluster_through_a_fallback(port, down):
    node = Address(HOST, port)
    members = Members(Address.parse(down), [node])
    members.refresh(query_node(node).info["history_id"])
    assert len(members.responding) == 1


@pytest.mark.slow
def test_the_archiver_waits_until_a_listed_node_answers(down, tmp_path):
    with running_cluster(tmp_path / "data", 1) as cluster:
        node, archive = cluster["n1"], tmp_path / "archive"
        assert node.stop() == 0
        with ArchiverProcess(str(archive), tmp_path / "log") as archiver:
            archiver.start(f"{down},{HOST}:{node.port}")
            wait_until(lambda: "no node answers" in archiver.log(), "the archiver has tried both nodes")
            node.start()
            wait_restorable(DirectoryDestination(archive), archiver.check_running)


def test_the_archive_follower_uses_only_fallbacks_of_its_standby(port, protected):
    nodes = standby._Nodes(Address(HOST, port), [Address.parse(f":a,b@{protected}"), Address("localhost", port)])
    nodes.connect_next().close()
    with pytest.raises(ClientError, match="not a node of the standby"):
        nodes.connect_next()
    with capture_logs() as events, closing(nodes.connect_next()) as link:
        assert link.call("PING") == b"PONG"
    assert [(each["event"], each["address"]) for each in events] == [("standby_connected", f"localhost:{port}")]
