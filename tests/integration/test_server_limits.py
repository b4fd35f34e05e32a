"""Tests maxmemory, disk headroom, client buffer limits, DEBUG permissions and CONFIG REWRITE on running nodes."""

from __future__ import annotations

import shutil
import socket
import time
import tomllib
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import hiredis
import pytest

from respkv.admin.client import parse_info
from respkv.config import Config, ConfigError, load
from respkv.config.limits import Limit
from respkv.config.rewrite import rewritten
from respkv.keyspace.rdb import dump
from respkv.keyspace.values import STRING
from tests.support.cluster import wait_until
from tests.support.running import Wire, respkv, respkv_cluster


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with respkv(tmp_path_factory.mktemp("node")) as port:
        yield port


@pytest.fixture
def wire(port: int) -> Iterator[Wire]:
    with Wire(port) as wire:
        wire("FLUSHALL")
        yield wire
        wire("CONFIG SET maxmemory 0 maxmemory-policy noeviction maxmemory-clients 0")
        wire([b"CONFIG", b"SET", b"client-output-buffer-limit", b"normal 0 0 0"])


def info(wire: Wire, section: str) -> dict[str, str]:
    return parse_info(bytes(wire(f"INFO {section}")).decode())  # type: ignore[call-overload]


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
    wire: Wire, tmp_path: Path, share: float, taken: list[str], refused: list[str], maxmemory: str
) -> None:
    fill(wire, 10)
    usual = wire("CONFIG GET disk-headroom-bytes")[1]  # type: ignore[index]
    wire(f"CONFIG SET maxmemory {maxmemory}")  # exceeding maxmemory must not bypass the disk check
    wire(f"CONFIG SET disk-headroom-bytes {int(shutil.disk_usage(tmp_path).free / share)}")
    try:
        wait_until(lambda: str(wire("SET a 1")).startswith("MISCONF "))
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
    finally:
        wire([b"CONFIG", b"SET", b"disk-headroom-bytes", usual])
        wire("CONFIG SET maxmemory 0")
        wait_until(lambda: wire("SET a 1") == b"OK")
        wire("ACL DELUSER late")


def test_noeviction_rejects_only_commands_that_may_use_more_memory(wire: Wire) -> None:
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
    wait_until(lambda: wire("SET a 1") == b"OK")


def test_info_reports_the_time_spent_above_maxmemory(wire: Wire) -> None:
    def exceeded_ms() -> tuple[int, int]:
        stats = info(wire, "stats")
        return int(stats["total_eviction_exceeded_time"]), int(stats["current_eviction_exceeded_time"])

    wire("CONFIG RESETSTAT")
    fill(wire, 10)
    assert exceeded_ms() == (0, 0)
    wire("CONFIG SET maxmemory 1")
    wait_until(lambda: exceeded_ms()[1] > 0)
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


def test_lru_eviction_gets_below_the_limit_and_keeps_recent_keys(wire: Wire) -> None:
    fill(wire, 400)
    time.sleep(1.1)  # write times have a resolution of one second
    fill(wire, 100, 400)
    limit = int(info(wire, "memory")["used_memory_keys"]) * 3 // 4
    wire(f"CONFIG SET maxmemory {limit} maxmemory-policy allkeys-lru maxmemory-samples 64")
    wait_until(lambda: int(info(wire, "memory")["used_memory_keys"]) <= limit)
    assert wire("SET one-more 1") == b"OK"
    wire("CONFIG SET maxmemory 0")  # memory use is an estimate, so another pass could evict one more key
    left = {number for number in range(500) if wire(f"EXISTS key:{number}")}
    assert left >= set(range(400, 500))
    assert 300 <= len(left) < 400
    assert int(info(wire, "stats")["evicted_keys"]) == 500 - len(left)


def test_volatile_policies_evict_only_keys_with_a_ttl_and_then_reject_writes(wire: Wire) -> None:
    fill(wire, 100)
    fill(wire, 100, 100, b"EX", b"1000")
    wire("CONFIG SET maxmemory 1000 maxmemory-policy volatile-random")
    wait_until(lambda: wire("DBSIZE") == 100)
    assert all(wire(f"EXISTS key:{number}") for number in range(100))
    wait_until(lambda: str(wire("SET a 1")) == OOM)


