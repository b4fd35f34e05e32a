"""Whether leaders gather, on links of any length and beside other clients. They never move back and forth."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

import pytest

from respkv.constants.tunables import Tunables
from respkv.shard.pipeline.leading.round_load import ROUND_TRIP_S_MIN
from tests.scenarios.cluster.gathering import COUNT, moves
from tests.scenarios.faults.load import POLL_S, Client, Round, running
from tests.sim.cluster import Sim

QUICK = Tunables(
    placement_busy_per_s=100,
    placement_sample_every_s=0.5,
    placement_lasting_s=1,
    placement_backoff_s=0.5,
    placement_tenure_min_s=0.5,
)
SYNC_S = 0.0005
GATHERED = [(1, "a"), (2, "a")]
pytestmark = [pytest.mark.slow, pytest.mark.parametrize("round_trip_ms", [70, 10, 1, 0.1])]


class Paced(Client):
    """Begins a round every `period_s`, or as soon as the last one has ended. Its keys are one on each shard."""

    period_s = 0.0

    def __init__(self, sim: Sim, node: str, period_s: float) -> None:
        super().__init__(sim, node, type(self).__name__)
        self.period_s = period_s
        self.keys = [sim.keys_of_shard(shard, prefix=self.name)[0] for shard in range(3)]
        self._due_at = 0.0

    def burst(self, _seconds: float) -> None:
        super().burst(float("inf"))

    def _begin(self, pause: int) -> None:
        if (wait_s := self._due_at - self._sim.world.now) > 0:
            self._later(max(wait_s, POLL_S), self._begin, pause)
        else:
            self._due_at = self._sim.world.now + self.period_s
            super()._begin(pause)


class Scripting(Paced):
    """Calls shards 1 and 2 in turn, as often as leaders at a distance of `round_trip_s` allow."""

    def __init__(self, sim: Sim, round_trip_s: float) -> None:
        self._calls = max(10, round(0.1 / round_trip_s))
        super().__init__(sim, "a", 2 * self._calls * round_trip_s)

    def round(self) -> Round:
        assert (yield [("EVAL", COUNT, 0, self._calls, *self.keys[1:])]) == [self._calls * (self.acks + 1)]
        self.acks += 1


class Pipelining(Paced):
    """Sends pipelines that change the shard with each command, so that each is merged."""

    def round(self) -> Round:
        assert (yield [("INCR", key) for key in self.keys] * 2)[-1] == 2 * (self.acks + 1)
        self.acks += 1


class Loading(Paced):
    """Writes to shard 1. It is much faster when that is not held."""

    def round(self) -> Round:
        assert set((yield [("SET", self.keys[1], 1)] * 300)) == {b"OK"}
        self.acks += 1


class ClusterReading(Paced):
    """A cluster client that reads 2,000 keys a second from the leader of shard 1."""

    def __init__(self, sim: Sim) -> None:
        super().__init__(sim, "b", 0.1)
        self.cluster_view, self.keys = True, sim.keys_of_shard(1)

    def round(self) -> Round:
        if (yield [("GET", *self.keys)] * 200)[-1:] == [None]:
            self.acks += 1
        elif (leader := self._sim.leaders[1]) != "-":
            self.node = leader
            self.disconnect()


@contextmanager
def cluster(round_trip_ms: float) -> Iterator[Sim]:
    sim = Sim(shards=3, tunables=QUICK, start=False)
    sim.world.parameters = replace(sim.world.parameters, latency_s=(round_trip_ms / 2000,) * 2, sync_s=(SYNC_S,) * 2)
    with sim:
        sim.world.start()
        sim.wait_ready()
        yield sim


def wait_for_leaders(sim: Sim, names: str) -> None:
    sim.run_until(lambda: sim.leaders == names, f"the leaders are {names}", seconds=12)


@pytest.mark.sample(4)
@pytest.mark.parametrize("beside", ["nothing", "loader", "cluster client", "both"])
def test_scripts_gather_the_leaders_once(round_trip_ms, beside):
    with cluster(round_trip_ms) as sim:
        clients: list[Client] = [Scripting(sim, max(round_trip_ms / 1000, ROUND_TRIP_S_MIN))]
        clients += [Loading(sim, "b", 0.1)] * (beside in ("loader", "both"))
        clients += [ClusterReading(sim)] * (beside in ("cluster client", "both"))
        with running(sim, clients, acks=1):
            wait_for_leaders(sim, "aaa")
            sim.run(5)
            assert moves(sim) == GATHERED


@pytest.mark.sample(1)
def test_merged_pipelines_gather_the_leaders_of_idle_shards_and_give_way_to_cluster_clients(round_trip_ms):
    with cluster(round_trip_ms) as sim, running(sim, [Pipelining(sim, "a", 0.03)], acks=1):
        wait_for_leaders(sim, "aaa")
        with running(sim, [ClusterReading(sim)], acks=1):
            wait_for_leaders(sim, "aba")
            sim.run(5)
            assert moves(sim) == sorted([*GATHERED, (1, "b")])


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    "other", [ClusterReading, lambda sim: Loading(sim, "b", 0.1)], ids=["cluster client", "loader"]
)
def test_merged_pipelines_leave_a_busy_leader_where_it_is(round_trip_ms, other):
    with cluster(round_trip_ms) as sim, running(sim, [other(sim), Pipelining(sim, "a", 0.03)], acks=1):
        sim.run(5)
        assert moves(sim) == [(2, "a")]
