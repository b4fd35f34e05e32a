"""The planner and the coordinator's steps, against a model cluster whose shards follow the map at once."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterable
from functools import partial

import pytest
from msgspec.structs import replace

from respkv.cluster.map import NEWEST_VERSION, ClusterMap
from respkv.cluster.reports import Report, ReportView
from respkv.cluster.topology import Node
from respkv.control.planning import planner, steps
from respkv.control.planning.planner import Refused, Request
from tests.unit.control.model import Model, node


def replicas(count: int) -> Request:
    return partial(planner.set_replicas, count=count)


def remove(name: str) -> Request:
    return partial(planner.remove, node=name)


def replace_node(old: str, new: str) -> Request:
    return partial(planner.replace_node, old=old, new=new)


def move(shard: int, source: str, target: str) -> Request:
    return partial(planner.move, shard=shard, source=source, target=target)


def join(member: Node) -> Request:
    return partial(planner.join, node=member, zone="")


CANCEL = partial(planner.cancel, rolls_back=False)
ROLL_BACK = partial(planner.cancel, rolls_back=True)


def spread(counts: Counter[str], names: Iterable[str]) -> int:
    values = [counts[name] for name in names]
    return max(values) - min(values)


# -- properties


def random_model(rng: random.Random) -> Model:
    nodes, spare, zone_count = rng.randint(1, 6), rng.randint(0, 3), rng.randint(1, 5)
    zones = {f"n{i + 1}": f"z{rng.randrange(zone_count)}" for i in range(nodes + spare)}
    return Model(nodes, rng.randint(1, 6), rng.randint(1, min(nodes, 5)), spare, zones)


def random_request(rng: random.Random, model: Model) -> Request:
    names = partial(rng.choice, model.map.node_ids)
    shard = rng.randrange(len(model.voters))
    return rng.choice(
        [
            replicas(rng.randint(1, 5)),
            remove(names()),
            replace_node(names(), names()),
            move(shard, rng.choice(model.voters[shard]), names()),
        ]
    )


@pytest.mark.slow
def test_random_changes_keep_every_quorum_and_end_when_cancelled() -> None:
    for seed in range(300):
        rng = random.Random(seed)
        model = random_model(rng)
        for _ in range(6):
            model.dead = {name for name in model.map.node_ids if rng.random() < 0.15}
            healthy = [shard for shard, voters in enumerate(model.voters) if model.has_quorum(voters)]
            request = random_request(rng, model)
            try:
                plan = model.submit(request)
            except Refused:
                continue
            if plan.state == "new":
                assert model.submit(request).state == "running", seed
            if plan.state == "new" and rng.random() < 0.3:
                model.step()
                added = {
                    name
                    for on, was in zip(model.map.placement, model.voters, strict=True)
                    for name in set(on) - set(was)
                }
                model.dead |= {name for name in added if not any(name in on for on in model.voters)}
                model.submit(CANCEL)
                model.finish()
            else:
                model.finish()
                assert model.submit(request).state == "done", seed
            assert all(model.has_quorum(model.voters[shard]) for shard in healthy), seed
            assert tuple(model.voters) == model.map.placement, seed
            assert all(len(set(on)) == len(on) and set(on) <= set(model.map.node_ids) for on in model.voters), seed


@pytest.mark.slow
def test_new_replica_counts_use_as_many_zones_as_possible_and_move_nothing_else() -> None:
    for seed in range(300):
        rng = random.Random(seed)
        model = random_model(rng)
        before, count = model.map.placement, rng.randint(1, len(model.map.node_ids))
        plan = model.run(replicas(count))
        for old, new in zip(before, model.map.placement, strict=True):
            assert len(new) == count, seed
            assert set(old) <= set(new) or set(new) <= set(old), seed
            zones, old_zones = ({model.zones[name] for name in on} for on in (new, old))
            grown = min(len(old_zones) + count - len(old), len(set(model.zones.values())))
            assert len(zones) == (grown if count >= len(old) else min(count, len(old_zones))), seed
        shares = any(len({model.zones[name] for name in on}) < count for on in model.map.placement)
        assert plan.state == "done" or shares == any("share a zone" in each for each in plan.warnings), seed


@pytest.mark.slow
def test_removal_moves_only_the_nodes_replicas_and_prefers_unused_zones() -> None:
    for seed in range(200):
        rng = random.Random(seed)
        model = random_model(rng)
        before, leaving = model.map.placement, rng.choice(model.map.node_ids)
        if len(before[0]) == len(model.map.node_ids):
            continue
        model.run(remove(leaving))
        for old, new in zip(before, model.map.placement, strict=True):
            kept = set(old) - {leaving}
            assert kept <= set(new), seed
            assert len(new) == len(old), seed
            assert leaving in old or new == old, seed
            unused = {model.zones[name] for name in model.map.node_ids} - {model.zones[name] for name in kept}
            assert not unused or all(model.zones[name] in unused for name in set(new) - kept), seed


@pytest.mark.parametrize("nodes", [3, 5, 7])
@pytest.mark.parametrize("shards", [1, 4, 7, 30])
def test_growth_from_one_node_balances_replicas_and_leaders(nodes: int, shards: int) -> None:
    model = Model(1, shards, 1, spare=nodes - 1)
    model.run(replicas(3))
    placement, names = model.map.placement, model.map.node_ids
    assert spread(Counter(name for on in placement for name in on), names[1:]) <= 1
    assert spread(Counter(on[0] for on in placement), names) <= 1
    assert placement[0][0] == "n1"


def test_shrinking_drops_dead_replicas_first_and_stays_balanced() -> None:
    model = Model(5, 10, 5)
    model.dead = {"n2"}
    model.run(replicas(3))
    held = Counter(name for on in model.map.placement for name in on)
    assert held["n2"] == 0
    assert spread(held, ["n1", "n3", "n4", "n5"]) <= 1


# -- founding


def test_founding_puts_replicas_in_different_zones() -> None:
    zones = {f"n{i + 1}": f"z{i // 2}" for i in range(6)}
    for on in Model(6, 12, 3, zones=zones).map.placement:
        assert len({zones[name] for name in on}) == 3


def test_zones_do_not_change_the_fingerprint_of_a_fully_replicated_cluster() -> None:
    assert Model(3, 4, 3, zones={"n1": "a", "n2": "a", "n3": "b"}).map.founding == Model(3, 4, 3).map.founding


def test_the_shard_count_of_a_cluster_with_zones_is_found_by_its_fingerprint() -> None:
    zones = {f"n{i + 1}": f"z{i // 2}" for i in range(6)}
    assert Model(6, 1, 3, zones=zones).map.topology.shards_in(Model(6, 4, 3, zones=zones).map.founding, zones) == 4


# -- refusals


@pytest.mark.parametrize(
    ("request_", "dead", "reason"),
    [
        (remove("n9"), "", "there is no node n9; the nodes are n1, n2, n3, n4"),
        (remove("n1"), "n4", "cannot get a new replica, because n4 is down"),
        (remove("n1"), "n2 n3", "shard 0 has no quorum, because n2, n3 are down"),
        (replace_node("n1", "n9"), "", "start it with `respkv server --join"),
        (replace_node("n1", "n1"), "", "cannot replace itself"),
        (replace_node("n1", "n4"), "n4", "n4 is down"),
        (replicas(5), "", "5 replicas need 5 nodes, but the cluster has 4"),
        (replicas(0), "", "between 1 and 15"),
        (move(1, "n1", "n4"), "", "there is no shard 1"),
        (move(-1, "n1", "n4"), "", "there is no shard -1"),
        (move(0, "n1", "n2"), "", "already has a replica on n2"),
        (move(0, "n4", "n4"), "", "has no replica on n4"),
        (join(node(2)), "", "in use by the running node"),
        (join(node(2, 7000)), "n2", "respkv node address n2 10.0.0.2:7000"),
        (join(replace(node(2, 7379), id="n5")), "", "10.0.0.2:7379 is in use by node n2"),
        (partial(planner.set_address, node=replace(node(2), id="n1")), "", "in use by node n2"),
    ],
)
def test_an_invalid_or_unsafe_request_is_refused(request_: Request, dead: str, reason: str) -> None:
    model = Model(3, 1, 3, spare=1)
    model.dead = set(dead.split())
    assert reason in model.refusal(request_)


def test_a_step_that_would_lose_the_quorum_is_unsafe() -> None:
    model = Model(3, 1, 3)
    model.dead = {"n3"}
    assert "would lose its quorum" in steps.unsafe_reason(0, ("n1", "n2", "n3"), ("n1", "n3"), model.view)


def test_a_node_cannot_be_removed_if_too_few_would_remain() -> None:
    assert "too few nodes" in Model(3, 2, 3).refusal(remove("n3"))
    assert "only node" in Model(1, 1, 1).refusal(remove("n1"))


def test_during_a_change_only_joins_are_accepted() -> None:
    model = Model(3, 2, 3, spare=1)
    model.submit(remove("n1"))
    model.step()
    for request in (replicas(1), remove("n2"), partial(planner.set_address, node=node(2, 7000))):
        assert "another change is running: `node remove n1`" in model.refusal(request)
    model.submit(join(node(5)))
    model.finish()
    assert (model.map.node_ids, model.map.removed) == (("n2", "n3", "n4", "n5"), ("n1",))
    assert "ids are never reused" in model.refusal(join(node(1)))


def test_a_disconnected_member_may_join_again_at_its_address() -> None:
    model = Model(3, 1, 3, spare=1)
    model.dead = {"n2"}
    assert model.submit(join(node(2))).state == "done"


def test_the_token_changes_with_the_revision_and_with_the_actions() -> None:
    model = Model(3, 1, 3, spare=2)
    tokens = {remove("n1")(model.map, model.view).plan.token}
    model.dead = {"n4"}
    tokens.add(remove("n1")(model.map, model.view).plan.token)
    model.commit(model.map)
    tokens.add(remove("n1")(model.map, model.view).plan.token)
    assert len(tokens) == 3


# -- steps


def test_a_dead_node_is_replaced_one_shard_at_a_time() -> None:
    model = Model(3, 3, 3, spare=1)
    model.dead = {"n2"}
    model.submit(replace_node("n2", "n4"))
    model.step()
    assert [on for on in model.map.placement if "n4" in on] == [("n1", "n4", "n3")]
    assert model.step() is not None
    assert model.status.change is not None
    assert (model.status.change.steps, model.status.change.steps_done) == (3, 0)
    model.finish()
    assert model.map.node_ids == ("n1", "n3", "n4")
    assert model.map.placement[1][0] == "n4"


def test_a_step_does_not_begin_if_its_target_has_died_since_the_plan() -> None:
    model = Model(3, 1, 3, spare=1)
    model.submit(move(0, "n1", "n4"))
    model.dead = {"n4"}
    assert model.step() == "shard 0 cannot get a new replica, because n4 is down"


def test_a_change_does_not_complete_while_a_replica_of_any_shard_is_being_refilled() -> None:
    model = Model(3, 2, 3, spare=1)
    model.submit(move(0, "n1", "n4"))
    model.step()
    model.settle()
    versions, reports = model.view.versions, dict(model.view.reports)
    view, report = ReportView(versions, reports), reports.pop("n3")
    assert steps.next_step(model.map, view) == "node n3 has not reported the state of its replicas yet"
    reports["n3"] = replace(report, refilling=(1,))
    assert steps.next_step(model.map, view) == "shard 1: its replica on n3 is being refilled"
    model.submit(partial(planner.cancel, rolls_back=False))
    assert isinstance(steps.next_step(model.map, view), ClusterMap)


def test_a_report_for_an_older_map_does_not_complete_a_step() -> None:
    model = Model(3, 1, 3, spare=1)
    stale = model.view
    model.submit(move(0, "n1", "n4"))
    model.step()
    model.submit(ROLL_BACK)
    model.step()
    assert "has not received the new map" in str(steps.next_step(model.map, stale))


@pytest.mark.parametrize(("cancel", "dead", "first"), [(CANCEL, "", "n4"), (CANCEL, "n4", "n1"), (ROLL_BACK, "", "n1")])
def test_cancel_completes_or_rolls_back_the_current_step(cancel: Request, dead: str, first: str) -> None:
    model = Model(3, 2, 3, spare=1)
    before = model.map.placement
    model.submit(replace_node("n1", "n4"))
    model.step()
    model.dead = set(dead.split())
    model.submit(cancel)
    assert model.submit(CANCEL).state == "running"
    assert "is being cancelled" in model.refusal(replace_node("n1", "n4"))
    model.step()
    model.finish()
    assert model.map.placement == ((first, "n2", "n3"), before[1])
    assert not model.map.removed
    assert model.map.last_change is not None
    assert model.map.last_change.is_cancelled
    assert model.submit(CANCEL).state == "done"


def test_a_rollback_does_not_add_a_replica_that_was_already_removed() -> None:
    model = Model(3, 1, 3, spare=1)
    model.dead = {"n2"}
    model.submit(replace_node("n2", "n4"))
    model.step()
    model.voters[0], model.dead = ("n1", "n3"), {"n2", "n4"}
    model.submit(CANCEL)
    model.finish()
    assert model.map.placement == (("n1", "n3"),)


# -- the version


def test_the_first_version_refuses_changes_until_it_is_raised() -> None:
    model = Model(3, 1, 3)
    model.map, model.old = replace(model.map, version=1), {"n3"}
    for request in (join(node(4)), replicas(1), remove("n3"), partial(planner.set_address, node=node(2, 7000))):
        assert "respkv change upgrade" in model.refusal(request)
    assert "an older release of respkv runs on n3" in model.refusal(planner.upgrade)
    assert "n3 is running" in model.refusal(partial(planner.upgrade, dead=["n3"]))
    model.dead = {"n3"}
    assert "--dead n3" in model.refusal(planner.upgrade)
    model.submit(partial(planner.upgrade, dead=["n3"]))
    assert (model.map.version, model.map.topology.epoch) == (NEWEST_VERSION, 1)
    assert model.submit(planner.upgrade).state == "done"


@pytest.mark.parametrize("host", ["0.0.0.0", "::"])
def test_a_wildcard_is_not_an_address(host: str) -> None:
    assert "is a wildcard" in Model(3, 1, 3).refusal(partial(planner.set_address, node=replace(node(2), host=host)))


def test_a_request_cannot_make_the_map_inconsistent() -> None:
    request = partial(planner.join, node=node(4, port=60000), zone="")
    assert "a port of node 'n4' is out of range" in Model(3, 1, 3).refusal(request)


def test_an_address_change_warns_about_a_running_node_and_about_loopback() -> None:
    model = Model(3, 1, 3)

    def warnings(host: str) -> str:
        return " ".join(model.submit(partial(planner.set_address, node=replace(node(2), host=host))).warnings)

    assert "n2 is running" in warnings("10.0.0.99")
    model.dead = {"n2"}
    assert warnings("10.0.0.7") == ""
    assert "loopback" in warnings("127.0.0.1")


def test_a_lost_majority_is_reported_before_remedies_that_need_one() -> None:
    model = Model(3, 1, 3)
    model.dead = {"n2", "n3"}
    for request in (remove("n2"), replace_node("n2", "n4"), replicas(5)):
        assert "shard 0 has no quorum" in model.refusal(request)


def test_a_plan_for_one_replica_warns_about_data_loss() -> None:
    assert "loses its keys" in " ".join(Model(3, 1, 3).submit(replicas(1)).warnings)


@pytest.mark.parametrize("evidence", ["down", "moved"])
def test_two_nodes_exchange_their_addresses_one_at_a_time(evidence: str) -> None:
    model = Model(3, 1, 3)
    first, second = (
        partial(planner.set_address, node=replace(node(number), id=name)) for name, number in (("n2", 3), ("n3", 2))
    )
    assert "if n3 has moved too, stop it" in model.refusal(first)
    model.dead = {"n3"} if evidence == "down" else set()
    view = model.view
    if evidence == "moved":
        view = ReportView(view.versions, {**view.reports, "n3": Report(moved_to=node(2))})
    plan, changed = first(model.map, view)
    assert "respkv node address n3" in plan.warnings[0]
    model.commit(changed)
    assert not any("also lists" in warning for warning in model.submit(second).warnings)
    assert [each.host for each in model.map.topology.nodes] == ["10.0.0.1", "10.0.0.3", "10.0.0.2"]
