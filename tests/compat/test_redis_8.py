"""Compares features added in Redis 8.2 and later with a real redis-server. Every reply and error must match.

Requires `redis-server` 8.8 or later, which is newer than Debian's. The Makefile reruns these tests with a newer server
first in `PATH` if `.ci/redis` has found one.
"""

from __future__ import annotations

import re
import shutil
import subprocess
from collections.abc import Iterator
from itertools import chain
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.compat.strategies import call, odd_numbers, spliced, words
from tests.compat.targets import LIST_KEY, Command, Target, assert_same
from tests.support.cluster import NodeProcess
from tests.support.wire import Wire


def _version() -> tuple[int, ...]:
    """Returns the version of the redis-server in PATH, or an empty tuple if there is none."""
    if shutil.which("redis-server") is None:
        return ()
    version_text = subprocess.run(["redis-server", "--version"], capture_output=True, text=True, check=True).stdout
    found = re.search(r"v=(\d+)\.(\d+)", version_text)
    return tuple(map(int, found.groups())) if found else ()


pytestmark = [
    pytest.mark.campaign,
    pytest.mark.skipif(_version() < (8, 8), reason="redis-server in PATH is not 8.8 or later"),
]

DIGEST = b"9555e8555c62dcfd"
keys = st.sampled_from([b"a", b"a", b"a", b"b", b"c", LIST_KEY])
values = st.sampled_from([b"hello", b"hello", b"1", b"2", b"12.5", b"", b"x" * 300])
numbers = st.one_of(st.integers(-9, 9).map(b"%d".__mod__), odd_numbers)
times = st.one_of(
    st.tuples(words(b"EX", b"PX"), st.sampled_from([b"100000", b"200000", b"0", b"-1", b"x"])),
    st.tuples(words(b"EXAT", b"PXAT"), st.sampled_from([b"1", b"9999999999999", b"x"])),
)
conditions = st.one_of(
    st.tuples(words(b"IFEQ", b"IFNE"), values),
    st.tuples(words(b"IFDEQ", b"IFDNE"), st.sampled_from([DIGEST, DIGEST.upper(), b"0" * 16])),
)
no_digest = st.tuples(words(b"IFDEQ", b"IFDNE"), st.just(b"12"))  # Redis replies twice if GET follows it
changes = st.one_of(
    st.tuples(words(b"BYINT", b"BYFLOAT", b"LBOUND", b"UBOUND"), numbers),
    times,
    words(b"SATURATE", b"ENX", b"PERSIST"),
)
pairs = st.lists(st.tuples(keys, values), min_size=1, max_size=3).map(lambda found: list(chain.from_iterable(found)))
strings = st.one_of(
    call(words(b"SET"), keys, values, spliced(conditions, max_size=1), spliced(times, words(b"GET"), max_size=2)),
    call(words(b"SET"), keys, values, spliced(no_digest, max_size=1)),
    call(words(b"DELEX"), keys, spliced(conditions, no_digest, max_size=1)),
    call(words(b"DIGEST", b"GET", b"PTTL"), keys),
    call(words(b"MSETEX"), st.sampled_from([b"1", b"2", b"3", b"0", b"x"]),
         pairs, spliced(times, words(b"NX", b"XX", b"KEEPTTL"), max_size=2)),
    call(words(b"INCREX"), keys, spliced(changes, max_size=4)),
    call(words(b"BITOP"), words(b"DIFF", b"DIFF1", b"ANDOR", b"ONE"), keys, st.lists(keys, min_size=1, max_size=4)),
)  # fmt: skip

