"""A read that is too slow to be served outside an execution does not make other clients' writes wait for the disk."""

from contextlib import contextmanager
from itertools import count
from types import SimpleNamespace

import pytest

from respkv.constants.tunables import Tunables
from respkv.keyspace.suspension import SLICE_S
from respkv.shard.pipeline.leading import cold_batches
from tests.sim import cold
from tests.sim.cluster import Sim

LATENCY_S = 0.05  # far above that of links and syncs
CHECK_S = 0.001
NUMBERS = [str(number) for number in range(400)]
PAIRS = " ".join(f"{number} {number}" for number in NUMBERS)
SOME = " ".join(NUMBERS[::4])
FILL = [
    f"HSET H {PAIRS}", f"ZADD Z {PAIRS}", ["RPUSH", "L", *NUMBERS], ["SADD", "S", *NUMBERS], f"SADD few {SOME}",
    *(f"XADD X {number}-1 a b" for number in NUMBERS[:200]), f"MSET {PAIRS}", f"JSON.SET j $ [{','.join(NUMBERS)}]",
]  # fmt: skip
SCAN = "ZRANGEBYSCORE Z 5 395"
SCRIPT = "local n = 0 for key = 0, 59 do n = n + redis.call('GET', key) end return n"
READS = [
    SCAN, f"HMGET H {SOME}", f"HTTL H FIELDS 100 {SOME}", "HGETALL H", "HSCAN H 0 COUNT 300", f"SMISMEMBER S {SOME}",
    "SINTERCARD 2 few S", f"ZMSCORE Z {SOME}", "ZRANGE Z 0 -1", "ZRANGE Z 390 5 BYSCORE REV", "LRANGE L 0 -1",
    "LPOS L none", "XRANGE X 5 190", "XREVRANGE X + -", ["MGET", *NUMBERS], "JSON.GET j", ["EVAL_RO", SCRIPT, 0],
]  # fmt: skip


@contextmanager
def slow_cluster(engine="bitcask", nodes=1):
    """A cluster whose leader takes `CHECK_S` of a command's time slice for each page."""
    with Sim(nodes=nodes, shards=1, engine=engine, tunables=Tunables(page_items_max=8, slow_arguments=300)) as sim:
        sim.connect("a").pipeline(*FILL)
        sim.replica("a").machine.suspender.now = count(step=CHECK_S).__next__
        cold.set_latency(sim, LATENCY_S)
        yield sim


def evict(sim):
    sim.wait_caught_up()
    cold.evict(sim, page_bytes=1)
    sim.call("a", "INCR hot")
    sim.wait_caught_up()


def longest_write_s(sim, reader, through="a"):
    """Increments a cached key until `reader` has a reply."""
    writer, longest_s = sim.connect(through), 0.0
    for _ in range(1000):
        sim.run(LATENCY_S / 3)
        began_at = sim.world.now
        assert writer("INCR hot") > 0
        longest_s = max(longest_s, sim.world.now - began_at)
        if reader.has_reply:
            return longest_s
    raise AssertionError("the read does not end")


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("engine", "nodes", "reads"),
    [
        ("bitcask", 1, [SCAN]),
        pytest.param("bitcask", 1, READS, marks=pytest.mark.slow),
        pytest.param("rocksdb", 1, READS, marks=pytest.mark.slow),
        pytest.param("bitcask", 3, READS[:3], marks=pytest.mark.slow),
    ],
)
def test_writes_do_not_wait_for_the_disk_reads_of_a_slow_read(engine, nodes, reads):
    with slow_cluster(engine, nodes) as sim:
        through = sim.running[-1]
        for command in reads:
            expected = sim.call("a", command)
            assert not isinstance(expected, Exception)
            evict(sim)
            reader = sim.send(through, command)
            assert longest_write_s(sim, reader, through) < LATENCY_S / 2, command
            assert reader.reply() == expected, command


def test_a_preempted_read_keeps_its_place_among_the_writes_of_its_client():
    with slow_cluster() as sim:
        evict(sim)
        reader = sim.send("a", "INCR own", "ZADD Z 200.5 before", SCAN, "ZADD Z 200.5 after", "INCR own")
        longest_write_s(sim, reader)
        first, _, members, _, second = (reader.reply() for _ in range(5))
        assert (first, b"before" in members, b"after" in members, second) == (1, True, False, 2)


def test_a_scan_is_preempted_far_less_often_than_it_has_pages():
    with slow_cluster() as sim:
        sim.call("a", ["RPUSH", "long", *NUMBERS * 5])
        sim.replica("a").machine.suspender.now = lambda: 0.0
        evict(sim)
        began_at, reader = sim.world.now, sim.send("a", "INCR own", "LPOS long none")
        assert longest_write_s(sim, reader) < LATENCY_S / 2
        assert sim.world.now - began_at < 50 * LATENCY_S  # it has over 250 pages


def test_a_read_whose_data_does_not_fit_into_memory_ends(monkeypatch):
    monkeypatch.setattr(cold_batches, "PREEMPTED_S_MAX", 0.01)
    with slow_cluster() as sim:
        expected = sim.call("a", ["EVAL_RO", SCRIPT, 0])
        evict(sim)
        reader, writer = sim.send("a", "INCR own", ["EVAL_RO", SCRIPT, 0]), sim.connect("a")
        for _ in range(100):
            if not reader.has_reply:
                sim.run(LATENCY_S * 2.5)
                writer("SET new 1")
                cold.evict(sim, page_bytes=1)
        assert reader.has_reply
        assert (reader.reply(), reader.reply()) == (1, expected)


def test_a_prefetch_decodes_pages_only_for_one_time_slice_per_loop_iteration(monkeypatch):
    with slow_cluster() as sim:
        machine, loop = sim.replica("a").machine, sim["a"].loop
        load, loads, rows = machine.db.pages._load, [], [0]

        def load_slowly(*args):
            page = load(*args)
            loads.append(page)
            rows[-1] += 1
            loop.call_soon(rows.append, 0)
            return page

        evict(sim)
        monkeypatch.setattr(machine.db.pages, "_load", load_slowly)
        monkeypatch.setattr(machine, "clock", SimpleNamespace(now=lambda: len(loads) * SLICE_S / 4))
        assert sim.call("a", f"HMGET H {SOME}") == SOME.encode().split()
        assert len(loads) > 50
        assert max(rows) < 10
