"""Tests maxmemory, disk headroom, client buffer limits, DEBUG permissions and CONFIG REWRITE."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest

from respkv.config import Config, load
from respkv.config.limits import Limit
from respkv.keyspace.rdb import dump
from respkv.keyspace.values import STRING
from tests.sim.cluster import Sim
from tests.support.replies import error, info
from tests.support.wire import Wire


def fill(wire: Wire, count: int, first: int = 0, *options: bytes) -> list[object]:
    return [wire([b"SET", b"key:%d" % number, b"v", *options]) for number in range(first, first + count)]


OOM = "OOM command not allowed when used memory > 'maxmemory'."


@pytest.mark.parametrize(
    ("share", "taken", "refused"),
    [
        (0.75, ["RENAME key:1 key:2", "PERSIST key:2", "DEL key:2"], ["SET a 1", "SETBIT n 1 1", "MSET a 1 b 2"]),
        (
            0.375,
            ["DEL key:1", "GETDEL key:2", "EXPIRE key:3 100", "ACL SETUSER late on", "FLUSHALL"],
            ["SET a 1", "RENAME key:3 key:4"],
        ),
        (0.125, ["GET key:1"], ["SET a 1", "EXPIRE key:1 100", "DEL key:1", "FLUSHALL", "ACL SETUSER late on"]),
    ],
)
@pytest.mark.parametrize("maxmemory", ["0", "1"])
def test_a_filling_disk_rejects_deletes_last_also_in_transactions(
    sim: Sim, wire: Wire, share: float, taken: list[str], refused: list[str], maxmemory: str
) -> None:
    fill(wire, 10)
    disk = sim["a"].disk
    usual_bytes = disk.reported_free_bytes
    wire(f"CONFIG SET maxmemory {maxmemory}")  # exceeding maxmemory must not bypass the disk check
    disk.reported_free_bytes = int(share * Config().disk_headroom_bytes)
    sim.run_until(lambda: str(wire("SET a 1")).startswith("MISCONF "))
    for line in refused:
        assert str(wire(line)).startswith("MISCONF "), line
    for line in [line for line in refused if not line.startswith("ACL")]:
        wire("MULTI")
        assert wire("DBSIZE") == b"QUEUED"
        wire(line)
        assert str(wire("EXEC")).startswith("EXECABORT "), line
    wire("MULTI")
    assert wire("DEL key:9") == b"QUEUED" or share < 0.25
    assert wire("EXEC") == [1] or share < 0.25
    for line in taken:
        assert "MISCONF" not in str(wire(line)), line
    disk.reported_free_bytes = usual_bytes
    wire("CONFIG SET maxmemory 0")
    sim.run_until(lambda: wire("SET a 1") == b"OK")


def test_noeviction_rejects_only_commands_that_may_use_more_memory(sim: Sim, wire: Wire) -> None:
    fill(wire, 100)
    assert wire("CONFIG SET maxmemory 1000") == b"OK"
    for line in ("SET a 1", "INCR n", "APPEND key:1 x", "MSET a 1 b 2", "SETRANGE key:1 5 x"):
        assert str(wire(line)) == OOM, line
    assert wire("ACL SETUSER late on") == b"OK"
    assert wire("ACL DELUSER late") == 1
    assert wire("GET key:1") == b"v"
    assert wire("EXPIRE key:1 100") == 1
    assert wire("DEL key:1") == 1
    assert wire("MGET key:1 key:2") == [None, b"v"]
    stats = info(wire, "commandstats")["cmdstat_incr"]
    assert "calls=0," in stats
    assert "rejected_calls=1,failed_calls=0" in stats
    wire("FLUSHALL")
    sim.run_until(lambda: wire("SET a 1") == b"OK")


def test_info_reports_the_time_spent_above_maxmemory(sim: Sim, wire: Wire) -> None:
    def exceeded_ms() -> tuple[int, int]:
        stats = info(wire, "stats")
        return int(stats["total_eviction_exceeded_time"]), int(stats["current_eviction_exceeded_time"])

    wire("CONFIG RESETSTAT")
    fill(wire, 10)
    assert exceeded_ms() == (0, 0)
    wire("CONFIG SET maxmemory 1")
    sim.run_until(lambda: exceeded_ms()[1] > 0)
    wire("CONFIG SET maxmemory 0")
    total_ms, current_ms = exceeded_ms()
    assert total_ms > 0
    assert current_ms == 0
    wire("CONFIG RESETSTAT")
    assert exceeded_ms() == (0, 0)


def test_raising_maxmemory_allows_writes_again(wire: Wire) -> None:
    fill(wire, 10)
    wire("CONFIG SET maxmemory 1")
    assert str(wire("SET a 1")) == OOM
    wire("CONFIG SET maxmemory 100mb")
    assert wire("SET a 1") == b"OK"


def test_lru_eviction_gets_below_the_limit_and_keeps_recent_keys(sim: Sim, wire: Wire) -> None:
    fill(wire, 400)
    sim.run(1.1)  # write times have a resolution of one second
    fill(wire, 100, 400)
    limit = int(info(wire, "memory")["used_memory_keys"]) * 3 // 4
    wire(f"CONFIG SET maxmemory {limit} maxmemory-policy allkeys-lru maxmemory-samples 64")
    sim.run_until(lambda: int(info(wire, "memory")["used_memory_keys"]) <= limit)
    assert wire("SET one-more 1") == b"OK"
    wire("CONFIG SET maxmemory 0")  # memory use is an estimate, so another pass could evict one more key
    left = {number for number in range(500) if wire(f"EXISTS key:{number}")}
    assert left >= set(range(400, 500))
    assert 300 <= len(left) < 400
    assert int(info(wire, "stats")["evicted_keys"]) == 500 - len(left)


def test_volatile_policies_evict_only_keys_with_a_ttl_and_then_reject_writes(sim: Sim, wire: Wire) -> None:
    fill(wire, 100)
    fill(wire, 100, 100, b"EX", b"1000")
    wire("CONFIG SET maxmemory 1000 maxmemory-policy volatile-random")
    sim.run_until(lambda: wire("DBSIZE") == 100)
    assert all(wire(f"EXISTS key:{number}") for number in range(100))
    sim.run_until(lambda: str(wire("SET a 1")) == OOM)


def test_object_freq_and_idletime_follow_the_policy(wire: Wire) -> None:
    wire("SET k v")
    assert "LFU maxmemory policy is not selected" in str(wire("OBJECT FREQ k"))
    wire("CONFIG SET maxmemory-policy allkeys-lfu")
    wire([b"RESTORE", b"old", b"0", dump(STRING, b"v"), b"FREQ", b"100"])
    assert wire("OBJECT FREQ old") == 100
    for _ in range(100):
        wire("GET k")
    assert int(wire("OBJECT FREQ k")) > 5
    assert "LFU maxmemory policy is selected" in str(wire("OBJECT IDLETIME k"))


def test_lfu_log_factor_controls_the_frequency_counter(wire: Wire) -> None:
    wire("CONFIG SET maxmemory-policy allkeys-lfu lfu-log-factor 0 lfu-decay-time 0")
    wire("SET k v")
    for _ in range(300):
        wire("GET k")
    assert wire("OBJECT FREQ k") == 255
    wire("CONFIG SET lfu-log-factor 2147483647")
    wire("SET other v")
    for _ in range(300):
        wire("GET other")
    assert wire("OBJECT FREQ other") == 6  # the first access to a new key always counts


@pytest.mark.slow
def test_replicas_agree_after_eviction_and_every_node_rejects_writes_to_a_full_shard() -> None:
    with Sim(nodes=3, shards=3, replicas=2) as sim:
        wires = [sim.connect(name) for name in "abc"]
        fill(wires[0], 600)
        for wire in wires:
            wire("CONFIG SET maxmemory 20000 maxmemory-policy allkeys-random")
        sim.run_until(lambda: all(int(info(wire, "memory")["used_memory_keys"]) <= 20_000 for wire in wires))

        def agree(shard: int) -> bool:
            digests = {str(wire(f"DEBUG DIGEST SHARD {shard}")) for wire in wires}
            return sum("holds no replica" not in digest for digest in digests) == 1

        for shard in range(3):
            sim.run_until(lambda shard=shard: agree(shard))
        for wire in wires:
            wire("CONFIG SET maxmemory 1 maxmemory-policy noeviction")

        def all_refuse() -> bool:
            return all(str(wire(f"SET key:{number} v")) == OOM for wire in wires for number in range(20))

        sim.run_until(all_refuse)
        assert wires[1]("DEL key:1") in (0, 1)


# --- clients ---


def test_a_client_above_the_soft_output_limit_is_eventually_disconnected(wire: Wire, sim: Sim) -> None:
    wire([b"SET", b"k", b"x" * 1_000_000])
    # a soft limit of 1 MB for one second
    wire([b"CONFIG", b"SET", b"client-output-buffer-limit", b"normal 0 1mb 1"])
    assert wire("CONFIG GET client-output-buffer-limit") == [
        b"client-output-buffer-limit",
        b"normal 0 1048576 1 slave 268435456 67108864 60 pubsub 33554432 8388608 60",
    ]
    with sim.connect("a") as slow:
        slow("CLIENT SETNAME slow")
        slow.socket.stop_reading()
        slow.send(*["GET k"] * 40)
        sim.run_until(lambda: b"name=slow" not in wire("CLIENT LIST"))


def test_only_the_slow_subscriber_is_disconnected_and_logged(sim: Sim) -> None:
    with sim.connect("a") as slow, sim.connect("a") as good, sim.connect("a") as publisher:
        publisher([b"CONFIG", b"SET", b"client-output-buffer-limit", b"pubsub 2mb 1mb 60"])
        slow("SUBSCRIBE a")
        slow.socket.stop_reading()
        good("SUBSCRIBE b")
        message = b"x" * 100_000
        sim.run_until(lambda: publisher([b"PUBLISH", b"a", message]) == 0)
        assert sim.events("slow_subscriber")
        assert publisher("PUBLISH b x") == 1
        assert good.reply() == [b"message", b"b", b"x"]


def test_maxmemory_clients_evicts_the_largest_clients(wire: Wire, sim: Sim) -> None:
    wire([b"SET", b"k", b"x" * 1_000_000])
    with sim.connect("a") as spared, sim.connect("a") as large, sim.connect("a") as small:
        for client, name in ((spared, "spared"), (large, "large"), (small, "small")):
            client(f"CLIENT SETNAME {name}")
        spared("CLIENT NO-EVICT on")
        for client, count in ((spared, 40), (large, 40)):
            client.socket.stop_reading()
            client.send(*["GET k"] * count)
        wire("CONFIG SET maxmemory-clients 100kb")
        sim.run_until(lambda: b"name=large" not in wire("CLIENT LIST"))
        listed = wire("CLIENT LIST")
        assert b"name=spared" in listed
        assert b"name=small" in listed
    assert int(info(wire, "stats")["evicted_clients"]) >= 1


def test_queued_transaction_commands_count_towards_maxmemory_clients(wire: Wire, sim: Sim) -> None:
    with sim.connect("a") as large:
        large("CLIENT SETNAME large")
        large("MULTI")
        large([b"SET", b"k", b"x" * 1_000_000])
        wire("CONFIG SET maxmemory-clients 100kb")
        sim.run_until(lambda: b"name=large" not in wire("CLIENT LIST"))


# --- DEBUG ---


@pytest.mark.parametrize(("option", "allowed"), [("no", False), ("local", True)])
def test_debug_is_refused_unless_it_is_enabled(option: str, allowed: bool) -> None:
    with Sim(nodes=1, enable_debug_command=option) as sim, sim.connect("a") as wire:
        assert len(str(wire("DEBUG DIGEST"))) > 40  # DEBUG DIGEST is always allowed
        reply = wire("DEBUG SLEEP 0")
        assert (reply == b"OK") is allowed
        if not allowed:
            assert error(reply).startswith("ERR DEBUG command not allowed.")


def test_debug_set_active_expire_pauses_the_removal_of_expired_keys(sim: Sim, wire: Wire) -> None:
    wire("DEBUG SET-ACTIVE-EXPIRE 0")
    before = info(wire, "stats")["expired_keys"]
    wire("SET k v PX 1")
    sim.run(0.4)
    assert wire("EXISTS k") == 0
    assert info(wire, "stats")["expired_keys"] == before
    wire("DEBUG SET-ACTIVE-EXPIRE 1")
    sim.run_until(lambda: int(info(wire, "stats")["expired_keys"]) == int(before) + 1)


def test_debug_pause_cron_pauses_active_expiry(sim: Sim, wire: Wire) -> None:
    wire("DEBUG PAUSE-CRON 1")
    before = info(wire, "stats")["expired_keys"]
    wire("SET k v PX 1")
    sim.run(0.4)
    assert info(wire, "stats")["expired_keys"] == before
    wire("DEBUG PAUSE-CRON 0")
    sim.run_until(lambda: int(info(wire, "stats")["expired_keys"]) == int(before) + 1)


# --- CONFIG REWRITE ---


def test_config_rewrite_persists_changes_and_keeps_comments(tmp_path: Path) -> None:
    file = tmp_path / "respkv.toml"
    file.write_text("# ours\ntimeout = 10  # seconds\n\n[cluster]\nid = 'x'  # stays\n")
    file.chmod(0o600)
    with Sim(nodes=1, file=file) as sim, sim.connect("a") as wire:
        wire([b"CONFIG", b"SET", b"timeout", b"20", b"maxmemory", b"1mb", b"maxmemory-policy", b"allkeys-lru",
              b"client-output-buffer-limit", b"pubsub 1mb 0 0", b"latency-tracking", b"no"])  # fmt: skip
        assert wire("CONFIG REWRITE") == b"OK"
    text = file.read_text()
    assert text.startswith("# ours\ntimeout = 20  # seconds\n")
    assert "[cluster]\nid = 'x'  # stays\n" in text
    assert file.stat().st_mode & 0o777 == 0o600
    config = load(file, {})
    assert (config.timeout_s, config.maxmemory_bytes, config.maxmemory_policy) == (20, 1 << 20, "allkeys-lru")
    assert (config.latency_tracking, config.cluster.id) == (False, "x")
    assert config.client_output_buffer.pubsub == Limit(1 << 20, 0, 0)
    assert set(tomllib.loads(text)) == {
        "timeout", "maxmemory", "maxmemory-policy", "client-output-buffer-limit", "latency-tracking", "cluster"
    }  # fmt: skip
