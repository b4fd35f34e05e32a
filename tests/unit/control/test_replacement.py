"""Which lost nodes are replaced, by which nodes, and what an operator is told otherwise."""

from __future__ import annotations

from functools import partial

import msgspec
import pytest

from respkv.cluster.reports import Size
from respkv.control.planning import planner, replacement
from tests.unit.control.model import Model

REVIEW = partial(replacement.review, may_begin=True)
SIZE = Size(10, 10, 10)
AMPLE = Size(1000, 1000, 1000)


def lose(model: Model, *names: str) -> Model:
    """Makes these nodes lost. All others have ample room."""
    model.dead = set(names)
    sizes = dict.fromkeys(range(len(model.map.placement)), SIZE)
    for name in model.map.node_ids:
        model.reported[name] = {"replace_after_s": 1800, "lost": names, "room": AMPLE, "sizes": sizes}
    return model


def placement(model: Model) -> list[str]:
    return [" ".join(sorted(replicas)) for replicas in model.map.placement]


def outlook(model: Model, name: str = "n3") -> str:
    """Checks that nothing begins, and returns what the status says about the node."""
    assert model.submit(REVIEW).state == "done"
    return next(node.outlook for node in model.status.nodes if node.id == name)


def test_the_replicas_are_spread_over_the_spares_and_the_node_stays_a_member() -> None:
    model = lose(Model(3, shards=2, replicas=3, spare=2), "n3")
    assert model.run(REVIEW).title == "replace the replicas of n3"
    assert sorted(placement(model)) == ["n1 n2 n4", "n1 n2 n5"]
    assert outlook(model).startswith("n3 holds no replica")


def test_lost_nodes_are_replaced_one_at_a_time() -> None:
    model = lose(Model(5, shards=1, replicas=5, spare=2), "n2", "n3")
    model.submit(REVIEW)
    assert "because `replace the replicas of n2` is running" in outlook(model)
    model.finish()
    model.run(REVIEW)
    assert placement(model) == ["n1 n4 n5 n6 n7"]


def test_a_shard_never_loses_a_zone() -> None:
    zones = {"n1": "a", "n2": "b", "n3": "c", "n4": "a", "n5": "c"}
    model = lose(Model(3, shards=2, replicas=3, spare=1, zones=zones), "n3")
    assert "the other nodes are in zones that its shards already use: start it, or add a node" in outlook(model)
    model = lose(Model(3, shards=2, replicas=3, spare=2, zones=zones), "n3")
    model.run(REVIEW)
    assert placement(model) == ["n1 n2 n5"] * 2


def test_a_cluster_in_one_zone_replaces_nodes() -> None:
    model = lose(Model(3, shards=1, replicas=3, spare=1, zones={f"n{n}": "a" for n in range(1, 5)}), "n3")
    model.run(REVIEW)
    assert placement(model) == ["n1 n2 n4"]


@pytest.mark.parametrize("resource", Size._fields)
def test_only_as_many_replicas_move_as_fit_together(resource: str) -> None:
    model = lose(Model(3, shards=3, replicas=3, spare=1), "n3")
    model.reported["n4"]["room"] = AMPLE._replace(**{resource: 25})
    model.run(REVIEW)
    assert placement(model) == ["n1 n2 n4", "n1 n2 n4", "n1 n2 n3"]
    model.reported["n4"]["room"] = AMPLE._replace(**{resource: 5})
    assert "lack the disk space or memory" in outlook(model)


def test_nothing_begins_until_most_nodes_have_waited_and_all_have_measured() -> None:
    model = lose(Model(3, shards=1, replicas=3, spare=1), "n3")
    model.reported["n4"] |= {"lost": (), "room": None}
    assert "move to n4, if they fit, once it has been down for 1800 s" in outlook(model)
    model.reported["n4"]["room"], model.reported["n2"]["lost"] = AMPLE, ()
    assert outlook(model).endswith("run `respkv node remove n3`, which moves its replicas now")
    model.reported["n2"]["lost"] = ("n3",)
    assert model.submit(REVIEW).state == "new"


