"""The model of cold reads, on which scenarios and seeded runs rely."""

import pytest

from tests.sim import cold
from tests.sim.checks.invariants import Broken
from tests.sim.cluster import Sim


@pytest.fixture(params=["bitcask", "bitcask without probes", "rocksdb"])
def sim(request):
    with Sim(nodes=1, engine=request.param.split()[0]) as sim:
        if request.param.endswith("probes"):
            cold.refuse_probes(sim)
        for command in ("SET key value", "HSET hash field value", "GET key"):
            sim.call("a", command)
        sim.run(1)
        yield sim


def test_evicted_data_is_read_from_the_disk_once(sim):
    cold.evict(sim, page_bytes=1)
    cold.set_latency(sim, 0.25)
    began_at = sim.world.now
    assert [sim.call("a", command) for command in ("GET key", "HGET hash field") * 2] == [b"value"] * 4
    assert sim.world.now - began_at == pytest.approx(0.5, abs=0.05)
    assert (cold.counts(sim, "a").requests, cold.counts(sim, "a").blocking) == (2, {})


def test_a_hanging_read_ends_when_it_is_released(sim):
    cold.evict(sim)
    cold.hang(sim)
    waiting = sim.send("a", "GET key")
    sim.run(1)
    assert cold.counts(sim, "a").requests == 0
    cold.release(sim)
    assert waiting.reply() == b"value"


def test_an_engine_that_cannot_probe_blocks_once(sim):
    cold.evict(sim, page_bytes=1, is_noticed=False)
    assert sim.call("a", "GET key") == sim.call("a", "HGET hash field") == b"value"
    assert cold.counts(sim, "a").blocking.total() == (0 if sim.replica("a").engine.fetcher.can_probe else 1)


def test_an_unlisted_blocking_read_fails_the_run(sim):
    cold.evict(sim)
    sim.act("a", lambda: sim.replica("a").engine.get(b"key"))
    with pytest.raises(Broken, match="a blocks on an unlisted read"):
        sim.run(0)
