"""Compares the sorted set commands with a real redis-server. Every reply and error must match."""

from __future__ import annotations

import shutil

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from respkv.commands.core.table import COMMANDS
from tests.compat.strategies import PARTICULAR, call, floats, spliced, values, words
from tests.compat.targets import LIST_KEY, Command, StringsTarget, Target, assert_same

pytestmark = pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not in PATH")

NAMES = sorted(name for name, spec in COMMANDS.items() if spec.group == "sorted-set" and "blocking" not in spec.flags)

keys = st.sampled_from([b"a", b"a", b"b", b"b", b"c", b"none", b"set", LIST_KEY])
members = st.sampled_from([b"a", b"ab", b"b", b"c", b"d", b"", b"10", b"-1"])
# Sums of these scores are exact in any order.
scores = st.sampled_from([b"0", b"1", b"-1", b"2.5", b"3", b"1e3", b"inf", b"-inf", b"-0", b"0x10", b"nan", b"x"])
indexes = st.sampled_from([b"0", b"1", b"2", b"-1", b"-2", b"5", b"-100", b"100", b"9223372036854775807", b"x"])
exclusive = st.sampled_from([b"(0", b"(1", b"(2.5", b"(inf", b"(-inf", b"(", b"(x"])
bounds = st.one_of(scores, exclusive, st.sampled_from([b"", b" 1", b"1e999"]))
names = st.sampled_from([b"-", b"+", b"[a", b"(a", b"[ab", b"(b", b"[", b"(", b"[c", b"(d", b"x", b"", b"-a"])
counted = st.builds(
    lambda sources, other: [b"%d" % len(sources) if other is None else other, *sources],
    st.lists(keys, min_size=1, max_size=4), st.one_of(*[st.none()] * 9, st.sampled_from([b"0", b"-1", b"x", b"9"])),
)  # fmt: skip
limits = spliced(st.tuples(words(b"LIMIT"), indexes, indexes), words(b"LIMIT"), max_size=1)
with_scores = spliced(words(b"WITHSCORES"), max_size=1)
range_options = spliced(
    words(b"REV", b"BYSCORE", b"BYLEX", b"WITHSCORES", b"nonsense"), st.tuples(words(b"LIMIT"), indexes, indexes)
)
weights = st.lists(scores, min_size=1, max_size=4).map(lambda found: [b"WEIGHTS", *found])
union_options = spliced(
    weights.map(tuple),
    st.tuples(words(b"AGGREGATE"), words(b"SUM", b"MIN", b"MAX", b"nonsense")),
    words(b"WITHSCORES"),
    max_size=3,
)
zadd_options = st.lists(words(b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR"), max_size=3)
BY_NAME = b"n"  # all members have the same score; otherwise lexicographic ranges are undefined

commands = st.one_of(
    call(words(b"ZADD"), keys, st.lists(st.tuples(scores, members).map(list), min_size=1, max_size=4).map(
        lambda pairs: [word for pair in pairs for word in pair]
    )),
    call(words(b"ZADD"), keys, zadd_options, scores, members),
    call(words(b"ZADD"), st.just(BY_NAME), st.just(b"0"), members),
    call(words(b"ZADD", b"ZINCRBY"), st.just(b"f"), floats, members),
    call(words(b"ZINCRBY"), keys, scores, members),
    call(words(b"ZREM", b"ZMSCORE"), keys, st.lists(members, max_size=4)),
    call(words(b"ZSCORE", b"ZRANK", b"ZREVRANK"), keys, members),
    call(words(b"ZCARD", b"ZPOPMIN", b"ZPOPMAX", b"TYPE", b"DEL"), keys),
    call(words(b"ZPOPMIN", b"ZPOPMAX"), keys, indexes),
    call(words(b"ZMPOP"), counted, words(b"MIN", b"MAX", b"nonsense"), spliced(st.tuples(words(b"COUNT"), indexes))),
    call(words(b"ZRANDMEMBER"), keys, st.sampled_from([b"100", b"0", b"x"]), with_scores),
    call(words(b"ZSCAN"), keys, st.sampled_from([b"0", b"x"]), spliced(
        st.tuples(words(b"MATCH"), st.sampled_from([b"*", b"a*"])), st.tuples(words(b"COUNT"), indexes)
    )),
    call(words(b"ZRANGE"), keys, indexes, indexes, range_options),
    call(words(b"ZRANGE"), keys, bounds, bounds, words(b"BYSCORE"), limits, with_scores, spliced(words(b"REV"))),
    call(words(b"ZRANGE"), st.just(BY_NAME), names, names, words(b"BYLEX"), limits, spliced(words(b"REV"))),
    call(words(b"ZREVRANGE"), keys, indexes, indexes, with_scores),
    call(words(b"ZRANGEBYSCORE", b"ZREVRANGEBYSCORE"), keys, bounds, bounds, with_scores, limits),
    call(words(b"ZRANGEBYLEX", b"ZREVRANGEBYLEX"), st.just(BY_NAME), names, names, limits),
    call(words(b"ZCOUNT", b"ZREMRANGEBYSCORE"), keys, bounds, bounds),
    call(words(b"ZLEXCOUNT", b"ZREMRANGEBYLEX"), st.just(BY_NAME), names, names),
    call(words(b"ZREMRANGEBYRANK"), keys, indexes, indexes),
    call(words(b"ZRANGESTORE"), keys, keys, indexes, indexes, spliced(words(b"REV", b"WITHSCORES"), max_size=1)),
    call(words(b"ZRANGESTORE"), keys, keys, bounds, bounds, words(b"BYSCORE"), limits),
    call(words(b"ZUNION", b"ZINTER", b"ZDIFF"), counted, union_options),
    call(words(b"ZUNIONSTORE", b"ZINTERSTORE", b"ZDIFFSTORE"), keys, counted, union_options),
    call(words(b"ZINTERCARD"), counted, spliced(st.tuples(words(b"LIMIT"), indexes), words(b"LIMIT"))),
    call(words(b"SADD"), st.just(b"set"), members),
    call(st.sampled_from(NAMES), st.lists(values, max_size=5)).filter(lambda args: args[0].upper() not in PARTICULAR),
)  # fmt: skip


@pytest.mark.sample(1)
@settings(suppress_health_check=list(HealthCheck))
@given(script=st.lists(commands, max_size=40))
@example(script=[[b"ZADD", b"k", b"inf", b"a"], [b"ZADD", b"k", b"NX", b"INCR", b"-inf", b"a"]])
@example(script=[[b"ZADD", b"k", b"1", b"a"], [b"ZRANGE", b"k", b"0", b"1", b"LIMIT", b"-5", b"-1"]])
def test_replies_match_redis(redis: Target, ours: Target, script: list[Command]) -> None:
    assert_same(redis, ours, script)


@settings(max_examples=40, suppress_health_check=list(HealthCheck))
@given(script=st.lists(commands, max_size=40))
def test_node_replies_match_redis_in_both_protocols(both: list[StringsTarget], script: list[Command]) -> None:
    assert_same(*both, script)
