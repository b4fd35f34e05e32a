"""CLUSTER RELAY: permissions, and the lifetime of the connection on the other node."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from respkv.server.clients import relay
from tests.sim.cluster import Sim


@pytest.fixture
def sim() -> Iterator[Sim]:
    with Sim(nodes=3, shards=2) as sim:
        yield sim


def test_replies_keep_their_order_and_content(sim: Sim, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay, "_OUTPUT_BYTES_MAX", 100)
    commands = [f"CLUSTER RELAY {name} INFO respkv" for name in "bac"]
    *infos, error, pong = sim.connect("a").pipeline(*commands, "CLUSTER RELAY b BACKUP READ 0 0", "PING")
    assert [info.split(b"\r\n")[1] for info in infos] == [b"node:b", b"node:a", b"node:c"]
    assert "no backup is in progress" in str(error)
    assert pong == b"PONG"


def test_the_intent_of_a_stopping_node_is_found_through_another(sim: Sim) -> None:
    with sim.connect("b") as waiter:
        waiter("CLIENT SETNAME respkv-stop-waiting")
        assert b"name=respkv-stop-waiting" in sim.call("a", "CLUSTER RELAY b CLIENT LIST NAME respkv-stop-waiting")


def test_only_the_commands_of_the_tools_are_relayed_to_connected_members(sim: Sim) -> None:
    for command in ("SHUTDOWN", "SET key value", "CONFIG GET *", "CLUSTER RELAY c INFO"):
        assert "cannot be relayed" in str(sim.connect("a")(f"CLUSTER RELAY b {command}"))
    assert "unknown node" in str(sim.connect("a")("CLUSTER RELAY z INFO"))
    sim.kill("c")
    sim.run(1)
    assert str(sim.connect("a")("CLUSTER RELAY c INFO")) == "TRYAGAIN this node is not connected to c"


def test_the_user_needs_the_rights_for_the_relayed_command(sim: Sim) -> None:
    sim.call("a", "ACL SETUSER tool on >secret +cluster|relay +info +backup ~some*")
    sim.run(1)
    wire = sim.connect("a")
    wire("AUTH tool secret")
    for command in ("SLOWLOG GET", "BACKUP BEGIN 1"):
        assert str(wire(f"CLUSTER RELAY b {command}")).startswith("NOPERM")
    assert b"node:b" in wire("CLUSTER RELAY b INFO")
    assert b"user=tool" in sim.connect("b")("CLIENT LIST")


@pytest.mark.parametrize("end", ["client", "link", "destination"])
def test_both_connections_end_together_and_release_the_snapshot(sim: Sim, end: str) -> None:
    wire, snapshots = sim.connect("a"), sim["b"].server.backup.snapshots
    assert wire("CLUSTER RELAY b BACKUP BEGIN 1")
    assert isinstance(wire("CLUSTER RELAY b BACKUP READ 0 0"), bytes)
    [client] = snapshots
    if end == "client":
        with wire:
            pass
    elif end == "link":
        sim.kill("a")
    else:
        sim.call("b", f"CLIENT KILL ID {client}")
    sim.run(1)
    assert not snapshots
    assert client not in sim["b"].server.clients
    assert end == "link" or not any(
        each.session.last_command == "cluster|relay" for each in sim["a"].server.clients.values()
    )


def test_a_command_in_flight_fails_when_the_destination_dies(sim: Sim) -> None:
    sim.hold(relay.RelayOutput.__struct_config__.tag)
    wire = sim.send("a", "CLUSTER RELAY b INFO")
    sim.run(0.1)
    sim.kill("b")
    assert str(wire.reply()) == "TIMEOUT the connection to b was closed"


def test_a_node_without_a_password_gives_no_access_to_one_that_has_one(sim: Sim) -> None:
    sim["b"].options = {"requirepass": "secret"}
    sim.restart("b")
    sim.run(2)
    assert str(sim.connect("b")("INFO")).startswith("NOAUTH")
    assert str(sim.connect("a")("CLUSTER RELAY b INFO")).startswith("NOAUTH")
