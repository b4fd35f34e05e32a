"""Compares the hash and set commands with a real redis-server. Every reply and error must match.

Field expiry commands are compared only if the server is Redis 8.
"""

from __future__ import annotations

import shutil

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from respkv.commands.core.table import COMMANDS
from tests.compat.strategies import call, floats, integers, odd_numbers, spliced, values, words
from tests.compat.targets import LIST_KEY, Command, SocketTarget, StringsTarget, Target, assert_same

pytestmark = pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not in PATH")

NAMES = sorted(name for name, spec in COMMANDS.items() if spec.group in ("hash", "set") and spec.since < "7.1")
# These commands return random results, so the tests request all elements or use invalid arguments.
RANDOM = (b"SPOP", b"SRANDMEMBER", b"HRANDFIELD")

hash_keys = st.sampled_from([b"h", b"g"])
set_keys = st.sampled_from([b"s", b"r", b"q"])
keys = st.one_of(hash_keys, set_keys, st.sampled_from([b"string", LIST_KEY]))
members = st.one_of(st.sampled_from([b"a", b"b", b"c", b"1", b"2", b"30", b""]), values)
cursors = st.sampled_from([b"0", b"0", b"0", b"", b"x"])
scan_options = spliced(
    st.tuples(words(b"MATCH"), st.sampled_from([b"*", b"a*", b"[ab1]", b"?"])),
    st.tuples(words(b"COUNT"), st.sampled_from([b"1000", b"0", b"x"])),
    words(b"COUNT", b"TYPE", b"nonsense"),
    max_size=3,
).map(lambda options: [b"COUNT", b"1000", *options])  # everything in one call
counts = st.sampled_from([b"0", b"100", b"9223372036854775807", b"-9223372036854775808", b"x", b"1.5", b""])


def family(hashes: st.SearchStrategy[bytes], sets: st.SearchStrategy[bytes]) -> st.SearchStrategy[Command]:
    return st.one_of(
        call(words(b"HSET", b"HMSET"), hashes, st.lists(members, max_size=8)),
        call(words(b"HSETNX"), hashes, members, members),
        call(words(b"HGET", b"HSTRLEN", b"HEXISTS"), hashes, members),
        call(words(b"HMGET", b"HDEL"), hashes, st.lists(members, max_size=4)),
        call(words(b"HGETALL", b"HKEYS", b"HVALS", b"HLEN"), hashes),
        call(words(b"HINCRBY"), hashes, members, st.one_of(integers, odd_numbers)),
        call(words(b"HINCRBYFLOAT"), hashes, members, floats),
        call(words(b"HRANDFIELD"), hashes, counts, spliced(words(b"WITHVALUES", b"WITHVALUES", b"nonsense"))),
        call(words(b"HSCAN"), hashes, cursors, scan_options),
        call(words(b"SADD"), sets, st.lists(members, max_size=8)),
        call(words(b"SREM", b"SMISMEMBER"), sets, st.lists(members, max_size=4)),
        call(words(b"SISMEMBER"), sets, members),
        call(words(b"SMEMBERS", b"SCARD"), sets),
        call(words(b"SPOP", b"SRANDMEMBER"), sets, counts, st.lists(members, max_size=1)),
        call(words(b"SMOVE"), sets, sets, members),
        call(words(b"SINTER", b"SUNION", b"SDIFF"), st.lists(sets, max_size=4)),
        call(words(b"SINTERSTORE", b"SUNIONSTORE", b"SDIFFSTORE"), sets, st.lists(sets, max_size=4)),
        call(words(b"SINTERCARD"), st.sampled_from([b"1", b"2", b"3", b"0", b"x", b"99"]), st.lists(sets, max_size=3),
             spliced(st.tuples(words(b"LIMIT"), st.sampled_from([b"0", b"1", b"-1", b"x"])), words(b"LIMIT"))),
        call(words(b"SSCAN"), sets, cursors, scan_options),
    )  # fmt: skip


commands = st.one_of(
    family(hash_keys, set_keys),
    family(hash_keys, set_keys),
    family(keys, keys),
    call(words(b"DEL", b"TYPE", b"EXISTS", b"TTL", b"PERSIST", b"GET", b"STRLEN"), keys),
    call(words(b"RENAME", b"COPY"), keys, keys),
    call(words(b"SET"), keys, members),
    call(words(b"EXPIRE"), keys, st.sampled_from([b"0", b"1000"])),
    call(st.sampled_from(NAMES).filter(lambda name: name.upper() not in RANDOM), st.lists(members, max_size=4)),
)