ids = st.integers(0, 9).map(b"%d-0".__mod__)
references = spliced(words(b"KEEPREF", b"DELREF", b"ACKED"), max_size=1)
counted = st.lists(ids, min_size=1, max_size=3).map(lambda found: [b"IDS", b"%d" % len(found), *found])
groups = st.sampled_from([b"g", b"g", b"h"])
consumers = st.sampled_from([b"x", b"y"])
streams = st.one_of(
    call(words(b"XADD"), st.just(b"s"), references, st.integers(1, 30).map(b"%d-0".__mod__), st.just([b"f", b"1"])),
    call(words(b"XADD"), st.just(b"s"), references, words(b"MAXLEN"), numbers, st.just([b"30-*", b"f", b"1"])),
    call(words(b"XTRIM"), st.just(b"s"), words(b"MAXLEN", b"MINID"), st.integers(0, 9).map(b"%d".__mod__), references),
    call(words(b"XGROUP"), words(b"CREATE"), st.just(b"s"), groups, st.just([b"0", b"MKSTREAM"])),
    call(words(b"XREADGROUP"), words(b"GROUP"), groups, consumers, st.just([b"COUNT", b"2", b"STREAMS", b"s", b">"])),
    call(words(b"XREADGROUP"), words(b"GROUP"), groups, consumers,
         st.just([b"CLAIM", b"99999", b"STREAMS", b"s", b">"])),
    call(words(b"XDELEX"), st.just(b"s"), references, counted),
    call(words(b"XACKDEL"), st.just(b"s"), groups, references, counted),
    call(words(b"XNACK"), st.just(b"s"), groups, words(b"SILENT", b"FAIL", b"FATAL"), counted,
         spliced(words(b"FORCE"), st.tuples(words(b"RETRYCOUNT"), numbers), max_size=2)),
    call(words(b"XACK"), st.just(b"s"), groups, st.lists(ids, min_size=1, max_size=3)),
    call(words(b"XPENDING", b"XLEN"), st.just(b"s"), spliced(groups, max_size=1)),
    call(words(b"XRANGE"), st.just([b"s", b"-", b"+"])),
)  # fmt: skip


@settings(suppress_health_check=list(HealthCheck))
@given(script=st.lists(strings, max_size=30))
def test_string_commands_match_redis(redis: Target, ours: Target, script: list[Command]) -> None:
    assert_same(redis, ours, script)


@settings(suppress_health_check=list(HealthCheck))
@given(script=st.lists(streams, max_size=40))
def test_stream_commands_match_redis(redis: Target, ours: Target, script: list[Command]) -> None:
    assert_same(redis, ours, script)


small_ids = st.integers(0, 9).map(b"%d-0".__mod__)
lag_changes = st.one_of(
    st.just([b"XADD", b"s", b"0-*", b"f", b"1"]),
    call(words(b"XADD"), st.just(b"s"), small_ids, st.just([b"f", b"1"])),
    call(words(b"XDEL"), st.just(b"s"), small_ids),
    call(words(b"XTRIM"), st.just([b"s", b"MAXLEN"]), st.integers(0, 3).map(b"%d".__mod__)),
    st.just(b"XREADGROUP GROUP g c COUNT 1 STREAMS s >".split()),
    call(words(b"XGROUP"), st.just([b"SETID", b"s", b"g"]), small_ids, st.sampled_from([[], [b"ENTRIESREAD", b"5"]])),
)


@settings(suppress_health_check=list(HealthCheck))
@given(changes=st.lists(lag_changes, max_size=20))
def test_consumer_group_lag_matches_redis(redis: Target, ours: Target, changes: list[Command]) -> None:
    script = [b"XGROUP CREATE s g 0 MKSTREAM".split()]
    for change in changes:
        script += [change, b"XINFO GROUPS s".split()]
    redis.reset()
    ours.reset()
    assert ours.run(script) == redis.run(script)


WITHOUT_TIPS = {
    b"acl|setuser": "users are shared by all nodes, and a repeated `<password` fails",
    b"acl|deluser": "users are shared by all nodes, so all but one would report that they deleted none",
}
"""The commands that Redis's tips send to every node, and the reason why ours do not."""


def _tips(entries: list[Any]) -> Iterator[tuple[bytes, list[bytes]]]:
    for entry in entries:
        yield entry[0], entry[7]
        yield from _tips(entry[9])


def test_command_tips_match_redis(redis_port: int, shared_single: NodeProcess) -> None:
    """Cluster clients split commands, send them to several nodes and merge the replies according to their tips."""
    with Wire(redis_port) as redis, Wire(shared_single.port) as node:
        theirs, ours = (dict(_tips(wire("COMMAND"))) for wire in (redis, node))
    different = {name: ours[name] for name in ours.keys() & theirs.keys() if ours[name] != theirs[name]}
    assert different == {name: [] for name in WITHOUT_TIPS}
