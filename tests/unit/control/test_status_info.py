"""`INFO membership` and the membership metrics, derived from a given status."""

from __future__ import annotations

import pytest
from msgspec.structs import replace
from redis._parsers.helpers import parse_info as parse_like_redis_py

from respkv.admin.client import parse_info, parse_shards
from respkv.control.status import ClusterStatus
from respkv.control.status_info import from_info, to_info
from respkv.server.metrics.membership import MEMBERSHIP_GAUGES
from respkv.server.metrics.prometheus import Metrics
from tests.support.statuses import CHANGE, info_text, member, shard, status

DEGRADED = status(
    [
        member(1, host="::1"),
        member(2, is_alive=False),
        member(3, is_alive=False, outlook="n3 is not replaced: start it, or wait"),
        member(4, zone="rack-2"),
    ],
    [shard(0, "n1 n2 n3", leader=None), shard(1, "n1", non_voters="n4")],
    change=CHANGE,
    removed=("n8", "n9"),
)


def samples(given: ClusterStatus) -> dict[tuple[str, ...], float]:
    metrics = Metrics()
    metrics.register_gauges(lambda: given, MEMBERSHIP_GAUGES)
    return {(each.name, *each.labels.values()): each.value for family in metrics.collect() for each in family.samples}


@pytest.mark.parametrize("change", [None, CHANGE, replace(CHANGE, shard=None, waiting_for="", is_cancelled=True)])
def test_info_round_trips(change: object) -> None:
    given = replace(DEGRADED, change=change)
    info = parse_info(info_text(given))
    assert from_info(info) == given
    assert parse_shards(info) == {}


def test_redis_py_parses_the_section() -> None:
    info = parse_like_redis_py(info_text(DEGRADED))
    assert (info["members_down"], info["shards_without_majority"], info["change_percent"]) == (2, 1, 40)
    assert info["member1"]["state"] == "down"


@pytest.mark.parametrize("fields", [{"member0": "id"}, {"map_revision": "x"}, {"members_shard0": "leader=n1"}])
def test_invalid_or_absent_fields_give_no_status(fields: dict[str, str]) -> None:
    assert from_info(parse_info(info_text(DEGRADED)) | fields) is None
    assert from_info({"node": "n1", "epoch": "1"}) is None


def test_an_upgrade_is_due_only_when_every_node_supports_it() -> None:
    def is_due(current: int, **second: object) -> object:
        return to_info(status([member(1), member(2, **second)], [shard(0, "n1")], version=current))["upgrade_due"]

    assert [is_due(1), is_due(1, version=1), is_due(1, is_alive=False), is_due(2)] == [1, 0, 0, 0]


def test_metrics_name_dead_members_lost_majorities_and_the_change() -> None:
    found = samples(DEGRADED)
    assert [found["respkv_member_up", name] for name in ("n1", "n2")] == [1, 0]
    assert found["respkv_member_down_since_timestamp_seconds", "n2"] == 1_700_000_000
    assert ("respkv_member_down_since_timestamp_seconds", "n1") not in found
    assert [found["respkv_shard_has_majority", each] for each in "01"] == [0, 1]
    assert found["respkv_shard_non_voters", "1"] == found["respkv_member_replicas", "n4"] == 1
    assert found[("respkv_change_progress_ratio",)] == 0.4
    assert found["respkv_change_info", "7", CHANGE.title, CHANGE.waiting_for] == 1
    idle = samples(replace(DEGRADED, change=None))
    assert [key for key in idle if key[0].startswith("respkv_change")] == [("respkv_change_running",)]
