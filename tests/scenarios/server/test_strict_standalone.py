"""Tests `strict-standalone` on several nodes, and the tutorial's application user."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from respkv.admin.client_name import CLIENT_NAME
from respkv.admin.overview import NodeStatus
from respkv.admin.summary import summarize
from tests.sim.cluster import Sim
from tests.support.cluster import ROOT
from tests.support.replies import info

DISABLED = "ERR This instance has cluster support disabled"
SCRIPT = [b"EVAL", b"return redis.pcall('CLUSTER', 'KEYSLOT', '')", b"0"]


@pytest.fixture
def sim() -> Iterator[Sim]:
    with Sim(shards=2) as sim:
        yield sim


def test_only_the_standalone_view_hides_the_cluster(sim: Sim) -> None:
    for name in "ac":
        assert str(sim.call(name, "CLUSTER SLOTS")) == str(sim.call(name, SCRIPT)) == DISABLED
        assert sim.info(name)["cluster_connections"] == "0"
    with sim.connect("a", cluster_view=True) as wire:
        assert (wire("READONLY"), wire("CLUSTER KEYSLOT a"), wire(SCRIPT)) == (b"OK", 15495, 0)


def test_config_set_applies_to_open_connections(sim: Sim) -> None:
    with sim.connect("a") as wire:
        assert wire("CONFIG SET strict-standalone no") == b"OK"
        assert wire("CLUSTER KEYSLOT a") == 15495


def test_the_client_name_of_the_tools_grants_no_permission(sim: Sim) -> None:
    sim.call("a", "ACL SETUSER monitor on >secret +cluster|nodes")
    with sim.connect("a") as wire:
        wire(f"HELLO 2 AUTH monitor secret SETNAME {CLIENT_NAME}")
        assert b"myself" in wire("CLUSTER NODES")
        assert str(wire("CLUSTER SLOTS")).startswith("NOPERM")
        wire("RESET")
        assert str(wire("CLUSTER NODES")) == DISABLED


def test_the_tutorials_user_can_detect_the_mode_and_release_locks(sim: Sim) -> None:
    (rules,) = re.findall(r'"app on >\$APP_PASSWORD (.*)"', (ROOT / "docs/tutorial.md").read_text())
    assert sim.call("c", f"ACL SETUSER app on >secret {rules}") == b"OK"
    with sim.client("c", username="app", password="secret") as client:
        assert client.info("server")["redis_mode"] == "standalone"
        with client.lock("job", timeout=600):
            assert client.exists("job")
        # Redisson passes the channel of a lock as a key.
        assert client.eval("return redis.call('PUBLISH', KEYS[2], 0)", 2, "job", "redisson_lock__channel:{job}") == 0


def test_status_warns_for_an_hour_of_a_client_that_was_refused_the_slot_map(sim: Sim) -> None:
    def warnings(**changed: str) -> list[str]:
        found = summarize([NodeStatus("a:1", "a", info=info(admin, "everything") | changed)]).warnings
        return [warning for warning in found if "slot map" in warning]

    admin, client = sim.connect("a"), sim.connect("a")
    admin(f"CLIENT SETNAME {CLIENT_NAME}")
    for wire, command in ((admin, "SLOTS"), (sim.connect("a", cluster_view=True), "SLOTS"), (client, "INFO")):
        wire(f"CLUSTER {command}")
    assert not warnings()
    assert str(client("CLUSTER SLOTS")) == DISABLED
    sim.run(2)
    address = client("CLIENT INFO").decode().partition(" addr=")[2].split()[0]
    assert warnings()[0].startswith(f"a refused {address} the slot map on `port` 2 s ago")
    assert not warnings(refused_cluster_client_seconds="3600")
    assert not warnings(strict_standalone="0")
    admin("ACL SETUSER monitor on nopass +info")
    admin("AUTH monitor any")
    assert warnings()[0].startswith("a refused a client the slot map")
