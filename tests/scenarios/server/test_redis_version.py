"""The option `redis-version`: all nodes use the last value that all of them had."""

from __future__ import annotations

import pytest

from respkv.admin.overview import NodeStatus, find_warnings
from tests.sim.cluster import Sim

OLD, NEW = "7.4.0", "8.8.0"
TEXTS = {"7.0.15": b"3.1400000000000001", OLD: b"3.14", NEW: b"3.14"}
NUMBERS = {"7.0.15": 0x07000F, OLD: 0x070400, NEW: 0x080800}
SCRIPT = "return{redis.REDIS_VERSION_NUM,redis.call('ECHO',3.14),redis.pcall('ZSCORE','z','m')}"
LIBRARY = (
    b"#!lua name=l\nlocal version = redis.REDIS_VERSION redis.register_function('f', function() return version end)"
)


def assert_reports(sim: Sim, version: str) -> None:
    """Checks each running node with each of them as the leader."""
    text = TEXTS[version]
    sim.run(1)
    for leader in sim.running[:3]:
        sim.transfer(0, leader)
        for name in sim.running:
            with sim.connect(name) as wire:
                wire.pipeline("ZADD z 3.14 m", [b"FUNCTION", b"LOAD", LIBRARY])
                assert sim.info(name, "server")["redis_version"] == version
                assert wire("HELLO")[3] == wire("FCALL f 0") == version.encode()
                assert wire("ZSCORE z m") == wire("ZINCRBY z 0 m") == wire("ZSCAN z 0")[1][1] == text
                assert wire(f"EVAL {SCRIPT} 0") == [NUMBERS[version], text, text]


def warnings(sim: Sim) -> str:
    return " ".join(find_warnings([NodeStatus(name, name, info=sim.info(name)) for name in sim.running]))


@pytest.mark.slow
def test_a_rolling_change_takes_effect_with_the_last_node() -> None:
    with Sim() as sim:
        for name in "abc":
            assert_reports(sim, OLD)
            sim.kill(name)
            assert_reports(sim, OLD)
            sim[name].options["redis_version"] = NEW
            sim.rejoin(name)
        assert_reports(sim, NEW)
        assert "redis-version" not in warnings(sim)
        for name in "ab":
            assert sim.call(name, f"CONFIG SET redis-version {OLD}") == b"OK"
        assert_reports(sim, NEW)
        assert "the redis-version of a, b is not in effect" in warnings(sim)
        sim.call("c", f"CONFIG SET redis-version {OLD}")
        assert_reports(sim, OLD)
        assert b"redis_version" not in sim.world.cluster_map.to_bytes()


def test_versions_before_7_2_have_long_doubles() -> None:
    with Sim(redis_version="7.0.15") as sim:
        assert_reports(sim, "7.0.15")


@pytest.mark.parametrize(("version", "longitude"), [(OLD, b"13.36138933897018433"), (NEW, b"13.361389338970184")])
def test_coordinates_are_short_doubles_from_8_0_on(version: str, longitude: bytes) -> None:
    with Sim(1, redis_version=version) as sim, sim.connect("a") as wire:
        assert wire.pipeline("GEOADD g 13.361389 38.115556 m", "GEOPOS g m")[-1][0][0] == longitude


@pytest.mark.parametrize(("version", "nacked"), [(OLD, None), ("8.6.0", None), (NEW, 2)])
def test_full_stream_info_counts_released_entries_from_8_8_on(version: str, nacked: int | None) -> None:
    with Sim(1, redis_version=version) as sim, sim.connect("a") as wire:
        wire.pipeline(*(f"XADD s {number} f v" for number in (1, 2, 3)), "XGROUP CREATE s g 0")
        wire.pipeline("XREADGROUP GROUP g c STREAMS s >", "XNACK s g FAIL IDS 2 2 3")
        [group] = wire("XINFO STREAM s FULL COUNT 1")[-1]
        fields = dict(zip(group[::2], group[1::2], strict=True))
        assert (fields[b"pel-count"], fields.get(b"nacked-count")) == (3, nacked)


def test_the_version_outlasts_a_restart_without_one_member() -> None:
    with Sim(redis_version=NEW) as sim:
        sim.kill("abc")
        sim["a"].options["redis_version"] = OLD
        sim.rejoin("ab")
        assert_reports(sim, NEW)
        assert not sim.events("redis_version_changed")


def test_a_single_node_changes_at_once_and_keeps_its_version_when_another_joins() -> None:
    with Sim(nodes=1, sentinel_port=26379) as sim:
        assert sim.connect("a").pipeline(f"CONFIG SET redis-version {NEW}", "HELLO")[1][3] == NEW.encode()
        assert NEW.encode() in sim.call("a", "LOLWUT")
        sim.run(1)
        for name in ("a", sim.join()):
            hello, info = sim.connect(name, sentinel=True).pipeline("HELLO", "INFO")
            assert hello[3] == NEW.encode()
            assert f"redis_version:{NEW}".encode() in info


def test_blocked_and_concurrent_clients_get_short_doubles() -> None:
    with Sim(shards=2, redis_version=NEW) as sim:
        (first,), (second,) = sim.keys_of_shard(0), sim.keys_of_shard(1)
        blocked = [sim.send(name, f"BZPOPMIN {keys} 0") for name in "bc" for keys in (second, f"{first} {second}")]
        sim.run(1)
        writers = [sim.send("c", f"ZINCRBY {second} 3.14 {member}") for member in "mnop"]
        assert [wire.reply() for wire in writers] == [wire.reply()[2] for wire in blocked] == [b"3.14"] * 4


@pytest.mark.slow
@pytest.mark.parametrize("shards", [1, 2])
def test_the_scores_of_a_search_are_short_doubles(shards: int) -> None:
    with Sim(shards=shards, redis_version=NEW) as sim, sim.connect("c") as wire:
        wire.pipeline("FT.CREATE i SCORE 0.1 SCHEMA t TEXT", "HSET k t word")
        search = "FT.SEARCH i word SCORER DOCSCORE WITHSCORES NOCONTENT"
        assert wire(search) == [1, b"k", b"0.1"]
        assert wire.pipeline("MULTI", search, "EXEC")[-1] == [wire(search)]
        assert wire.pipeline("MULTI", "SET x 1", search, "EXEC")[-1] == [b"OK", wire(search)]


def test_an_invalid_version_is_refused() -> None:
    with Sim(nodes=1) as sim:
        for value in (b"", b"8", b"8.8", b"v8.8.0", b"8.8.0.1", b"8.256.0", b"8.08.0", b"8.8.0\r\n"):
            assert 'a version such as "8.8.0"' in str(sim.call("a", [b"CONFIG", b"SET", b"redis-version", value]))


@pytest.mark.parametrize("version", [OLD, NEW])
def test_the_commands_of_missing_types_are_unknown(version: str) -> None:
    with Sim(nodes=1, redis_version=version) as sim, sim.connect("a") as wire:
        for name in ("CF.ADD", "CMS.INCRBY", "TOPK.ADD", "TDIGEST.ADD", "TS.ADD", "VADD", "ARSET"):
            assert str(wire(f"{name} k 1")).startswith(f"ERR unknown command '{name}'")
            assert "(respkv does not support " in str(wire(f"{name} k 1"))
            assert "Unknown Redis command" in str(wire(f"EVAL redis.call('{name}','k',1) 0"))
            assert wire(f"COMMAND INFO {name}") == [None]
