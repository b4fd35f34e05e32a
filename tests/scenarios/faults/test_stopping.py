"""`respkv node prepare-stop` lets a node stop only when its shards can spare it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import pytest

from respkv.admin.client import parse_shards
from respkv.admin.overview import NodeStatus
from respkv.admin.stopping import Intent, Survey, Waiter
from respkv.admin.summary import check
from tests.scenarios.faults.lagging import withhold_entries, write
from tests.scenarios.faults.load import writing
from tests.sim.cluster import Sim

SPARED = "its shards keep a majority without it"


class Stops:
    """The waiters of a simulated cluster. `meanwhile` runs once, during the next pause of a waiter."""

    def __init__(self, sim: Sim, names: str = "abc") -> None:
        self.sim = sim
        self.intents = dict.fromkeys(names, Intent.STAYING)
        self.down: set[str] = set()
        self.fields: dict[str, dict[str, str]] = {}
        self.meanwhile: list[Callable[[], object]] = []
        self._waiters = {name: Waiter(self._survey, self._sleep) for name in names}

    def _sleep(self, seconds: float) -> None:
        if self.meanwhile:
            self.meanwhile.pop()()
        self.sim.run(min(seconds, 0.5))

    def _ask(self, name: str) -> NodeStatus:
        if name in self.down:
            return NodeStatus(f"{name}:1", name, "cannot connect")
        info = self.sim.info(name, "raft respkv membership") | self.fields.get(name, {})
        return NodeStatus(f"{name}:1", name, info=info, shards=parse_shards(info))

    def _survey(self) -> Survey:
        nodes, summary = check(lambda: list(map(self._ask, self.intents)), self.sim.run)
        return Survey(nodes, summary, {name: each for name, each in self.intents.items() if name not in self.down})

    def kill(self, name: str) -> None:
        self.down.add(name)
        self.sim.kill(name)
        self.sim.run(3)

    def attempt(self, name: str) -> str:
        """Returns the verdict, or the obstacle."""
        obstacles: list[str] = []
        verdict = self._waiters[name].attempt(name, partial(self.intents.__setitem__, name), obstacles.append)
        return verdict or obstacles[-1]


def test_a_node_waits_until_another_has_returned_and_caught_up() -> None:
    with Sim(shards=2) as sim:
        stops = Stops(sim)
        stops.kill("c")
        write(sim, 1)
        assert stops.attempt("a") == "shard 0 needs a for its majority: c is down"
        entries = withhold_entries(sim, 1)
        sim.start("c")
        stops.down.clear()
        sim.run(3)
        assert stops.attempt("a").endswith("c is not ready")
        entries.release()
        sim.run(3)
        with writing(sim, "ab"):
            assert stops.attempt("a") == SPARED


def test_a_lagging_voter_holds_back_the_others_but_not_itself() -> None:
    with Sim(shards=2) as sim:
        sim.run(0.5)
        withhold_entries(sim, 1)
        write(sim, 1)
        assert Stops(sim).attempt("b") == "shard 1 needs b for its majority: c is catching up"
        assert Stops(sim).attempt("c") == SPARED


@pytest.mark.parametrize(
    ("fields", "fault"),
    [
        ({"search_indexing": "1"}, "is building search indexes"),
        ({"degraded_reason": "the disk is low"}, "is degraded"),
        ({"shard0": "role=follower,corrupt=1"}, "waits for a repair"),
    ],
)
def test_an_impaired_replica_does_not_count(fields: dict[str, str], fault: str) -> None:
    with Sim() as sim:
        sim.run(0.5)
        stops = Stops(sim)
        stops.fields["c"] = fields
        assert stops.attempt("b").endswith(f": c {fault}")


def test_a_failure_during_the_pause_is_noticed() -> None:
    with Sim() as sim:
        sim.run(0.5)
        stops = Stops(sim)
        stops.meanwhile.append(partial(stops.kill, "c"))
        assert (stops.attempt("a").endswith("c is down"), stops.intents["a"]) == (True, Intent.WAITING)


def test_two_nodes_take_turns() -> None:
    with Sim() as sim:
        sim.run(0.5)
        stops, second = Stops(sim), []
        stops.meanwhile.append(lambda: second.append(stops.attempt("b")))
        assert (stops.attempt("a"), second) == (SPARED, ["shard 0 needs b for its majority: a is about to stop"])


def test_all_nodes_stop_together_only_if_none_is_down() -> None:
    with Sim() as sim:
        sim.run(0.5)
        stops = Stops(sim)
        stops.intents |= {"a": Intent.LEAVING, "b": Intent.WAITING}
        stops.meanwhile.append(partial(stops.kill, "a"))
        assert stops.attempt("c") == "all nodes are stopping"
        assert stops.attempt("b").endswith("a is down, c is about to stop")


def test_a_spare_that_is_down_does_not_keep_all_others_from_stopping() -> None:
    with Sim(4) as sim:
        stops = Stops(sim, "abcd")
        stops.kill("d")
        stops.intents |= {"a": Intent.LEAVING, "b": Intent.WAITING}
        assert stops.attempt("c") == "all nodes are stopping"


def test_five_replicas_spare_two() -> None:
    with Sim(5, replicas=5) as sim:
        stops = Stops(sim, "abcde")
        stops.kill("e")
        assert stops.attempt("a") == SPARED
        assert stops.attempt("b").endswith("a is about to stop, e is down")


def test_a_single_node_does_not_wait() -> None:
    with Sim(1, replicas=1) as sim:
        sim.run(0.5)
        assert Stops(sim, "a").attempt("a").startswith("with fewer than three replicas")


def test_the_other_voters_must_reach_each_other() -> None:
    with Sim() as sim:
        sim.run(0.5)
        leader = sim.leader(0)
        sim.partition(*(leader + other for other in "abc" if other != leader))
        sim.run(10)
        assert Stops(sim).attempt(leader).endswith("the other voters are not connected to each other")
