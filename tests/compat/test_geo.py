"""Compares the geospatial commands with a real redis-server. Every reply and error must match."""

from __future__ import annotations

import shutil

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from respkv.commands.core.table import COMMANDS
from tests.compat.strategies import call, spliced, values, words
from tests.compat.targets import LIST_KEY, Command, StringsTarget, Target, assert_same
from tests.support.cluster import NodeProcess

pytestmark = pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not in PATH")

NAMES = sorted(name for name, spec in COMMANDS.items() if spec.group == "geo")

keys = st.sampled_from([b"a", b"a", b"a", b"b", b"none", b"scores", LIST_KEY])
members = st.sampled_from([b"a", b"b", b"c", b"d", b"e", b"f", b"none"])
longitudes = st.one_of(
    st.floats(-180, 180).map(b"%f".__mod__), st.sampled_from([b"180", b"-180", b"-0", b"180.1", b"1e3", b"inf", b"x"])
)
# Avoid the poles, because Redis misses some members across them.
latitudes = st.one_of(st.floats(-60, 60).map(b"%f".__mod__), st.sampled_from([b"0", b"85.1", b"-90", b"nan", b""]))
lengths = st.one_of(
    st.floats(0, 3e6).map(b"%f".__mod__), st.sampled_from([b"0", b"1e4", b"-1", b"inf", b"1e300", b"x"])
)
units = words(b"M", b"KM", b"FT", b"MI", b"parsec")
place = st.tuples(longitudes, latitudes).map(list)
points = st.lists(st.tuples(longitudes, latitudes, members), min_size=1, max_size=5).map(
    lambda found: [word for point in found for word in point]
)
options = spliced(
    words(b"WITHDIST", b"WITHHASH", b"WITHCOORD", b"ASC", b"DESC", b"ANY", b"nonsense"),
    st.tuples(words(b"COUNT"), st.sampled_from([b"1", b"3", b"0", b"x"])),
    max_size=3,
)
stores = spliced(st.tuples(words(b"STORE", b"STOREDIST"), keys), words(b"STORE"), max_size=2)
center = spliced(
    st.tuples(words(b"FROMMEMBER"), members), st.tuples(words(b"FROMLONLAT"), longitudes, latitudes), max_size=1
)
area = spliced(
    st.tuples(words(b"BYRADIUS"), lengths, units), st.tuples(words(b"BYBOX"), lengths, lengths, units), max_size=1
)

commands = st.one_of(
    call(words(b"GEOADD"), keys, points),
    call(words(b"GEOADD"), keys, points),
    call(words(b"GEOADD"), keys, st.lists(words(b"NX", b"XX", b"CH"), max_size=3), points),
    call(words(b"ZADD"), st.just(b"scores"), st.sampled_from([b"1", b"-1", b"1.5", b"1e15", b"1e18"]), members),
    call(words(b"GEOPOS", b"GEOHASH"), keys, st.lists(members, max_size=3)),
    call(words(b"GEODIST"), keys, members, members, st.lists(units, max_size=1)),
    call(words(b"GEOSEARCH"), keys, center, area, options),
    call(words(b"GEOSEARCH"), keys, center, area),
    call(words(b"GEOSEARCHSTORE"), keys, keys, center, area, options, st.lists(words(b"STOREDIST"), max_size=1)),
    call(words(b"GEORADIUS", b"GEORADIUS_RO"), keys, place, lengths, units, options, stores),
    call(words(b"GEORADIUSBYMEMBER", b"GEORADIUSBYMEMBER_RO"), keys, members, lengths, units, options, stores),
    call(words(b"ZRANGE"), keys, st.just([b"0", b"-1", b"WITHSCORES"])),
    call(st.sampled_from(NAMES), st.lists(values, max_size=8)),
)


@pytest.mark.sample(1)
@settings(suppress_health_check=list(HealthCheck))
@given(script=st.lists(commands, max_size=40))
def test_replies_match_redis(redis: Target, ours: Target, script: list[Command]) -> None:
    assert_same(redis, ours, script)


@pytest.mark.parametrize("protocol", [2, 3])
def test_node_replies_match_redis(redis_port: int, shared_single: NodeProcess, protocol: int) -> None:
    lines = [
        b"GEOADD k 13.361389 38.115556 Palermo 15.087269 37.502669 Catania", b"GEOPOS k Palermo none",
        b"GEODIST k Palermo Catania", b"GEOHASH k Palermo none", b"COMMAND GETKEYS GEORADIUS k 1 2 3 m STORE to",
        b"GEOSEARCH k FROMLONLAT 15 37 BYRADIUS 200 km ASC WITHCOORD WITHDIST WITHHASH",
        b"GEORADIUS k 15 37 200 km STORE to", b"ZCARD to",
        b"EVAL return_redis.call('GEOPOS',KEYS[1],'Palermo') 1 k",
    ]  # fmt: skip
    both = [StringsTarget(port, protocol) for port in (redis_port, shared_single.port)]
    assert_same(*both, [[word.replace(b"_redis", b" redis") for word in line.split()] for line in lines])
    for target in both:
        target.close()
