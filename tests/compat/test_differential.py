"""Sends the same commands to a real redis-server and to respkv. Every reply and error text must match.

The commands go both directly to respkv's command functions, where thousands of sequences take seconds, and to nodes in
both protocols. `asked` generates the commands, and `targets.comparable` defines what may differ. Skipped where
`redis-server` is not in PATH.
"""

from __future__ import annotations

import os
import random
import shutil
import time
from collections import deque
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from respkv.commands.core.describe import info
from respkv.commands.core.table import COMMANDS
from respkv.keyspace.collections.page_cache import PageCache
from tests.compat.histories import History, ReplicasTarget, small_pages
from tests.compat.strategies import (
    call,
    commands,
    compressible,
    floats,
    node_commands,
    spliced,
    values,
    words,
)
from tests.compat.targets import (
    LOCAL_REDIS_VERSION,
    Command,
    LocalTarget,
    SocketTarget,
    StringsTarget,
    Target,
    assert_same,
    comparable,
    plain,
)
from tests.support.cluster import NodeProcess, TestCluster
from tests.support.running import stable_cluster

pytestmark = pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not in PATH")


@pytest.fixture(scope="module", params=[(False, 0), (True, 0), (False, 3)], ids=["a batch per write", "one batch", "3"])
def ours(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[LocalTarget]:
    target = LocalTarget(tmp_path_factory.mktemp("respkv"), *request.param)
    yield target
    target.engine.close()


@settings(suppress_health_check=list(HealthCheck))
@given(script=st.lists(commands, max_size=30))
@example(script=[[b"SET", b"a", b"10.5"], [b"INCRBYFLOAT", b"a", b"0.1"], [b"INCRBYFLOAT", b"a", b"5.0e3"]])
@example(script=[[b"INCRBYFLOAT", b"a", b"1e4000"], [b"INCRBYFLOAT", b"a", b"1e4932"], [b"STRLEN", b"a"]])
@example(script=[[b"nope\r\n\x00x", b"y" * 200, b"z"], [b"nope" * 40], [b"nope", b"a" * 60, b"b" * 60, b"c" * 9]])
@example(script=[[b"SCAN", b"0", b""], [b"SSCAN", b"a", b"0", b""], [b"SADD", b"b", b"1"], [b"SSCAN", b"b", b"0", b""]])
@example(script=[[b"EXPIRE", b"a", b"100", b"\xc3\xa9\r\n"], [b"EXPIRE", b"a", b"100", b"x" * 300]])
def test_replies_match_redis(redis: Target, ours: LocalTarget, script: list[Command]) -> None:
    assert_same(redis, ours, script)
    if all(args[0].upper() != b"FLUSHALL" for args in script):
        ours.check_others()


@pytest.mark.sample(1)
@settings(suppress_health_check=list(HealthCheck))
@given(pairs=st.lists(st.tuples(floats, floats), min_size=1, max_size=20))
def test_float_arithmetic_matches_long_double(redis: Target, ours: Target, pairs: list[tuple[bytes, bytes]]) -> None:
    assert_same(redis, ours, [c for x, y in pairs for c in ([b"SET", b"a", x], [b"INCRBYFLOAT", b"a", y])])


def compare(redis: Target, directory: Path, seed: int, steps: int) -> None:
    """Runs the same history on a shard's replicas and on Redis, and compares them."""
    history = History(seed)
    with pytest.MonkeyPatch.context() as patch:
        small_pages(patch, random.Random(seed))
        ours = ReplicasTarget(directory, seed)
        redis.run([[b"FLUSHALL"]])
        for step in history.steps(steps):
            for args, theirs, own in zip(step, redis.run(step), ours.run(step), strict=True):
                assert comparable(args, own) == comparable(args, theirs), (seed, args)
            history.wait(step)
        ours.check()
        ours.close()


@pytest.mark.sample(1)
@pytest.mark.parametrize("worker", range(2))
def test_replicas_end_in_the_same_state_as_redis(redis: Target, tmp_path: Path, worker: int) -> None:
    """Runs random histories on keys of every type for `SECONDS` of CPU time, starting at `SEED`."""
    end = time.process_time() + float(os.environ.get("SECONDS") or 4)
    for seed in count(int(os.environ.get("SEED") or 0) + worker, 2):
        compare(redis, tmp_path / str(seed), seed, 150)
        if time.process_time() > end:
            break


def _keep_pages(self: PageCache) -> None:
    self._open, self.changed, self.expiry_changed = {}, {}, {}


def _show_open_pages(self: PageCache, key: bytes, version: int) -> Any:
    return self._open[key][key] if key in self._open else _at_version(self, key, version)


_at_version = PageCache.at_version


@pytest.mark.parametrize(("name", "mistake"), [("forget", _keep_pages), ("at_version", _show_open_pages)])
def test_histories_detect_pages_that_are_ahead_of_the_applied_state(
    redis: Target, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, mistake: Any
) -> None:
    """Covers pages changed by a discarded execution, and pages whose entry is not applied yet."""
    monkeypatch.setattr(PageCache, name, mistake)
    with pytest.raises(AssertionError):
        deque((compare(redis, tmp_path / str(seed), seed, 60) for seed in range(20)), maxlen=0)


elements = st.sampled_from([b"1", b"2", b"10", b"-1.5", b"0x10", b"1e1", b"3", b"03", b" 4", b"-inf", b"", b"a", b"b"])
patterns = st.sampled_from([b"w_*", b"*_w", b"h_*->f", b"h_*->", b"nosort", b"*", b"#", b"w_*->f"])
weights = call(words(b"MSET"), st.lists(st.tuples(elements.map(b"w_".__add__), elements), min_size=5).map(
    lambda pairs: [word for pair in pairs for word in pair]
))  # fmt: skip
fields = call(words(b"HSET"), elements.map(b"h_".__add__), st.just(b"f"), elements)
sorts = call(
    words(b"SORT", b"SORT", b"SORT_RO"),
    st.sampled_from([b"l", b"l", b"s", b"z", b"t"]),
    spliced(
        words(b"ASC", b"DESC", b"DESC"),
        words(b"ALPHA"),
        st.tuples(words(b"LIMIT"), st.integers(-2, 5).map(b"%d".__mod__), st.integers(-2, 9).map(b"%d".__mod__)),
        st.tuples(words(b"BY"), patterns),
        st.tuples(words(b"GET"), patterns),
        st.tuples(words(b"STORE"), st.just(b"t")),
        max_size=5,
    ),
)


def has_one_order(args: Command) -> bool:
    """Whether Redis defines the result order. It does not when text weights may tie, or for an unsorted set."""
    options = {word.upper() for word in args[2:]}
    if b"BY" not in options:
        return True
    return args[1] in (b"l", b"t") and not {b"ALPHA", b"LIMIT"} <= options


@pytest.mark.sample(1)
@settings(suppress_health_check=list(HealthCheck))
@given(
    items=st.lists(elements, min_size=1, max_size=12),
    others=st.lists(st.one_of(weights, fields), max_size=6),
    asked=st.lists(sorts.filter(has_one_order), min_size=1, max_size=12),
)
def test_sort_order_matches_redis(
    redis: Target, ours: Target, items: list[bytes], others: list[Command], asked: list[Command]
) -> None:
    members = [word for number, item in enumerate(items) for word in (b"%d" % (number % 3), item)]
    made = [[b"RPUSH", b"l", *items], [b"SADD", b"s", *items], [b"ZADD", b"z", *members]]
    assert_same(redis, ours, [*made, *others, *asked, [b"LRANGE", b"t", b"0", b"-1"]])


pattern_bytes = st.lists(
    st.sampled_from([b"*", b"?", b"[", b"]", b"^", b"-", b"\\", b"a", b"b", b"\x80", b"\xff"]), max_size=12
).map(b"".join)
text_bytes = st.lists(
    st.sampled_from([b"a", b"b", b"]", b"^", b"-", b"\\", b"[", b"\x7f", b"\x80", b"\xff"]), max_size=6
).map(b"".join)


@pytest.mark.sample(1)
@settings(suppress_health_check=list(HealthCheck))
@given(names=st.lists(text_bytes, min_size=1, max_size=12), patterns=st.lists(pattern_bytes, min_size=1, max_size=12))
def test_glob_patterns_match_as_in_redis(
    redis: Target, ours: Target, names: list[bytes], patterns: list[bytes]
) -> None:
    assert_same(redis, ours, [[b"SET", name, b""] for name in names] + [[b"KEYS", pattern] for pattern in patterns])


# --- the same against a node ---


@pytest.fixture(scope="module", params=[2, 3], ids=["RESP2", "RESP3"])
def protocol(request: pytest.FixtureRequest) -> int:
    return int(request.param)


@pytest.fixture(scope="module")
def strings_redis(redis_port: int, protocol: int) -> Iterator[StringsTarget]:
    target = StringsTarget(redis_port, protocol)
    yield target
    target.close()


@pytest.fixture(scope="module")
def node(shared_single: NodeProcess, protocol: int) -> Iterator[StringsTarget]:
    target = StringsTarget(shared_single.port, protocol)
    yield target
    target.close()


@pytest.mark.sample(1)
@settings(max_examples=80, suppress_health_check=list(HealthCheck))
@given(script=st.lists(node_commands, max_size=40))
def test_a_node_with_three_shards_matches_redis(
    strings_redis: StringsTarget, node: StringsTarget, script: list[Command]
) -> None:
    assert_same(strings_redis, node, script)


@pytest.fixture(scope="module")
def one_shard(tmp_path_factory: pytest.TempPathFactory, protocol: int) -> Iterator[StringsTarget]:
    directory = tmp_path_factory.mktemp("one-shard")
    with stable_cluster(directory, nodes=1, shards=1, REDIS_VERSION=LOCAL_REDIS_VERSION) as cluster:
        target = StringsTarget(cluster.nodes[0].port, protocol)
        yield target
        target.close()


@pytest.mark.sample(1)
@settings(max_examples=25, suppress_health_check=list(HealthCheck))
@given(script=st.lists(node_commands, max_size=40))
@example(script=[[b"MSETNX", b"a", b"1", b"b", b"2"], [b"RENAME", b"a", b"c"], [b"BITOP", b"OR", b"a", b"b", b"c"]])
def test_a_node_with_one_shard_matches_redis(
    strings_redis: StringsTarget, one_shard: StringsTarget, script: list[Command]
) -> None:
    assert_same(strings_redis, one_shard, script)


@pytest.fixture(scope="module")
def members(shared_cluster: TestCluster, protocol: int) -> Iterator[list[StringsTarget]]:
    targets = [StringsTarget(node.port, protocol) for node in shared_cluster.nodes]
    yield targets
    for target in targets:
        target.close()


@settings(max_examples=10, suppress_health_check=list(HealthCheck))
@given(
    script=st.lists(node_commands, max_size=30),
    which=st.integers(0, 2),
)
def test_every_node_of_a_cluster_matches_redis(
    strings_redis: StringsTarget, members: list[StringsTarget], which: int, script: list[Command]
) -> None:
    assert_same(strings_redis, members[which], script)


@pytest.mark.sample(1)
@settings(suppress_health_check=list(HealthCheck))
@given(stored=st.lists(st.one_of(values, compressible, st.integers(1, 60).map(lambda n: b"x" * n)), max_size=20))
@example(stored=[b"9999", b"10000", b"0", b"-1", b"007"])
def test_object_encodings_match_redis(redis: SocketTarget, ours: Target, stored: list[bytes]) -> None:
    asked = [[b"OBJECT", b"ENCODING", b"a"], [b"OBJECT", b"REFCOUNT", b"a"]]
    script = [row for value in stored for row in ([b"SET", b"a", value], *asked)]
    ours.reset()
    redis.reset()
    assert ours.run(script) == redis.run(script)


@pytest.mark.sample(3)
@pytest.mark.parametrize("seed", range(3))
def test_collection_encodings_match_redis_after_any_changes(redis: SocketTarget, ours: Target, seed: int) -> None:
    """This includes removing the elements that made a collection large."""
    rng = Random(seed)
    redis.reset()
    ours.reset()
    for _ in range(300):
        words = [b"%d" % number for number in range(rng.choice((1, 5, 129, 512, 513)))]
        words = rng.choice((words, [rng.choice((b"word", b"01", b"x" * 64, b"x" * 65))]))
        add, remove, key = rng.choice(((b"HSET", b"HDEL", b"h"), (b"SADD", b"SREM", b"s"), (b"ZADD", b"ZREM", b"z")))
        if rng.random() < 0.5:
            change = [remove, key, *words]
        elif key == b"s":
            change = [add, key, *words]
        else:
            change = [add, key, *(each for word in words for each in ((word, b"1") if key == b"h" else (b"1", word)))]
        commands = [change, [b"OBJECT", b"ENCODING", key]]
        assert ours.run(commands) == redis.run(commands), change[:4]


def test_replacing_a_large_value_keeps_the_hashtable_encoding(redis: SocketTarget, ours: Target) -> None:
    long, short = b"x" * 65, b"x" * 64
    for stored in ((short, short), (short, long), (long, short)):
        redis.reset()
        ours.reset()
        commands = [*([b"HSET", b"h", b"f", value] for value in stored), [b"OBJECT", b"ENCODING", b"h"]]
        assert ours.run(commands) == redis.run(commands)


def test_command_info_matches_redis(redis: SocketTarget) -> None:
    """Ignores notes, which have our own wording, and the arity of commands with a Redis 7.2 option (`WITHSCORE`).

    The tips are those of Redis 8, with which test_redis_8.py compares them.
    """

    def canonical(entry: list[Any]) -> list[Any]:
        specs = [dict(zip(spec[::2], spec[1::2], strict=True)) | {b"notes": b""} for spec in entry[8]]
        children = [canonical(child) for child in entry[9] if child[0] in known]
        head = entry[:1] if entry[0] in {b"zrank", b"zrevrank"} else entry[:2]
        return [*head, sorted(entry[2]), *entry[3:6], sorted(entry[6]), specs, sorted(children)]

    children = [spec for container in COMMANDS.values() for spec in container.subcommands.values()]
    known = {spec.name.encode() for spec in children if spec.since < "7.1"}

    for name in sorted(name for name, spec in COMMANDS.items() if spec.kind == "data" and name.islower()):
        theirs = redis.run([[b"COMMAND", b"INFO", name]])[0][0]
        if theirs is None:  # a command of a later Redis version
            continue
        assert canonical(plain(info(COMMANDS[name]))) == canonical(theirs), name