@settings(suppress_health_check=list(HealthCheck))
@given(script=st.lists(commands, max_size=40))
@example(script=[[b"HSET", b"h", b"f", b""], [b"HINCRBYFLOAT", b"h", b"f", b"1"], [b"HINCRBY", b"h", b"f", b"1"]])
@example(script=[[b"SADD", b"s", b"1"], [b"SMOVE", b"none", LIST_KEY, b"1"], [b"SMOVE", b"s", LIST_KEY, b"2"]])
def test_replies_match_redis(redis: Target, ours: Target, script: list[Command]) -> None:
    assert_same(redis, ours, script)


@settings(max_examples=40, suppress_health_check=list(HealthCheck))
@given(script=st.lists(commands, max_size=40))
def test_node_replies_match_redis_in_both_protocols(both: list[StringsTarget], script: list[Command]) -> None:
    assert_same(*both, script)


fields = st.sampled_from([b"a", b"b", b"c", b"d"])
counted = st.builds(
    lambda word, names, wrong: [word, b"%d" % len(names) if wrong is None else wrong, *names],
    words(b"FIELDS", b"FIELDS", b"FIELDS", b"FIELDS", b"nonsense"),
    st.lists(fields, min_size=1, max_size=3),
    st.one_of(st.none(), st.none(), st.none(), st.sampled_from([b"0", b"2", b"-1", b"x", b"99999999999"])),
)
seconds = st.sampled_from([b"0", b"1000", b"1000", b"2000", b"-1", b"x", b"70368744177", b"70368744178", b"9" * 19])
unix_times = st.sampled_from([b"0", b"1", b"4102444800", b"4102444800", b"4102445000", b"70368744177", b"70368744178"])
milliseconds = st.builds(lambda text: text + b"000" if text.isdigit() and len(text) < 12 else text, seconds)
unix_milliseconds = unix_times.map(lambda text: text + b"000")
conditions = st.lists(words(b"NX", b"XX", b"GT", b"LT"), max_size=1)
expirations = spliced(
    st.tuples(words(b"EX"), seconds), st.tuples(words(b"PX"), milliseconds), st.tuples(words(b"EXAT"), unix_times),
    st.tuples(words(b"PXAT"), unix_milliseconds), words(b"PERSIST", b"KEEPTTL", b"FNX", b"FXX", b"nonsense", b"EX"),
    max_size=2,
)  # fmt: skip
pairs = st.lists(st.tuples(fields, members), min_size=1, max_size=3).map(
    lambda drawn: [b"FIELDS", b"%d" % len(drawn), *(word for pair in drawn for word in pair)]
)
expiring = st.one_of(
    call(words(b"HSET"), hash_keys, st.just([b"a", b"1", b"b", b"2", b"c", b"3"])),
    call(words(b"HEXPIRE"), hash_keys, seconds, conditions, counted),
    call(words(b"HPEXPIRE"), hash_keys, milliseconds, conditions, counted),
    call(words(b"HEXPIREAT"), hash_keys, unix_times, conditions, counted),
    call(words(b"HPEXPIREAT"), hash_keys, unix_milliseconds, conditions, counted),
    call(words(b"HTTL", b"HPTTL", b"HEXPIRETIME", b"HPEXPIRETIME"), hash_keys, counted),
    call(words(b"HTTL", b"HPTTL", b"HEXPIRETIME", b"HPEXPIRETIME"), hash_keys, st.just([b"FIELDS", b"2", b"a", b"b"])),
    call(words(b"HPERSIST", b"HGETDEL"), hash_keys, counted),
    call(words(b"HGETEX"), hash_keys, expirations, counted),
    call(words(b"HSETEX"), hash_keys, expirations, pairs),
    call(words(b"HSETEX"), hash_keys, expirations, counted),
    call(words(b"HINCRBY", b"HINCRBYFLOAT", b"HSETNX"), hash_keys, fields, st.just(b"1")),
    call(words(b"HSCAN"), hash_keys, st.just(b"0"), st.just([b"COUNT", b"1000", b"NOVALUES"])),
    call(words(b"COPY", b"RENAME"), hash_keys, hash_keys),
    call(words(b"HGETALL", b"HLEN", b"TTL", b"EXISTS"), hash_keys),
    call(words(b"SET"), st.just(b"h"), st.just(b"1")),
)


@pytest.mark.campaign
@settings(suppress_health_check=list(HealthCheck))
@given(script=st.lists(expiring, max_size=30))
def test_fields_expire_as_in_redis_8(redis: SocketTarget, ours: Target, script: list[Command]) -> None:
    if redis.run([[b"COMMAND", b"INFO", b"HSETEX"]]) == [[None]]:
        pytest.skip("redis-server has no HSETEX")
    assert_same(redis, ours, script)
