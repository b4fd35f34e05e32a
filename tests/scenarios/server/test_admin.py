"""Tests CONFIG, INFO, COMMAND, DEBUG and TIME."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from respkv.admin.client import parse_shards
from respkv.commands.core.describe import children
from respkv.commands.core.table import all_specs
from tests.sim.cluster import Sim
from tests.support.replies import error, info, pairs
from tests.support.wire import Wire


@pytest.fixture
def sim() -> Iterator[Sim]:
    with Sim(nodes=1, shards=4) as sim:
        yield sim


# --- CONFIG ---


def test_config_get_matches_case_insensitively_and_lists_each_option_once(wire: Wire) -> None:
    found = pairs(wire("CONFIG GET MAXC* maxclients cluster-timeout-* nothing save"))
    assert found == {b"maxclients": b"10000", b"cluster-timeout-ms": b"4000", b"save": b""}
    assert pairs(wire("CONFIG GET MaxClients")) == {b"MaxClients": b"10000"}
    assert len(pairs(wire("CONFIG GET *"))) > 20


def test_config_set_is_immediate_and_atomic(wire: Wire, sim: Sim) -> None:
    assert wire("CONFIG SET timeout 100 CLUSTER-TIMEOUT-MS 3000") == b"OK"
    assert pairs(wire("CONFIG GET timeout cluster-timeout-ms")) == {b"timeout": b"100", b"cluster-timeout-ms": b"3000"}
    for rest in ("nonsense 1", "port 1", "maxclients none", "timeout 6"):
        assert error(wire(f"CONFIG SET timeout 5 {rest}")).startswith("ERR ")
        assert pairs(wire("CONFIG GET timeout")) == {b"timeout": b"100"}
    before = info(wire, "clients")["connected_clients"]
    assert wire(f"CONFIG SET maxclients {before}") == b"OK"
    with sim.connect("a") as other:
        assert other.rest() == b"-ERR max number of clients reached\r\n"


def test_config_set_errors_name_the_option_and_the_cause(wire: Wire) -> None:
    unknown = "ERR Unknown option or number of arguments for CONFIG SET - 'nonsense'"
    assert error(wire("CONFIG SET nonsense 1")) == unknown
    failed = "ERR CONFIG SET failed (possibly related to argument "
    assert error(wire("CONFIG SET port 1")) == failed + "'port') - can't set immutable config"
    assert error(wire("CONFIG SET timeout 1 Timeout 2")) == failed + "'Timeout') - duplicate parameter"
    wrong = "argument couldn't be parsed into an integer"
    assert error(wire("CONFIG SET maxclients none")) == failed + f"'maxclients') - {wrong}"


def test_config_resetstat_clears_the_counters(wire: Wire) -> None:
    wire("GET nothing")
    assert int(info(wire, "stats")["keyspace_misses"]) > 0
    assert wire("CONFIG RESETSTAT") == b"OK"
    assert int(info(wire, "stats")["keyspace_misses"]) == 0


# --- INFO ---


def test_info_returns_the_requested_sections(wire: Wire) -> None:
    def titles(*sections: str) -> list[str]:
        text = wire(" ".join(["INFO", *sections])).decode()
        return [line[2:] for line in text.split("\r\n") if line.startswith("# ")]

    assert titles("raft") == ["Raft"]
    assert titles("CPU", "server", "cpu", "nonsense") == ["Server", "CPU"]
    assert titles("nonsense") == []
    default = titles()
    assert default == titles("default")
    assert {"Server", "Clients", "Memory", "Persistence", "Stats", "Replication", "Cluster", "Keyspace"} < set(default)
    assert {"Raft", "Respkv"} < set(default)
    assert "Commandstats" not in default
    assert set(titles("all")) == set(titles("everything")) == {*default, "Commandstats", "Latencystats"}


def test_info_is_verbatim_text_with_a_blank_line_between_sections(wire: Wire) -> None:
    wire("HELLO 3")
    assert wire.raw("INFO cluster") == b"=34\r\ntxt:# Cluster\r\ncluster_enabled:0\r\n\r\n"
    assert wire.raw("INFO nonsense") == b"=4\r\ntxt:\r\n"
    assert b"\r\n\r\n# Keyspace" in wire.raw("INFO cluster keyspace")


def test_info_raft_has_a_line_for_each_shard(wire: Wire) -> None:
    for i in range(50):
        wire(f"SET key:{i} value")
    shards = parse_shards(info(wire, "raft"))
    assert list(shards) == [0, 1, 2, 3]
    for fields in shards.values():
        assert list(fields)[:5] == ["role", "term", "leader", "commit", "applied"]
        assert (fields["role"], fields["leader"]) == ("leader", "a")
        assert int(fields["applied"]) == int(fields["commit"]) <= int(fields["last"])
    assert sum(int(fields["keys"]) for fields in shards.values()) == 50


def test_info_keyspace_counts_live_keys(sim: Sim, wire: Wire) -> None:
    assert "db0" not in info(wire, "keyspace")
    wire("SET stays 1")
    wire("SET leaves 1 PX 100000000")
    wire("SET gone 1 PX 1")
    sim.run(0.01)
    keys, expires, ttl = info(wire, "keyspace")["db0"].split(",")
    assert keys == "keys=2"
    assert expires == "expires=1"
    assert 40_000_000 < int(ttl.removeprefix("avg_ttl=")) <= 100_000_000


def test_info_commandstats_distinguishes_rejected_from_failed_calls(wire: Wire) -> None:
    wire("CONFIG RESETSTAT")
    for command in ("SET k word", "INCR k", "INCR k", "STRLEN", "STRLEN k", "SELECT a", "NONSENSE"):
        wire(command)
    found = info(wire, "commandstats")
    for name, calls, rejected, failed in (("incr", 2, 0, 2), ("strlen", 1, 1, 0), ("select", 1, 0, 1)):
        fields = dict(field.split("=") for field in found[f"cmdstat_{name}"].split(","))
        counted = (fields["calls"], fields["rejected_calls"], fields["failed_calls"])
        assert counted == (str(calls), str(rejected), str(failed)), name
    assert info(wire, "errorstats") == {"errorstat_ERR": "count=5"}


def test_info_latencystats_shows_the_configured_percentiles(wire: Wire) -> None:
    wire("CONFIG RESETSTAT")
    for command in ("SET k v", "GET k", "INCR n"):
        wire(command)
    for name in ("set", "get", "incr"):
        shown = info(wire, "latencystats")[f"latency_percentiles_usec_{name}"]
        assert re.fullmatch(r"p50=\d+\.\d{3},p99=\d+\.\d{3},p99\.9=\d+\.\d{3}", shown), name
    assert wire([b"CONFIG", b"SET", b"latency-tracking-info-percentiles", b"0.0 100.0"]) == b"OK"
    assert info(wire, "latencystats")["latency_percentiles_usec_get"].startswith("p0=")
    assert wire("CONFIG SET latency-tracking no") == b"OK"
    assert info(wire, "latencystats") == {}


def test_info_counts_keyspace_hits_and_misses_for_every_read_route(wire: Wire) -> None:
    wire("MSET a 1 b 2")
    wire("SET c 3 EX 100")
    wire("CONFIG RESETSTAT")
    for command in ("GET a", "GET nothing", "GET c", "MGET a b nothing", "STRLEN a", "TTL nothing", "GETDEL b"):
        wire(command)
    stats = info(wire, "stats")
    assert (stats["keyspace_hits"], stats["keyspace_misses"]) == ("6", "3")


@pytest.mark.slow
def test_info_reports_stale_keys_and_active_expiry_statistics(sim: Sim, wire: Wire) -> None:
    wire("DEBUG SET-ACTIVE-EXPIRE 0")
    for number in range(300):
        wire(f"SET {{t}}{number} v PX 1")
    for number in range(100):
        wire(f"SET {{t}}stays:{number} v EX 1000")
    sim.run(0.01)
    wire("CONFIG RESETSTAT")
    stats = info(wire, "stats")
    assert (stats["expired_stale_perc"], stats["expired_keys"]) == ("75.00", "0")
    assert stats["expired_time_cap_reached_count"] == "0"
    wire("DEBUG SET-ACTIVE-EXPIRE 1")
    sim.run_until(lambda: info(wire, "stats")["expired_stale_perc"] == "0.00")
    stats = info(wire, "stats")
    assert (stats["expired_keys"], stats["expired_time_cap_reached_count"]) == ("300", "1")
    wire("CONFIG RESETSTAT")
    assert info(wire, "stats")["expired_keys"] == "0"


def test_info_errorstats_counts_by_code(wire: Wire) -> None:
    wire("CONFIG RESETSTAT")
    for command in ("NONSENSE", "GET", "SELECT 99"):
        wire(command)
    assert info(wire, "errorstats") == {"errorstat_ERR": "count=3"}
    assert info(wire, "stats")["total_error_replies"] == "3"


def test_info_stats_reports_commands_per_second(sim: Sim, wire: Wire) -> None:
    def busy() -> bool:
        for _ in range(20):
            wire("PING")
        return int(info(wire, "stats")["instantaneous_ops_per_sec"]) > 50

    sim.run_until(busy)


# --- COMMAND ---


def test_command_lists_the_whole_command_table(wire: Wire) -> None:
    names = sorted(spec.name.encode() for spec in all_specs())
    with_children = [each.name.encode() for spec in all_specs() for each in (spec, *children(spec))]
    every = wire("COMMAND")
    assert isinstance(every, list)
    assert sorted(entry[0] for entry in every) == names
    assert sorted(wire("COMMAND LIST")) == sorted(with_children)
    assert wire("COMMAND COUNT") == len(names)
    assert sorted(pairs(wire("COMMAND DOCS"))) == names
    assert wire("COMMAND INFO") == every


def test_command_subcommands_look_up_individual_commands(wire: Wire) -> None:
    found = wire("COMMAND INFO Get nonsense client|LIST")
    assert isinstance(found, list)
    assert [entry and entry[0] for entry in found] == [b"get", None, b"client|list"]
    docs = wire("COMMAND DOCS GET nonsense config|get")
    assert list(pairs(docs)) == [b"get", b"config|get"]
    wire("MULTI")
    wire("COMMAND DOCS GET nonsense config|get")
    assert wire("EXEC") == [docs]
    assert wire("COMMAND GETKEYS MSET a 1 b 2") == [b"a", b"b"]
    with_flags = wire("COMMAND GETKEYSANDFLAGS GET a")
    assert isinstance(with_flags, list)
    assert [(key, sorted(flags)) for key, flags in with_flags] == [(b"a", [b"RO", b"access"])]
    assert wire("COMMAND LIST FILTERBY PATTERN CLIENT|K*") == [b"client|kill"]
    assert wire("COMMAND LIST FILTERBY MODULE any") == []


def test_every_help_reply_ends_with_the_help_subcommand(sim: Sim) -> None:
    wire = sim.connect("a", cluster_view=True)
    for container in (b"CLIENT", b"CLUSTER", b"COMMAND", b"CONFIG", b"DEBUG"):
        lines = wire([container, b"help"])
        assert isinstance(lines, list)
        assert lines[0] == container + b" <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"
        assert lines[-2:] == [b"HELP", b"    Show this text."]


# --- DEBUG, TIME ---


def test_debug_populate_creates_only_missing_keys(wire: Wire) -> None:
    assert wire("SET p:1 own") == b"OK"
    assert wire("DEBUG POPULATE 2500 p 12") == b"OK"
    assert wire("MGET p:0 p:1 p:2499 p:2500") == [b"value:0" + bytes(5), b"own", b"value:2499" + bytes(2), None]
    assert wire("SELECT 4") == b"OK"
    assert wire("DEBUG POPULATE 3") == b"OK"
    assert wire("DBSIZE") == 3
    assert error(wire("DEBUG POPULATE -1")) == "ERR value is out of range, must be positive"
    assert wire("FLUSHALL") == b"OK"


def digest(wire: Wire, rest: str = "") -> int:
    reply = wire("DEBUG DIGEST" + rest)
    assert isinstance(reply, bytes), reply
    assert len(reply) == 40
    return int(reply, 16)


def test_debug_digest_covers_exactly_the_live_keys(sim: Sim, wire: Wire) -> None:
    assert digest(wire) == 0
    wire.raw([b"MSET", *(word for i in range(2000) for word in (b"key:%d" % i, b"%d" % i))])
    first = digest(wire)
    assert first not in (0, digest(wire, " SHARD 0"))
    combined = 0
    for shard in range(4):
        combined ^= digest(wire, f" SHARD {shard}")
    assert combined == first
    wire("SET key:0 other")
    assert digest(wire) != first
    wire("SET key:0 0")
    assert digest(wire) == first
    wire("SET leaves 1 PX 1")
    sim.run(0.01)
    assert digest(wire) == first


def test_debug_rejects_unknown_shards_and_subcommands(wire: Wire) -> None:
    assert error(wire("DEBUG DIGEST SHARD 9")) == "ERR this node holds no replica of shard 9"
    unknown = "ERR unknown subcommand or wrong number of arguments for 'JMAP'. Try DEBUG HELP."
    assert error(wire("DEBUG JMAP")) == unknown


def test_debug_object_reports_encoding_and_serialized_length(wire: Wire) -> None:
    assert error(wire("DEBUG OBJECT nothing")) == "ERR no such key"
    for value, encoding, length in (("12", "int", 2), ("word", "embstr", 5), ("x" * 45, "raw", 12)):
        wire(f"SET key {value}")
        assert f"encoding:{encoding} serializedlength:{length} ".encode() in wire("DEBUG OBJECT key")
    wire("SADD set 1 2")
    assert b"encoding:intset serializedlength:5 " in wire("DEBUG OBJECT set")


def test_debug_object_sees_an_expired_key_until_it_is_removed(sim: Sim, wire: Wire) -> None:
    wire("DEBUG SET-ACTIVE-EXPIRE 0")
    wire("SET key 12 PX 1")
    wire("RPUSH list 1")
    wire("PEXPIRE list 1")
    sim.run(0.01)
    assert (wire("GET key"), wire("LLEN list")) == (None, 0)
    assert b"encoding:int " in wire("DEBUG OBJECT key")
    assert b"encoding:quicklist " in wire("DEBUG OBJECT list")
    assert wire("EXISTS key list") == 0
    wire("DEBUG SET-ACTIVE-EXPIRE 1")
    sim.run_until(lambda: str(wire("DEBUG OBJECT key")) == "ERR no such key")


def test_debug_digest_value_is_equal_for_copies(wire: Wire) -> None:
    wire("SADD {t}set 1 2")
    wire("SET {t}string word")
    wire("COPY {t}set {t}copy")
    first, second, string, nothing = wire("DEBUG DIGEST-VALUE {t}set {t}copy {t}string {t}none")
    assert first == second
    assert nothing == b"0" * 40
    assert len({first, string, nothing}) == 3
    wire("EXPIRE {t}copy 100")
    assert wire("DEBUG DIGEST-VALUE {t}copy") != [first]


def test_debug_quicklist_packed_threshold_validates_its_argument(wire: Wire) -> None:
    assert wire("DEBUG QUICKLIST-PACKED-THRESHOLD 1b") == b"OK"
    refused = "ERR argument must be a memory value bigger than 1 and smaller than 4gb"
    assert error(wire("DEBUG QUICKLIST-PACKED-THRESHOLD word")) == refused


def test_time_returns_the_current_time(sim: Sim, wire: Wire) -> None:
    seconds, microseconds = wire("TIME")
    assert abs(int(seconds) + int(microseconds) / 1e6 - sim["a"].wall_s()) < 0.01
    assert 0 <= int(microseconds) < 1_000_000


def test_replication_commands_point_to_import_and_export(wire: Wire) -> None:
    assert "respkv import redis://" in error(wire("REPLICAOF localhost 6379"))
    for command in ("SYNC", "PSYNC ? -1", "REPLCONF listening-port 6380", "REPLCONF capa eof capa psync2"):
        assert "respkv export" in error(wire(command))
    assert error(wire("PSYNC ? -1")).startswith("NOMASTERLINK ")  # after any other error, a replica retries at once
