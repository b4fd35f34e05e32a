"""An import succeeds only if it is certain that the target has evicted no keys."""

from __future__ import annotations

from itertools import chain, repeat

import pytest

from respkv.admin.client import Address
from respkv.admin.overview import NodeStatus
from respkv.admin.transfer.target import evictions
from respkv.admin.transfer.target.connection import TargetError
from tests.support.clock import ManualTime

UNREACHABLE = NodeStatus("host:2", "n2", "connection refused")


def node(name: str, *, commit: int = 5, applied: int = 5, **fields: object) -> NodeStatus:
    info = {"run_id": name, "maxmemory": 100_000, "maxmemory_policy": "allkeys-lru", "evicted_keys": 7} | fields
    shards = {0: {"commit": str(commit), "applied": str(applied)}}
    return NodeStatus(name, name, info={field: str(value) for field, value in info.items()}, shards=shards)


def check(monkeypatch: pytest.MonkeyPatch, *states: list[NodeStatus]) -> None:
    """Runs an empty import. The cluster reports `states` one after the other, and then repeats the last one."""
    reports = chain(states, repeat(states[-1]))
    monkeypatch.setattr(evictions, "gather", lambda _target: next(reports))
    time = ManualTime()
    with evictions.failing_on_eviction(Address("host", 1), time.clock, time.advance):
        pass


def test_evictions_before_the_import_do_not_count(monkeypatch: pytest.MonkeyPatch) -> None:
    check(monkeypatch, [node("n1"), node("n2")])


@pytest.mark.parametrize("fields", [{"maxmemory_policy": "noeviction"}, {"maxmemory": 0}])
def test_a_node_may_be_unreachable_if_the_cluster_cannot_evict(
    monkeypatch: pytest.MonkeyPatch, fields: dict[str, int]
) -> None:
    check(monkeypatch, [node("n1", **fields), UNREACHABLE])


@pytest.mark.parametrize(
    ("after", "message"),
    [
        ([node("n2", evicted_keys=9)], "has evicted at least 2 keys"),
        ([node("n2", used_memory_keys=99_500)], "node n2 of the target is above its limit"),
        ([node("n2", max_data_bytes=10, used_data_bytes=11)], "node n2 of the target is above its limit"),
        ([UNREACHABLE], r"node n2 does not respond \(connection refused\)"),
        ([node("n2", run_id="new")], "node n2 was restarted"),
        ([node("n2", evicted_keys=0)], "its statistics were reset"),
        ([], "node n2 was restarted or removed"),
    ],
)
def test_the_import_fails_unless_every_node_rules_out_evictions(
    monkeypatch: pytest.MonkeyPatch, after: list[NodeStatus], message: str
) -> None:
    with pytest.raises(TargetError, match=message):
        check(monkeypatch, [node("n1"), node("n2")], [node("n1"), *after])


def test_a_lagging_node_is_checked_after_it_has_applied_the_import(monkeypatch: pytest.MonkeyPatch) -> None:
    lagging = [node("n1", commit=9, applied=9), node("n2")]
    applied = [lagging[0], node("n2", commit=9, applied=9, used_memory_keys=200_000)]
    with pytest.raises(TargetError, match="above its limit"):
        check(monkeypatch, [node("n1"), node("n2")], lagging, lagging, lagging, applied)


def test_a_node_that_keeps_lagging_fails_the_import(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(TargetError, match="node n2 has not applied"):
        check(monkeypatch, [node("n1", commit=9, applied=9), node("n2")])
