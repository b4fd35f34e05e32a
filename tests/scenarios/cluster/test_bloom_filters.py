"""No added item of a Bloom filter is reported absent after a fault, and uncached pages are fetched together."""

from random import Random

import pytest

from respkv.constants.tunables import Tunables
from respkv.keyspace.system import PAGES_BUCKET
from tests.sim import cold
from tests.sim.cluster import Sim
from tests.sim.faults.corruption import corrupt, settle, wait_intact
from tests.sim.storage import SMALL_FILES
from tests.support.replies import error

each_engine = pytest.mark.parametrize("engine", ["bitcask", "rocksdb"])
ITEMS = " ".join(f"i{number}" for number in range(100))


def pages(sim, name="a"):
    return sum(replica.engine.bucket_size(PAGES_BUCKET) for replica in sim[name].replicas.values())


@pytest.mark.slow
@pytest.mark.sample(1)
@each_engine
def test_growing_filters_survive_a_failover_during_a_migration_and_a_power_loss(engine):
    with Sim(nodes=3, shards=1, engine=engine, tunables=Tunables(migration_probed_pages_max=20)) as sim:
        keys = {f"{{b}}{each}": each for each in ("100", "100000", "10 EXPANSION 9000", "40 EXPANSION 9000")}
        added = []

        def add(name):
            added.extend(items := [f"{len(added)}:{number}" for number in range(4)])
            for reply in sim.connect(name).pipeline(*(["BF.MADD", key, *items] for key in keys)):
                assert set(reply) <= {0, 1}

        for key, parameters in keys.items():
            assert sim.call("a", ["BF.RESERVE", key, "0.0001", *parameters.split()]) == b"OK"
        add("b")
        sim.operate("ADD-SHARD 1", wait=False)
        sim.run_until("part_proposed")
        add("b")
        sim.kill("a")
        sim.leader(0)
        sim.rejoin("a")
        while len(added) < 60 or not sim.shard_of("{b}"):
            add("c")
            sim.run(0.05)
        sim.wait_for_change()
        add("a")
        sim.restart("abc", power=True)
        sim.wait_ready()
        for key in keys:
            assert sim.call("c", ["BF.MEXISTS", key, *added, "absent"]) == [1] * len(added) + [0]
            assert sim.call("c", ["BF.CARD", key]) == len(added)
        sim.assert_replicas_equal()
        sim.call("a", ["DEL", *keys])
        sim.run_until(lambda: not pages(sim), "the pages are removed", 60)


def test_a_filter_works_through_a_follower_in_scripts_and_across_shards():
    with Sim(nodes=3, shards=2) as sim:
        (first,), (second,), wire = sim.keys_of_shard(0), sim.keys_of_shard(1), sim.connect("c")
        lines = f"BF.INSERT {first} CAPACITY 9000 ITEMS a", f"BF.INSERT {second} CAPACITY 1 NONSCALING ITEMS a b"
        wire.pipeline("HELLO 3", "MULTI", *lines)
        assert wire.raw("EXEC") == b"*2\r\n*1\r\n#t\r\n*2\r\n#t\r\n-ERR non scaling filter is full\r\n"
        assert wire(f"RENAME {first} {second}") == b"OK"
        script = "return {redis.call('BF.ADD', KEYS[1], 'a'), redis.call('BF.MADD', KEYS[1], 'a', 'b')}"
        assert wire(["EVAL", script, "1", second]) == [0, [0, 1]]
        assert wire.raw(f"BF.INFO {second} CAPACITY") == b"%1\r\n+Capacity\r\n:9000\r\n"
        assert sim.client("c").bf().info(second).insertedNum == 2
        sim.run(3)
        applied = sim.replica("b", 1).engine.applied
        assert wire.raw(f"BF.ADD {second} b") == b"#f\r\n"
        assert sim.replica("b", 1).engine.applied == applied
        wire(f"PEXPIRE {second} 100")
        sim.run_until(lambda: not pages(sim), "the pages are removed")


@pytest.mark.slow
@pytest.mark.parametrize("corrupted", ["a", "abc"])
def test_a_corrupt_page_is_repaired_or_an_error_but_never_zeros(corrupted):
    with Sim(nodes=3, shards=1, engine="bitcask", read_cache_bytes=0, **SMALL_FILES) as sim:
        noise = Random(1).randbytes(200)
        sim.connect("a").pipeline("BF.RESERVE k 0.01 9000", ["BF.LOADCHUNK", "k", "5000", noise], f"BF.MADD k {ITEMS}")
        settle(sim)
        corrupt(sim, corrupted, noise[100:104])
        sim.replica("a").machine.db.pages.clear()
        reply = sim.call("a", f"BF.MEXISTS k {ITEMS}")
        if corrupted == "a":
            assert reply == [1] * 100
        else:
            assert "corrupt" in error(reply)
            assert "corrupt" in error(sim.call("a", f"BF.MADD k {ITEMS.upper()}"))
            assert (sim.call("a", "BF.CARD k"), sim.call("a", "DEL k")) == (100, 1)
        wait_intact(sim)


@pytest.mark.slow
@each_engine
def test_uncached_pages_are_fetched_together_while_other_clients_are_served(engine):
    with Sim(nodes=1, shards=1, engine=engine, segment_bytes=8 << 20) as sim:
        chunk = Random(1).randbytes(400_000)
        sim.connect("a").pipeline("BF.RESERVE k 0.01 300000", ["BF.LOADCHUNK", "k", "400001", chunk])
        cold.set_latency(sim, 0.1)
        for commands in (
            [f"BF.MEXISTS k {ITEMS}"],
            [f"BF.EXISTS k {item}" for item in ITEMS.split()],
            ["BF.SCANDUMP k 1"],
            ["DUMP k"],
            [["EVAL", "return redis.call('BF.MADD', KEYS[1], unpack(ARGV))", "1", "k", *ITEMS.upper().split()]],
            [f"BF.ADD k {item}" for item in ITEMS.split()],
        ):
            cold.evict(sim)
            sim.call("a", "SET cached 1"), sim.call("a", "GET cached")
            began, wire = sim.world.now, sim.send("a", *commands)
            sim.run(0.15)
            assert sim.call("a", "GET cached") == b"1"
            assert sim.world.now - began < 0.19
            assert not any(isinstance(reply, Exception) for reply in wire.replies(len(commands)))
            assert sim.world.now - began < 1.5, commands[0]  # one by one, the 100 pages would take 10 s


def test_filters_are_evicted():
    with Sim(nodes=1) as sim:
        sim.call("a", "CONFIG SET max-data-bytes 200000 maxmemory-policy allkeys-lru")
        for key in map(str, range(20)):
            lines = f"BF.RESERVE {key} 0.01 20000", ["BF.LOADCHUNK", key, "20001", "x" * 20_000]
            assert sim.connect("a").pipeline(*lines) == [b"OK", b"OK"]
            sim.run(0.2)
        assert 5 < sim.call("a", "DBSIZE") < 10
