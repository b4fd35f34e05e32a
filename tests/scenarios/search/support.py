"""One small index, and ways to fill, query and delay it."""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from typing import Any

from msgspec.structs import replace

from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.search.libraries import MODULES
from respkv.shard.state.indexes import Indexes
from tests.sim.cluster import Sim
from tests.sim.executions import slow_down
from tests.sim.replica import SimReplica

CREATE = "FT.CREATE docs PREFIX 1 doc: SCHEMA color TAG size NUMERIC"
RED = "FT.SEARCH docs @color:{red} NOCONTENT LIMIT 0 1000"
SMALL_STEPS = replace(DEFAULT_TUNABLES, index_step_keys=2, index_pending_keys_max=10)

for _name in MODULES:  # a node announces the first import, which would make a scenario depend on the earlier ones
    import_module(_name)


def found(reply: Any) -> list[str]:
    """The sorted keys in the reply to a query such as `RED`."""
    assert isinstance(reply, list), reply
    assert reply[0] == len(reply) - 1
    return sorted(key.decode() for key in reply[1:])


def red(sim: Sim, through: str = "a") -> list[str]:
    return found(sim.call(through, RED))


def add_red(sim: Sim, count: int, prefix: str = "doc:") -> list[str]:
    """Writes red documents, and returns their sorted keys."""
    keys = sorted(f"{prefix}{number}" for number in range(count))
    assert sim.connect(sim.running[0]).pipeline(*(f"HSET {key} color red" for key in keys)) == [1] * count
    return keys


def indexes_of(sim: Sim, name: str, shard: int = 0) -> Indexes:
    return sim.replica(name, shard).machine.indexes


def stall_indexing(sim: Sim, name: str, shard: int = 0) -> Callable[[], None]:
    """Stops a replica's background indexing until the returned function is called."""
    indexes = indexes_of(sim, name, shard)
    indexes.advance = lambda: None
    return lambda: delattr(indexes, "advance")


def slow_down_queries(replica: SimReplica) -> None:
    """Makes each check of a query end a time slice."""
    slow_down(replica, lambda: True)
    replica.machine.slow_queries.suspender.now = replica.machine.suspender.now
