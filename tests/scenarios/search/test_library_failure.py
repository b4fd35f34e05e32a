"""Clusters in which some nodes cannot load the search libraries."""

from __future__ import annotations

from collections import UserDict
from typing import Any
from unittest.mock import patch

import pytest

from respkv.search import libraries
from tests.scenarios.search.support import CREATE, RED, add_red, indexes_of, red
from tests.sim.cluster import Sim

REASON = "numpy cannot be loaded"


class FailuresOn(UserDict):
    """Replaces the failures of the process, which all simulated nodes share."""

    def __init__(self, sim: Sim, names: str) -> None:
        self._sim, self._names = sim, names

    @property
    def data(self) -> dict[Any, str]:
        is_affected = any(self._sim.world.current is self._sim[name] for name in self._names)
        return {libraries._BASE: REASON} if is_affected else {}


def test_a_leader_without_the_libraries_gives_way_while_there_is_an_index(monkeypatch) -> None:
    with Sim(shards=1) as sim:
        monkeypatch.setattr(libraries, "_failures", FailuresOn(sim, "a"))
        keys = add_red(sim, 3)
        sim.run(2)
        assert sim.call("a", CREATE) == b"OK"
        sim.run_until(lambda: sim.leaders in "bc")
        sim.run(20)
        assert sim.leader(0) != "a"
        assert red(sim, "a") == red(sim, "b") == keys
        assert [sim.info(name, "search")["search_library_failure"] for name in "ab"] == [REASON, ""]
        sim.call("a", "FT.DROPINDEX docs")
        sim.run_until(lambda: sim.leaders == "a")


@pytest.mark.slow
def test_a_cluster_without_the_libraries_keeps_its_leader_and_can_add_a_shard(monkeypatch) -> None:
    with Sim(shards=1) as sim:
        monkeypatch.setattr(libraries, "_failures", FailuresOn(sim, "abc"))
        elections = len(sim.events("leader_elected"))
        sim.call("a", CREATE)
        add_red(sim, 20)
        sim.run(10)
        assert len(sim.events("leader_elected")) == elections
        sim.operate("ADD-SHARD 1")
        assert REASON in str(sim.call("b", RED))
        assert (sim.call("b", "DBSIZE"), indexes_of(sim, "a").has_work) == (20, False)


def test_a_probe_that_delays_an_entry_is_announced() -> None:
    with Sim(nodes=1) as sim:
        sim.call("a", CREATE)
        sim.run(0.2)
        indexes, field = indexes_of(sim, "a"), "v VECTOR FLAT 6 TYPE INT8 DIM 2 DISTANCE_METRIC L2"
        assert indexes._announce_stall == sim.replica("a").machine.settings.announce_stall
        with (
            patch.object(libraries, "_was_tried", lambda group: group is libraries._BASE),
            patch.object(indexes, "_announce_stall") as announce,
        ):
            assert sim.call("a", f"FT.ALTER docs SKIPINITIALSCAN SCHEMA ADD {field}") == b"OK"
        announce.assert_called_once()
