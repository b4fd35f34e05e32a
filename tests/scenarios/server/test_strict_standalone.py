"""Tests `strict-standalone` on several nodes, and the tutorial's application user."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from respkv.admin.client_name import CLIENT_NAME
from tests.sim.cluster import Sim
from tests.support.cluster import ROOT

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
