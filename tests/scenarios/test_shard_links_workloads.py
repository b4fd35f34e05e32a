"""The workloads of the `shard-links` benchmark succeed on three shards, and span them unless they have a hash tag."""

import pytest

from tests.bench.shard_links import SCRIPT_KEYS, SCRIPTS, WORKLOADS
from tests.bench.wire import check
from tests.sim.cluster import Sim


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name, workload in WORKLOADS.items() if workload.command])
def test_a_workload_needs_a_round_unless_it_has_a_hash_tag(name):
    with Sim(shards=3) as sim:
        sim.world.network.latency_s = (0.0001, 0.0001)

        def rounds() -> int:
            return int(sim.info("a")["cross_shard_rounds"])

        wire = sim.connect("a")
        for script in SCRIPTS.values():
            wire(["SCRIPT", "LOAD", script])
        check(wire.pipeline(*(f"SET key:{number:012d} v" for number in range(SCRIPT_KEYS))))
        before = rounds()
        for step in WORKLOADS[name].command.replace("%c", "key:000000000000").split(" ; "):
            check(wire(step))
        assert bool(rounds() - before) != name.endswith("-tagged")
