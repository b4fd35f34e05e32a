"""Compares the stream commands with a real redis-server. Every reply and error must match."""

from __future__ import annotations

import shutil

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from tests.compat.strategies import call, odd_numbers, spliced, words
from tests.compat.targets import LIST_KEY, Command, StringsTarget, Target, assert_same, with_consumers

pytestmark = pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not in PATH")

LAST = b"18446744073709551615"

keys = st.sampled_from([b"s", b"s", b"s", b"r", LIST_KEY])
plain_ids = st.builds(b"%d-%d".__mod__, st.tuples(st.integers(0, 9), st.integers(0, 4)))
odd_ids = st.sampled_from([
    b"0", b"3", b"0-0", b"-", b"+", b"$", b">", b"(", b"(3", b"(0-0", b"(-", b"(%b-%b" % (LAST, LAST), b"1-", b"-1",
    b"1-*", b"3-*", LAST, b"%b-%b" % (LAST, LAST), b"%b0-1" % LAST, b"x", b"", b"1-1-1", b"9-9", b"%b-*" % LAST,
])  # fmt: skip
ids = st.one_of(plain_ids, plain_ids, plain_ids, odd_ids)
new_ids = st.one_of(
    st.builds(b"%d-%d".__mod__, st.tuples(st.integers(1, 99), st.integers(0, 4))),
    st.builds(b"%d-*".__mod__, st.integers(1, 99)),
    ids,
)
numbers = st.one_of(st.integers(-1, 6).map(b"%d".__mod__), st.integers(0, 6).map(b"%d".__mod__), odd_numbers)
idle_ms = st.one_of(st.sampled_from([b"-1", b"0", b"3600000"]), odd_numbers)  # none passes during a test
names = st.sampled_from([b"a", b"b", b"c", b""])
groups = st.sampled_from([b"g", b"g", b"g", b"h", b""])
pairs = st.lists(names, min_size=2, max_size=4)
trims = st.one_of(
    st.tuples(words(b"MAXLEN"), numbers), st.tuples(words(b"MINID"), ids),
    st.tuples(words(b"MAXLEN"), st.sampled_from([b"=", b"~"]), numbers),
    st.tuples(words(b"MINID"), st.sampled_from([b"=", b"~"]), ids),
    st.tuples(words(b"MAXLEN"), st.just(b"~"), numbers, words(b"LIMIT"), numbers),
).map(list)  # fmt: skip
count = spliced(st.tuples(words(b"COUNT"), numbers), max_size=1)
streams = st.lists(st.tuples(keys, st.one_of(ids, st.just(b">"))), min_size=1, max_size=2).map(
    lambda drawn: [b"STREAMS", *(key for key, _ in drawn), *(found for _, found in drawn)]
)
commands = st.one_of(
    call(words(b"XADD"), keys, new_ids, pairs),
    call(words(b"XADD"), keys, new_ids, st.just([b"f", b"1"])),
    call(words(b"XADD"), keys, spliced(words(b"NOMKSTREAM"), max_size=1), trims, new_ids, pairs),
    call(words(b"XTRIM"), keys, trims),
    call(words(b"XDEL"), keys, st.lists(ids, min_size=1, max_size=3)),
    call(words(b"XLEN"), keys),
    call(words(b"XRANGE", b"XREVRANGE"), keys, ids, ids, count),
    call(words(b"XRANGE"), keys, st.just([b"-", b"+"]), count),
    call(words(b"XREVRANGE"), keys, st.just([b"+", b"-"]), count),
    call(words(b"XREAD"), spliced(st.tuples(words(b"COUNT"), numbers), words(b"NOACK", b"GROUP"), max_size=1), streams),
    call(words(b"XREADGROUP"), words(b"GROUP"), groups, names, count, spliced(words(b"NOACK"), max_size=1), streams),
    call(words(b"XREADGROUP"), words(b"GROUP"), st.just([b"g", b"a"]), count, st.just([b"STREAMS", b"s", b">"])),
    call(words(b"XACK"), keys, groups, st.lists(ids, min_size=1, max_size=3)),
    call(words(b"XPENDING"), keys, groups),
    call(words(b"XPENDING"), keys, groups, spliced(st.tuples(words(b"IDLE"), idle_ms), max_size=1), ids, ids, numbers,
         st.lists(names, max_size=1)),
    call(words(b"XPENDING"), keys, groups, st.just([b"-", b"+", b"10"])),
    call(words(b"XCLAIM"), keys, groups, names, st.sampled_from([b"0", b"0", b"x", b"-1"]),
         st.lists(ids, min_size=1, max_size=3), spliced(
        words(b"FORCE", b"JUSTID", b"nonsense"), st.tuples(words(b"RETRYCOUNT", b"LASTID", b"IDLE"), numbers),
        max_size=2,
    )),
    call(words(b"XAUTOCLAIM"), keys, groups, names, st.sampled_from([b"0", b"0", b"x", b"-1"]), ids, spliced(
        words(b"JUSTID", b"nonsense"), st.tuples(words(b"COUNT"), numbers), max_size=2,
    )),
    call(words(b"XSETID"), keys, ids, spliced(
        st.tuples(words(b"ENTRIESADDED"), numbers), st.tuples(words(b"MAXDELETEDID"), ids), max_size=2,
    )),
    call(words(b"XGROUP"), words(b"CREATE"), keys, groups, ids, spliced(
        words(b"MKSTREAM"), st.tuples(words(b"ENTRIESREAD"), numbers), max_size=2,
    )),
    call(words(b"XGROUP"), words(b"CREATE"), st.just([b"s", b"g", b"0", b"MKSTREAM"])),
    call(words(b"XGROUP"), words(b"SETID"), keys, groups, ids, spliced(
        st.tuples(words(b"ENTRIESREAD"), numbers), max_size=1,
    )),
    call(words(b"XGROUP"), words(b"DESTROY"), keys, groups),
    call(words(b"XGROUP"), words(b"CREATECONSUMER", b"DELCONSUMER"), keys, groups, names),
    call(words(b"XINFO"), words(b"STREAM"), keys, st.sampled_from([
        [], [], [b"FULL"], [b"FULL", b"COUNT", b"2"], [b"x"],
    ])),
    call(words(b"XINFO"), words(b"GROUPS"), keys),
    call(words(b"XINFO"), words(b"CONSUMERS"), keys, groups),
    call(words(b"DEL", b"TYPE", b"DUMP"), keys),
    call(words(b"OBJECT"), st.just(b"ENCODING"), keys),
    call(words(b"RENAME", b"COPY"), keys, keys),
)  # fmt: skip


