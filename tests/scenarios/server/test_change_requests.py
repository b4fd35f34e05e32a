"""Tests who may send CLUSTER CHANGE, and when its reply can be trusted."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest
import redis

from respkv.admin.client import ClientError, error_code, is_transient
from tests.sim.cluster import Sim
from tests.support.replies import error
from tests.support.wire import Wire


@pytest.fixture
def sim() -> Iterator[Sim]:
    with Sim(nodes=3, replicas=1) as sim:
        yield sim


def test_a_change_needs_admin_rights_and_cannot_come_from_a_script(sim: Sim, wire: Wire) -> None:
    wire("ACL SETUSER app on >app ~* +@all -@admin")
    with pytest.raises(redis.exceptions.NoPermissionError):
        sim.client("a", username="app", password="app").execute_command("CLUSTER", "CHANGE", "REPLICAS", "3")
    script = b"return redis.call('CLUSTER', 'CHANGE', 'REPLICAS', '3')"
    assert "not allowed from script" in error(wire([b"EVAL", script, b"0"]))


@pytest.mark.parametrize("mode", ["PLAN", ""])
def test_a_node_that_is_cut_off_from_shard_0_does_not_report_a_request_as_done(sim: Sim, mode: str) -> None:
    request = f"CLUSTER CHANGE {mode} REPLICAS 1"
    sim.isolate("b")  # as far as b can tell, a and c could be changing the map without it
    refusal = sim.call("b", request)
    assert is_transient(ClientError(error(refusal), error_code(refusal)))
    sim.heal()
    sim.run_until(lambda: isinstance(sim.call("b", request), bytes))
    assert json.loads(sim.call("b", request))["state"] == "done"