def test_object_freq_and_idletime_follow_the_policy(wire: Wire) -> None:
    wire("SET k v")
    assert "LFU maxmemory policy is not selected" in str(wire("OBJECT FREQ k"))
    wire("CONFIG SET maxmemory-policy allkeys-lfu")
    wire([b"RESTORE", b"old", b"0", dump(STRING, b"v"), b"FREQ", b"100"])
    assert wire("OBJECT FREQ old") == 100
    for _ in range(100):
        wire("GET k")
    assert int(wire("OBJECT FREQ k")) > 5  # type: ignore[call-overload]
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
    wire("CONFIG SET maxmemory-policy noeviction lfu-log-factor 10 lfu-decay-time 1")


def test_maxclients_above_the_descriptor_limit_is_rejected(wire: Wire) -> None:
    refused = str(wire("CONFIG SET timeout 9 maxclients 4294967295"))
    assert "operating system is not able to handle the specified number of clients, try with " in refused
    most = int(refused.rpartition(" ")[2])
    assert wire("CONFIG GET maxclients timeout") == [b"maxclients", b"10000", b"timeout", b"0"]
    assert wire(f"CONFIG SET maxclients {most + 1}") != b"OK"
    assert wire(f"CONFIG SET maxclients {most}") == b"OK"
    wire("CONFIG SET maxclients 10000")


def test_tcp_keepalive_is_clamped_to_the_system_maximum(wire: Wire, port: int) -> None:
    wire("CONFIG SET tcp-keepalive 2147483647")
    with Wire(port) as other:
        assert other("PING") == b"PONG"
    wire("CONFIG SET tcp-keepalive 300")


def test_replicas_agree_after_eviction_and_every_node_rejects_writes_to_a_full_shard(tmp_path: Path) -> None:
    with respkv_cluster(tmp_path, 3, shards=3, replicas=2) as ports:
        wires = [Wire(port) for port in ports]
        fill(wires[0], 600)
        for wire in wires:
            wire("CONFIG SET maxmemory 20000 maxmemory-policy allkeys-random")
        wait_until(lambda: all(int(info(wire, "memory")["used_memory_keys"]) <= 20_000 for wire in wires))

        def agree(shard: int) -> bool:
            digests = {str(wire(f"DEBUG DIGEST SHARD {shard}")) for wire in wires}
            return sum("holds no replica" not in digest for digest in digests) == 1

        for shard in range(3):
            wait_until(lambda shard=shard: agree(shard))  # type: ignore[misc]
        for wire in wires:
            wire("CONFIG SET maxmemory 1 maxmemory-policy noeviction")

        def all_refuse() -> bool:
            return all(str(wire(f"SET key:{number} v")) == OOM for wire in wires for number in range(20))

        wait_until(all_refuse)
        assert wires[1]("DEL key:1") in (0, 1)
        for wire in wires:
            wire.socket.close()


# --- clients ---


def test_a_client_above_the_soft_output_limit_is_eventually_disconnected(wire: Wire, port: int) -> None:
    wire([b"SET", b"k", b"x" * 1_000_000])
    # a soft limit of 1 MB for one second
    wire([b"CONFIG", b"SET", b"client-output-buffer-limit", b"normal 0 1mb 1"])
    assert wire("CONFIG GET client-output-buffer-limit") == [
        b"client-output-buffer-limit",
        b"normal 0 1048576 1 slave 268435456 67108864 60 pubsub 33554432 8388608 60",
    ]
    with Wire(port) as slow:
        slow("CLIENT SETNAME slow")
        slow.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)  # limits how much the kernel buffers
        slow.send(*["GET k"] * 40)
        wait_until(lambda: b"name=slow" not in bytes(wire("CLIENT LIST")))  # type: ignore[call-overload]


def test_maxmemory_clients_evicts_the_largest_clients(wire: Wire, port: int) -> None:
    wire([b"SET", b"k", b"x" * 1_000_000])
    with Wire(port) as spared, Wire(port) as large, Wire(port) as small:
        for client, name in ((spared, "spared"), (large, "large"), (small, "small")):
            client(f"CLIENT SETNAME {name}")
        spared("CLIENT NO-EVICT on")
        for client, count in ((spared, 40), (large, 40)):
            client.send(*["GET k"] * count)
        wire("CONFIG SET maxmemory-clients 100kb")
        wait_until(lambda: b"name=large" not in bytes(wire("CLIENT LIST")))  # type: ignore[call-overload]
        listed = bytes(wire("CLIENT LIST"))  # type: ignore[call-overload]
        assert b"name=spared" in listed
        assert b"name=small" in listed
    assert int(info(wire, "stats")["evicted_clients"]) >= 1