ADDED = [[b"XADD", b"s", b"%d-0" % number, b"f", b"v"] for number in (1, 2, 3, 4)]
GROUP = [b"XGROUP", b"CREATE", b"s", b"g", b"0"]
CLAIM = [b"XCLAIM", b"s", b"g", b"a", b"0", b"1", b"FORCE"]
READ = [b"XREADGROUP", b"GROUP", b"g", b"a", b"COUNT", b"3", b"STREAMS", b"s", b">"]


@pytest.mark.sample(1)
@settings(suppress_health_check=list(HealthCheck))
@given(script=st.lists(commands, max_size=40))
@example(script=[*ADDED, GROUP, READ, [b"XDEL", b"s", b"2"], [b"XAUTOCLAIM", b"s", b"g", b"b", b"0", b"0"]])
@example(script=[*ADDED, [b"XDEL", b"s", b"1"], GROUP, READ, [b"XINFO", b"GROUPS", b"s"]])
@example(script=[*ADDED, GROUP, CLAIM, [b"XPENDING", b"s", b"g", b"-", b"+", b"9"]])
@example(script=[[b"XADD", b"s", b"+5-+1", b"f", b"v"], [b"XRANGE", b"s", b"+5", b"+"]])
@example(script=[*ADDED, GROUP, [*CLAIM, b"JUSTID"], [b"XPENDING", b"s", b"g", b"-", b"+", b"9"]])
def test_replies_match_redis(redis: Target, ours: Target, script: list[Command]) -> None:
    assert_same(redis, ours, with_consumers(script))


@settings(max_examples=40, suppress_health_check=list(HealthCheck))
@given(script=st.lists(commands.filter(lambda args: LIST_KEY not in args), max_size=40))
def test_node_replies_match_redis_in_both_protocols(both: list[StringsTarget], script: list[Command]) -> None:
    assert_same(*both, with_consumers(script))