def test_a_node_that_does_not_report_the_option_turns_it_off() -> None:
    model = lose(Model(3, shards=1, replicas=3, spare=1), "n3")
    model.reported["n2"] = {}
    assert "cluster-replace-after is 0 or unsupported on n2" in outlook(model)


@pytest.mark.parametrize(
    ("founders", "spare", "dead", "reason"),
    [
        (3, 4, "n2 n3", "shard 0 has no quorum, because n2, n3 are down"),
        (5, 0, "n2 n3", "2 of 5 nodes are down, which looks like a network partition"),
        (3, 5, "n3 n4 n5 n6", "4 of 8 nodes are down, which looks like a network partition"),
    ],
)
def test_nothing_begins_during_an_outage(founders: int, spare: int, dead: str, reason: str) -> None:
    model = lose(Model(founders, shards=1, replicas=founders, spare=spare), *dead.split())
    assert reason in outlook(model).replace("n3, n2", "n2, n3")


@pytest.mark.parametrize(("dead", "full", "reason"), [
    ("", "", "n3 has returned"),
    ("n3 n4", "", "n4, which was to get a replica, is down"),
    ("n3", "its disk is full", "shard 0 has no room on n4, because its disk is full"),
    ("n3 n5 n6", "", "3 of 6 nodes are down, which looks like a network partition"),
])  # fmt: skip
def test_a_replacement_stops_by_itself_and_may_begin_again(dead: str, full: str, reason: str) -> None:
    model = lose(Model(3, shards=1, replicas=3, spare=3), "n3")
    model.submit(REVIEW)
    model.step()
    model.dead, model.reported["n4"]["no_room"] = set(dead.split()), full
    assert model.submit(REVIEW).lines == (reason,)
    model.step()
    model.finish()
    assert placement(model) == ["n1 n2 n3"]
    assert lose(model, "n3").submit(REVIEW).state == "new"


@pytest.mark.parametrize(("dead", "kept"), [("", "n1 n2 n3"), ("n3", "n1 n2 n4"), ("n3 n4", "n1 n2 n3")])
def test_a_rollback_keeps_the_replica_count_if_the_node_has_returned_without_its_data(dead: str, kept: str) -> None:
    model = lose(Model(3, shards=1, replicas=3, spare=1), "n3")
    model.submit(REVIEW)
    model.step()
    model.voters[0] = ("n1", "n2")
    lose(model).submit(REVIEW)
    lose(model, *dead.split()).step()
    assert placement(model) == [kept]


@pytest.mark.parametrize("change", [REVIEW, partial(planner.remove, node="n3")])
def test_a_cancellation_lasts_until_the_node_returns(change: planner.Request) -> None:
    model = lose(Model(3, shards=1, replicas=3, spare=1), "n3")
    model.submit(change)
    model.run(partial(planner.cancel, rolls_back=False))
    assert "because that was cancelled" in outlook(model)
    lose(model).submit(REVIEW)
    assert "cancelled_replacements" not in msgspec.msgpack.decode(model.map.to_bytes())
    assert lose(model, "n3").submit(REVIEW).state == "new"


def test_a_replacement_that_is_stopping_by_itself_can_still_be_cancelled_for_good() -> None:
    model = lose(Model(3, shards=1, replicas=3, spare=2), "n3")
    model.submit(REVIEW)
    lose(model, "n3", "n4").submit(REVIEW)
    model.run(partial(planner.cancel, rolls_back=False))
    assert "because that was cancelled" in outlook(model)


def test_only_a_request_to_remove_the_lost_node_takes_over() -> None:
    model = lose(Model(3, shards=2, replicas=3, spare=1), "n3")
    model.submit(REVIEW)
    model.step()
    assert "another change is running" in model.refusal(partial(planner.remove, node="n2"))
    model.submit(partial(planner.replace_node, old="n3", new="n4"))
    assert str(model.step()).startswith("shard 0: "), "the step that had begun is awaited"
    model.finish()
    assert (placement(model), model.map.removed) == (["n1 n2 n4"] * 2, ("n3",))
