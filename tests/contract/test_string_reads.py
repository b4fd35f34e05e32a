"""Tests that a GET of up to 1 MiB needs no execution of the command, and behaves as on the general route."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from respkv.server.dispatch.general import GeneralRoute
from respkv.shard.state.machine import Machine
from respkv.storage.opening import ENGINES
from tests.sim import cold
from tests.sim.cluster import Sim

BATCHED, GENERAL = 10_000_000, 999  # a slow log threshold below one millisecond forces the general route
VALUES = {f"app:{size}": b"v" * size for size in (200, 5000, 100_000)}
GETS = [f"GET {key}" for key in VALUES]


def connect(sim, name, database):
    """Returns the connection of a restricted user, who has stored `VALUES`."""
    assert sim.call(name, "ACL SETUSER app on >secret +@all ~app:*") == b"OK"
    sim.wait_caught_up()
    wire = sim.connect(name)
    wire.pipeline("HELLO 3 AUTH app secret", f"SELECT {database}", *(["SET", *item] for item in VALUES.items()))
    return wire


@pytest.mark.parametrize(
    ("engine", "nodes", "database"), [("bitcask", 1, 0), ("rocksdb", 1, 1), ("bitcask", 3, 1), ("rocksdb", 3, 0)]
)
def test_a_get_is_not_executed_and_follows_each_change_of_expiry(engine, nodes, database):
    with Sim(nodes=nodes, engine=engine) as sim:
        wire = connect(sim, sim.running[-1], database)
        for change in ("TTL {}", "EXPIRE {} 1", "PERSIST {}", "EXPIRE {} 1000", "GETEX {} EX 2"):
            wire.pipeline(*map(change.format, VALUES))
            sim.run(1.1 if change.startswith("PERSIST") else 0)
            with (
                patch.object(GeneralRoute, "dispatch", autospec=True, side_effect=GeneralRoute.dispatch) as general,
                patch.object(Machine, "read", autospec=True, side_effect=Machine.read) as read,
                patch.object(Machine, "answer", autospec=True, side_effect=Machine.answer) as answer,
            ):
                assert list(map(wire, GETS)) == wire.pipeline(*GETS) == list(VALUES.values())
            assert (general.called, read.called, answer.called) == (False, False, False)
            assert len(sim.replica("a").engine.cache) == len(VALUES)
        assert sim.call("a", "DEBUG SET-ACTIVE-EXPIRE 0") == b"OK"
        sim.run(2)
        assert list(map(wire, GETS)) == [None] * len(VALUES)


@pytest.mark.parametrize("engine", ENGINES)
def test_a_cold_get_does_not_block_and_fills_the_cache(engine):
    with Sim(nodes=1, engine=engine) as sim:
        wire = connect(sim, "a", 0)
        wire.pipeline(*(f"EXPIRE {key} 1000" for key in VALUES))
        for read in (lambda: list(map(wire, GETS)), lambda: wire.pipeline(*GETS)):
            cold.evict(sim, page_bytes=1)
            assert read() == list(VALUES.values())
            assert cold.counts(sim, "a").requests
            assert set(cold.counts(sim, "a").blocking) <= {"storage.rocksdb.views:*"}
            assert len(sim.replica("a").engine.cache) == len(VALUES)


def test_a_command_that_loads_a_medium_string_caches_it():
    with Sim(nodes=1) as sim:
        wire = connect(sim, "a", 0)
        assert wire("GETEX app:5000 EX 1000") == VALUES["app:5000"]
        assert sim.replica("a").engine.cache.get_cached(b"app:5000")[1] == VALUES["app:5000"]
        wire.pipeline("MULTI", "APPEND app:100000 x", "SETRANGE app:5000 0 x", "MGET app:5000 app:100000", "EXEC")
        assert wire.pipeline(*GETS[1:]) == [b"x" + b"v" * 4999, VALUES["app:100000"] + b"x"]


def observe(slower_than_us, shards, policy):
    """Returns the replies and invalidations, the statistics and the LFU counters."""
    with Sim(nodes=1, shards=shards, slowlog_slower_than_us=slower_than_us) as sim:
        admin, wire = sim.client("a"), connect(sim, "a", 1)
        admin.config_set("maxmemory-policy", policy, "lfu-log-factor", 0, "maxmemory", "1gb")
        wire.pipeline("CLIENT TRACKING ON", "HSET app:hash a b", ["SET", "app:large", bytes(1_100_000)])
        reads, seen = [*GETS, "GET app:hash", "GET app:large", "GET app:none", "GET other"], []
        for change in ("EXPIRE app:5000 1000", "PERSIST app:5000", "APPEND app:5000 x", "DEL app:5000"):
            seen += [*map(wire, reads), *wire.pipeline(*reads)]
            sim.client("a", db=1).execute_command(*change.split())
            assert wire.reply() == [b"invalidate", [b"app:5000"]]
        stats, gets = admin.info("stats"), admin.info("commandstats")["cmdstat_get"]
        counts = [gets[name] for name in ("calls", "rejected_calls", "failed_calls")]
        frequencies = [wire(f"OBJECT FREQ {key}") for key in VALUES]
        return list(map(repr, seen + frequencies)), counts, stats["keyspace_hits"], stats["keyspace_misses"]


@pytest.mark.parametrize(("shards", "policy"), [(1, "allkeys-lfu"), (3, "noeviction")])
def test_both_routes_agree_on_replies_tracking_statistics_and_usage(shards, policy):
    assert observe(BATCHED, shards, policy) == observe(GENERAL, shards, policy)


@pytest.mark.parametrize("engine", ENGINES)
def test_caching_a_sparse_string_does_not_change_its_fingerprint(engine):
    with Sim(nodes=1, engine=engine) as sim:
        sim.connect("a").pipeline(["SET", "k", bytes(2000)], "SETRANGE k 500000 x")
        machine = sim.replica("a").machine
        before = machine.db.fingerprint(b"k")
        assert machine.cache.get_cached(b"k") is None
        assert sim.call("a", "GET k") == machine.cache.get_cached(b"k") == bytes(500_000) + b"x"
        assert machine.db.fingerprint(b"k") == before
