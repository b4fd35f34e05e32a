"""OBJECT IDLETIME may be too short, but never too long: cleanup jobs delete the keys for which it is high."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from respkv.constants.tunables import Tunables
from respkv.keyspace import usage
from respkv.keyspace.hash_slot import slot_of
from tests.sim.cluster import Sim
from tests.sim.slot_moves import hand_over, stage

SCRIPT = "EVAL redis.call('SET','other',1)return(redis.call('GET','string'))"
READS = {
    "string": [
        "GET string", "MGET string other", "STRLEN string", "MULTI|GET string|EXEC", f"{SCRIPT} 0",
        "MULTI|SET other 1|GET string|EXEC", "SET other 1|GET string", "EVAL_RO return(redis.call('GET','string')) 0",
        "SETNX string 1", "COPY string other REPLACE", "SORT list BY nosort GET *", "TOUCH string",
    ],
    "large": ["GET large"],
    "list": ["LRANGE list 0 -1", "SORT list BY nosort STORE sorted"],
    "stream": ["XREAD BLOCK 1000 STREAMS stream 0"],
}  # fmt: skip


def fill(sim: Sim, database: int = 0) -> None:
    """Writes the keys, and begins to record their use."""
    with sim.connect("a") as wire:
        wire.pipeline(f"SELECT {database}", "SET string v", f"SET large {'v' * 100_000}", "RPUSH list string")
        wire.pipeline("XADD stream 1 f v", "SET unused v")
        sim.run(2)
        wire.pipeline(*(f"OBJECT IDLETIME {key}" for key in (*READS, "unused")))


def idle_s(sim: Sim, key: str = "string", through: str = "a") -> int:
    seconds: int = sim.call(through, f"OBJECT IDLETIME {key}")
    return seconds


@pytest.fixture
def sim() -> Iterator[Sim]:
    with Sim() as sim:
        fill(sim)
        sim.run(5)
        assert idle_s(sim) >= 4
        yield sim


@pytest.mark.slow
@pytest.mark.parametrize(("shards", "database", "through"), [(1, 0, "a"), (1, 2, "b"), (3, 0, "c")])
def test_every_kind_of_read_counts(shards: int, database: int, through: str) -> None:
    with Sim(shards=shards, tunables=Tunables(large_value_bytes=4096), follow_clients=False) as sim:
        fill(sim, database)
        wire = sim.connect(through)
        wire(f"SELECT {database}")
        for key, reads in READS.items():
            for read in reads:
                sim.run(2.5)
                wire.pipeline(f"TYPE {key}", f"TTL {key}", f"EXISTS {key}", f"MEMORY USAGE {key}")
                assert wire(f"OBJECT IDLETIME {key}") >= 2, read
                assert not isinstance(wire.pipeline(*read.split("|"))[-1], Exception), read
                assert wire(f"OBJECT IDLETIME {key}") == 0, read
        assert wire("OBJECT IDLETIME unused") >= 35


def test_reads_are_recorded_only_from_the_first_request_on() -> None:
    with Sim(1) as sim:
        sim.call("a", "SET string v")
        sim.run(5)
        assert sim.connect("a").pipeline("SET other 1", "GET string")[-1] == b"v"
        assert sim.replica("a").machine.db.usage is None
        assert idle_s(sim) == 0
        sim.run(3.5)
        assert idle_s(sim) == 3


@pytest.mark.parametrize("restarts", [False, True])
def test_the_reads_of_another_leader_count(sim: Sim, restarts: bool) -> None:
    sim.transfer(0, "b")
    sim.call("b", "GET string")
    if restarts:
        sim.kill("abc")
        sim.rejoin("abc")
    sim.transfer(0, "a")
    assert idle_s(sim) == 0


def test_the_reads_of_a_follower_count(sim: Sim) -> None:
    assert sim.connect("b", cluster_view=True).pipeline("READONLY", "GET string")[-1] == b"v"
    sim.run(1.5)
    assert idle_s(sim) <= 1
    sim.run(15)
    assert 4 <= idle_s(sim) <= 16


def test_a_follower_reports_no_idle_time(sim: Sim) -> None:
    follower = sim.connect("b", cluster_view=True)
    for _ in range(2):
        sim.run(3)
        sim.call("a", "GET string")
        assert follower.pipeline("READONLY", "OBJECT IDLETIME string")[-1] == 0
        for name in "ab":
            assert re.findall(rb"idle:(\d+)", sim.call(name, "DEBUG OBJECT string")) == [b"0"]


def test_a_read_counts_after_the_record_has_overflowed(sim: Sim, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(usage, "GENERATION_MAX", 4)
    sim.connect("a").pipeline("GET string", *(f"GET {number}" for number in range(20)))
    assert idle_s(sim) == 0


def test_a_read_counts_although_the_periodic_work_is_late(sim: Sim) -> None:
    sim.call("a", "DEBUG PAUSE-CRON 1")
    sim.run(3)
    sim.call("a", "GET string")
    assert idle_s(sim) == 0
    sim.call("a", "DEBUG PAUSE-CRON 0")
    sim.run(0.3)
    assert idle_s(sim) == 0


def test_a_restored_idle_time_lasts_until_the_next_read() -> None:
    with Sim(1) as sim, sim.connect("a") as wire:
        restore = [b"RESTORE", b"k", b"0", wire.pipeline("SET k v", "DUMP k")[-1], b"REPLACE", b"IDLETIME", b"1000"]
        for _ in range(2):
            assert wire(restore) == b"OK"
            assert wire("OBJECT IDLETIME k") == 1000
            assert wire.pipeline("GET k", "OBJECT IDLETIME k") == [b"v", 0]


def test_a_read_on_the_source_of_a_migration_counts() -> None:
    with Sim(1, shards=2) as sim:
        [moved], [other] = sim.keys_of_shard(0), sim.keys_of_shard(1)
        sim.connect("a").pipeline(f"MSET {moved} v {other} v", f"OBJECT IDLETIME {other}")
        stage(sim, slot_of(moved.encode()), target=1)
        sim.run(10)
        sim.call("a", f"GET {moved}")
        hand_over(sim)
        assert idle_s(sim, moved) == 0
