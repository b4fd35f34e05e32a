"""Tests that every command route updates the per-shard command counts that leader placement uses."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from tests.sim.cluster import Sim

KEYS = [f"key:{number}" for number in range(64)]
SETS = [f"SET {key} value" for key in KEYS]
GETS = [f"GET {key}" for key in KEYS]


@pytest.fixture
def sim() -> Iterator[Sim]:
    # Leader placement would reset the counts, and a merged pipeline also counts for its coordinator.
    with Sim(nodes=1, shards=3, follow_clients=False, ordered_pipelines=False) as sim:
        yield sim


def counts_of(sim: Sim, bursts: list[list[str]], *, cluster_view: bool = False) -> list[int]:
    """Sends each burst as one pipeline, and returns the command count of each shard."""
    handles = sim["a"].core.handles
    for handle in handles:
        handle.traffic.take()
    before = [handle.traffic.total for handle in handles]
    with sim.connect("a", cluster_view=cluster_view) as wire:
        for burst in bursts:
            wire.send(*burst)
            for command in burst:
                assert not isinstance(wire.reply(), Exception), command
    assert all(handle.traffic.local[not cluster_view] == 0 for handle in handles)
    counts = [handle.traffic.take().total() for handle in handles]
    assert [handle.traffic.total - earlier for handle, earlier in zip(handles, before, strict=True)] == counts
    return counts


WAYS: list[Any] = [
    pytest.param([[command] for command in SETS], 64, id="SETs one by one"),
    pytest.param([SETS], 64, id="a pipeline of SETs"),
    pytest.param([[command] for command in GETS], 64, id="GETs one by one"),
    pytest.param([GETS], 64, id="a pipeline of GETs"),
    pytest.param([[command for two in zip(SETS, GETS, strict=True) for command in two]], 128, id="GETs behind SETs"),
    pytest.param([["INCR a", "STRLEN b", "PING", "INCR a", "APPEND b b"]], 4, id="other commands"),
    pytest.param([["MULTI", "INCR a", "STRLEN a", "INCR a", "EXEC"]], 1, id="a transaction"),
]


@pytest.mark.parametrize("cluster_view", [False, True])
@pytest.mark.parametrize(("bursts", "count"), WAYS)
def test_commands_are_counted_on_every_route(sim: Sim, bursts: list[list[str]], count: int, cluster_view: bool) -> None:
    asked = counts_of(sim, bursts, cluster_view=cluster_view)
    assert sum(asked) == count
    assert count < 64 or all(asked), "every shard must count its own commands"


def test_a_multi_shard_command_counts_once_per_shard(sim: Sim) -> None:
    assert counts_of(sim, [["MGET " + " ".join(KEYS), "MSET " + " 1 ".join(KEYS) + " 1"]]) == [2, 2, 2]