def test_queued_transaction_commands_count_towards_maxmemory_clients(wire: Wire, port: int) -> None:
    with Wire(port) as large:
        large("CLIENT SETNAME large")
        large("MULTI")
        large([b"SET", b"k", b"x" * 1_000_000])
        wire("CONFIG SET maxmemory-clients 100kb")
        wait_until(lambda: b"name=large" not in bytes(wire("CLIENT LIST")))  # type: ignore[call-overload]


# --- DEBUG ---


def test_debug_is_refused_unless_it_is_enabled(tmp_path: Path) -> None:
    for option, allowed in (("no", False), ("local", True)):
        directory = tmp_path / option
        directory.mkdir()
        with respkv(directory, "--enable-debug-command", option) as port, Wire(port) as wire:
            assert len(str(wire("DEBUG DIGEST"))) > 40  # DEBUG DIGEST is always allowed
            reply = wire("DEBUG SLEEP 0")
            assert (reply == b"OK") is allowed
            if not allowed:
                assert isinstance(reply, hiredis.ReplyError)
                assert str(reply).startswith("ERR DEBUG command not allowed.")


def test_debug_set_active_expire_pauses_the_removal_of_expired_keys(wire: Wire) -> None:
    wire("DEBUG SET-ACTIVE-EXPIRE 0")
    before = info(wire, "stats")["expired_keys"]
    wire("SET k v PX 1")
    time.sleep(0.4)
    assert wire("EXISTS k") == 0
    assert info(wire, "stats")["expired_keys"] == before
    wire("DEBUG SET-ACTIVE-EXPIRE 1")
    wait_until(lambda: int(info(wire, "stats")["expired_keys"]) == int(before) + 1)


def test_debug_pause_cron_pauses_active_expiry(wire: Wire) -> None:
    wire("DEBUG PAUSE-CRON 1")
    before = info(wire, "stats")["expired_keys"]
    wire("SET k v PX 1")
    time.sleep(0.4)
    assert info(wire, "stats")["expired_keys"] == before
    wire("DEBUG PAUSE-CRON 0")
    wait_until(lambda: int(info(wire, "stats")["expired_keys"]) == int(before) + 1)


# --- CONFIG REWRITE ---


def test_config_rewrite_persists_changes_and_keeps_comments(tmp_path: Path) -> None:
    file = tmp_path / "respkv.toml"
    file.write_text("# ours\ntimeout = 10  # seconds\n\n[cluster]\nid = 'x'  # stays\n")
    file.chmod(0o600)
    with respkv(tmp_path, "--config", str(file)) as port, Wire(port) as wire:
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


def test_config_rewrite_rejects_a_missing_or_invalid_file(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="running without a config file"):
        rewritten(Config(), set())
    file = tmp_path / "respkv.toml"
    file.write_text("timeout = 10\n")
    config = load(file, {})
    file.write_text("timeout = \n")
    with pytest.raises(ConfigError, match="not valid TOML"):
        rewritten(config, {"timeout_s"})
    assert file.read_text() == "timeout = \n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be"])
def test_config_rewrite_reads_utf8_and_utf16_files(tmp_path: Path, encoding: str) -> None:
    file = tmp_path / "respkv.toml"
    file.write_text("# Größe\r\ntimeout = 10\r\n", encoding=encoding, newline="")
    _, content = rewritten(replace(load(file, {}), timeout_s=20), {"timeout_s"})
    assert content.decode() == "# Größe\ntimeout = 20\n"


def test_config_rewrite_rejects_values_that_are_not_utf8(tmp_path: Path) -> None:
    file = tmp_path / "respkv.toml"
    file.write_text("timeout = 10\n")
    config = replace(load(file, {}), requirepass=b"\xff".decode(errors="surrogateescape"))
    with pytest.raises(ConfigError, match="requirepass is not valid UTF-8"):
        rewritten(config, {"requirepass"})
