"""Compares HyperLogLogs with a real redis-server. The replies and the stored bytes must match."""

from __future__ import annotations

import shutil

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.compat.strategies import call, values, words
from tests.compat.targets import LIST_KEY, Command, StringsTarget, Target, assert_same
from tests.support.cluster import NodeProcess

pytestmark = pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not in PATH")

keys = st.sampled_from([b"a", b"a", b"b", b"b", b"c", b"d", b"none", b"string", LIST_KEY])
few = st.lists(values, max_size=4)
many = st.builds(
    lambda start, count: [b"%d" % number for number in range(start, start + count)],
    st.integers(0, 1 << 20),
    st.sampled_from([50, 500, 3000]),
)

commands = st.one_of(
    call(words(b"PFADD"), keys, few),
    call(words(b"PFADD"), keys, many),
    call(words(b"PFCOUNT", b"GET", b"GET", b"DEL"), keys),
    call(words(b"PFCOUNT", b"PFMERGE"), st.lists(keys, max_size=4)),
    call(words(b"PFDEBUG"), words(b"ENCODING", b"DECODE", b"GETREG", b"TODENSE", b"nonsense"), keys),
    call(words(b"SET"), st.just(b"string"), values),
    call(words(b"SETRANGE"), keys, st.integers(0, 15).map(b"%d".__mod__), st.binary(min_size=1, max_size=1)),
)


@pytest.mark.sample(1)
@settings(suppress_health_check=list(HealthCheck))
@given(script=st.lists(commands, max_size=40))
def test_replies_match_redis(redis: Target, ours: Target, script: list[Command]) -> None:
    assert_same(redis, ours, script)


def test_node_replies_match_redis(redis_port: int, shared_single: NodeProcess) -> None:
    """This includes the cached cardinality in transactions, scripts and reads."""
    lines = [
        b"PFADD a 1 2 3", b"PFCOUNT a", b"GET a", b"PFADD a 4", b"MULTI", b"PFCOUNT a", b"EXEC",
        b"GET a", b"PFADD a 5", b"EVAL return_redis.call('PFCOUNT',KEYS[1]) 1 a", b"GET a",
        b"PFADD a 6", b"EVAL_RO return_redis.call('PFCOUNT',KEYS[1]) 1 a", b"PFCOUNT a b",
        b"GET a", b"PFSELFTEST x",
    ]  # fmt: skip
    both = [StringsTarget(port) for port in (redis_port, shared_single.port)]
    assert_same(*both, [[word.replace(b"_redis", b" redis") for word in line.split()] for line in lines])
    for target in both:
        target.close()
