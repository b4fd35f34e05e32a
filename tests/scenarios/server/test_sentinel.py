"""Tests the Sentinel port of a single node: its authentication and limits."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from respkv.admin.client import as_dict
from respkv.server.sentinel.commands import SUBSCRIPTIONS_MAX
from tests.sim.cluster import Sim
from tests.sim.node import address_of
from tests.support.wire import Wire

LOGIN = "AUTH watcher sentinel-secret"
MASTER = "SENTINEL GET-MASTER-ADDR-BY-NAME jobs"


@pytest.fixture
def sim() -> Iterator[Sim]:
    credentials = {"sentinel_username": "watcher", "sentinel_password": "sentinel-secret", "requirepass": "data-secret"}
    with Sim(nodes=1, sentinel_port=26379, sentinel_master_name="jobs", **credentials) as sim:
        yield sim


@pytest.fixture
def wire(sim: Sim) -> Wire:
    wire = sim.connect("a", sentinel=True)
    assert wire(LOGIN) == b"OK"
    sim.run_until(lambda: wire(MASTER), "the node names a master")
    return wire


def test_the_sentinel_port_and_the_data_port_accept_only_their_own_credentials(sim: Sim) -> None:
    with sim.connect("a", sentinel=True) as wire:
        for login in ("AUTH data-secret", "AUTH sentinel-secret", "AUTH watcher wrong", "HELLO 3 AUTH watcher wrong"):
            assert str(wire(login)).startswith("WRONGPASS")
        for command in (MASTER, "SUBSCRIBE +switch-master", "INFO", "HELLO 3"):
            assert str(wire(command)).startswith("NOAUTH")
    with sim.connect("a") as wire:
        assert str(wire(LOGIN)).startswith("WRONGPASS")


def test_the_sentinel_port_gives_no_access_to_keys_or_application_messages(sim: Sim, wire: Wire) -> None:
    assert str(wire("GET key")).startswith("ERR unknown command 'GET'")
    assert wire("PSUBSCRIBE *") == [b"psubscribe", b"*", 1]
    with sim.client("a", password="data-secret") as client:
        assert client.publish("+switch-master", "text") == 0
    assert wire("PING") == [b"pong", b""]


def test_the_options_that_libraries_set_on_every_connection_are_accepted(wire: Wire) -> None:
    wire("HELLO 3")
    for option in ("TRACKING ON OPTIN", "TRACKING ON BCAST PREFIX a", "NO-TOUCH ON", "NO-EVICT ON"):
        assert wire(f"CLIENT {option}") == b"OK"


@pytest.mark.parametrize(
    "request_bytes",
    [b"*129\r\n", b"*1\r\n$5000\r\n", b"*9\r\n" + b"$4000\r\n%b\r\n" % bytes(4000) * 4 + b"$4000\r\n", b"*1\r\n:1\r\n"],
    ids=["many arguments", "large argument", "large command", "malformed"],
)
def test_an_oversized_or_malformed_request_closes_the_connection(wire: Wire, request_bytes: bytes) -> None:
    wire.socket.sendall(b"PING\r\n" + request_bytes)
    assert wire.rest().startswith(b"+PONG\r\n-ERR Protocol error")


def test_an_oversized_inline_command_closes_the_connection(wire: Wire) -> None:
    wire.socket.sendall(b"PING " + b"x" * (16 << 10))
    assert wire.rest() == b"-ERR Protocol error: too big inline request\r\n"


def test_subscriptions_are_limited(wire: Wire) -> None:
    assert "at most 256 bytes" in str(wire("PSUBSCRIBE " + "*" * 257))
    for count in range(1, SUBSCRIPTIONS_MAX + 1):
        assert wire(f"SUBSCRIBE {count}") == [b"subscribe", b"%d" % count, count]
    assert "at most 64 subscriptions" in str(wire("PSUBSCRIBE *"))
    assert wire("SUBSCRIBE 1") == [b"subscribe", b"1", SUBSCRIPTIONS_MAX]


def test_maxclients_limits_sentinel_clients_separately(sim: Sim, wire: Wire) -> None:
    with sim.client("a", password="data-secret") as client:
        client.config_set("maxclients", 1)
        with sim.connect("a", sentinel=True) as surplus:
            assert surplus.rest() == b"-ERR max number of clients reached\r\n"
        assert wire("PING") == b"PONG"


def test_the_announced_address_of_the_node_is_used(sim: Sim, wire: Wire) -> None:
    with sim.client("a", password="data-secret") as client:
        client.config_set("cluster-announce-ip", "127.0.0.9")
        assert wire(MASTER) == [b"127.0.0.9", b"%d" % address_of("a").port]


def test_the_settings_can_be_read_but_not_changed(wire: Wire) -> None:
    assert wire("SENTINEL config get *") == [b"announce-ip", b"host-a", b"announce-port", b"26379"]
    assert wire("SENTINEL CONFIG GET other *-PORT") == [b"announce-port", b"26379"]
    assert "only SENTINEL CONFIG GET" in str(wire("SENTINEL CONFIG SET announce-port 1"))


def test_every_node_names_the_addresses_that_the_nodes_announce_behind_a_port_mapping() -> None:
    with Sim(nodes=2, replicas=2, sentinel_port=26379, sentinel_master_name="jobs") as sim:
        subscriber = sim.connect("a", sentinel=True)
        sim.run(1)
        subscriber("SUBSCRIBE +switch-master")
        for number, name in enumerate("ab", 1):
            ports = f"replica-announce-port 700{number} sentinel-announce-port 900{number}"
            assert sim.call(name, f"CONFIG SET slave-announce-ip outside-{name} {ports}") == b"OK"
        sim.run(1)
        for name, other in ("ab", "ba"):
            wire = sim.connect(name, sentinel=True)
            [replica], [sentinel] = (
                [as_dict(each) for each in wire(f"SENTINEL {role} jobs")] for role in ("REPLICAS", "SENTINELS")
            )
            data = {tuple(wire(MASTER)), (replica[b"ip"], replica[b"port"])}
            assert data == {(b"outside-a", b"7001"), (b"outside-b", b"7002")}
            assert sentinel[b"ip"] == f"outside-{other}".encode()
            assert sentinel[b"port"] == (b"9002" if other == "b" else b"9001")
        assert subscriber.reply()[2].split()[-2:] == wire(MASTER)
