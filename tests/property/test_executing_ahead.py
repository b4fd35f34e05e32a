"""An execution that runs ahead gives the replies and data that it would have given on the applied log."""

from __future__ import annotations

import random
from collections import Counter, deque
from contextlib import suppress
from functools import partial

import pytest

from respkv.constants.tunables import Tunables
from respkv.keyspace.ahead import AheadView
from respkv.keyspace.collections.page_cache import PageCache
from respkv.keyspace.digest import digest
from respkv.keyspace.system import RECORDS_BUCKET
from respkv.keyspace.values import ReadNeedsLog
from respkv.keyspace.write_txn import WriteTxn
from respkv.shard.protocol.operations import EXPIRE_OP
from respkv.shard.protocol.runs import Ops
from respkv.shard.state.executor import CommandHitCorruption
from respkv.shard.state.machine import Machine
from tests.compat.histories import History
from tests.compat.targets import comparable, plain
from tests.support.clock import stopped_clock
from tests.support.engines import compact, open_test_engine, random_page_limits
from tests.support.one_leader import leading, ops
from tests.support.one_shard import NOW_MS

IN_FLIGHT_MAX = 3
SCRIPT = "return{redis.call('rpush',KEYS[1],ARGV[1]),redis.call('lrange',KEYS[1],-3,-1)}"
# What `History` lacks. `#` stands for a key's number, and `?` for a name.
ORDINARY = [
    *("XADD e# * f ?", "XADD e# MAXLEN 30 * f ?", "XRANGE e# - +", "XGROUP CREATE e# g 0 MKSTREAM", "XLEN e#"),
    *("XREADGROUP GROUP g c COUNT 2 STREAMS e# >", "XAUTOCLAIM e# g d 0 0 COUNT 2", "PEXPIRE e# 900"),
    *('JSON.SET j# $ {"a":[],"n":0}', "JSON.ARRAPPEND j# $.a ?", "JSON.NUMINCRBY j# $.n 1", "JSON.GET j#"),
    *("PEXPIRE j# 500", "BF.ADD b# ?", "BF.MEXISTS b# ? ?", "PFADD p# ?", "PFCOUNT p#", "GEOADD g# 1.? 2.? ?"),
    *("HPEXPIRE h# 20 FIELDS 1 ?", "HPEXPIRE h# 300 FIELDS 1 ?", "HPTTL h# FIELDS 1 ?", "HPERSIST h# FIELDS 1 ?"),
    *("SET u# ? PX 30", "SET u# ? NX PX 300", "GETEX u# PX 40", "PEXPIRE u# 60", "PERSIST u#", "APPEND u# ?"),
    *("SETBIT u# ? 1", "OBJECT ENCODING u#", "PTTL u#", "GETDEL u#", "MSET u# ? u# ?", "MGET u# u#", "BITCOUNT u#"),
    *("PEXPIRE t# 200", "GETEX t# PX 100", "STRLEN t#", "GETRANGE t# 0 5", "MOVE u# 1", "SORT l# BY t* ALPHA"),
]
RARE = ["DBSIZE", "KEYS *", "FLUSHDB", f"EVAL {SCRIPT} 1 l# ?"]


class Replicas:
    """A leader that runs ahead, a follower of it, and a `reference` that applies each entry before the next."""

    def __init__(self, directory, seed, engine):
        self.rng, self.history, self.now_ms = random.Random(seed), History(seed), NOW_MS
        tunables = Tunables(**random_page_limits(self.rng))
        engines = [open_test_engine(directory / name, engine, tunables=tunables, cache_bytes=1 << 18) for name in "abc"]
        self.machines = [Machine(each, lambda: self.now_ms, stopped_clock()) for each in engines]
        self.leader, self.follower, self.reference = self.machines
        self.leader.db.pages.limit(self.rng.choice((1, 1 << 14, 1 << 28, 1 << 28)))
        self.in_flight = deque()  # the timestamp, records and result of each entry
        self.counts = Counter()

    def command(self):
        rng, history = self.rng, self.history
        if rng.random() < 0.6:
            return history.command()
        words = rng.choice(RARE if rng.random() < 0.05 else ORDINARY).encode().split()
        return [word.replace(b"#", b"%d" % rng.randrange(history.keys)).replace(b"?", history.name()) for word in words]

    def step(self):
        rng = self.rng
        self.now_ms += rng.choice((0, 1, 5, 20))
        commands = [self.command() for _ in range(rng.choice((1, 1, 3, 8)))]
        if rng.random() < 0.1:
            commands.append([EXPIRE_OP, *self.leader.due(100)])
        if rng.random() < 0.03:
            self.execute([self.command() for _ in range(3)])
            self.leader.discard_execution()
        result, expected = self.execute(commands), self.reference.run(self.now_ms, [Ops(commands)])
        for args, *replies in zip(commands, result.replies, expected.replies, strict=True):
            own, theirs = (comparable(args, plain(reply)) for reply in replies)
            assert own == theirs or (args[0] == b"KEYS" and sorted(own) == sorted(theirs)), args
        self.reference.apply(self.reference.applied + 1, 1, self.now_ms, expected.changes.batch.columns(), expected)
        columns = result.changes.batch.columns()
        self.in_flight.append((self.now_ms, columns, result))
        is_opaque = result.changes.is_opaque or RECORDS_BUCKET in columns.buckets
        self.apply(leaving=0 if is_opaque else rng.choice((0, 1, 2, 2, 2)))
        if rng.random() < 0.01:
            compact(self.leader.engine)

    def execute(self, commands):
        """Runs the commands ahead, in time slices of random length."""
        leader, results = self.leader, []
        in_flight = [result.changes for _, _, result in reversed(self.in_flight)]
        leader.suspender.now = self.rng.random if self.rng.random() < 0.1 else lambda: 0.0
        run = partial(leader.run, self.now_ms, [Ops(commands)], in_flight=in_flight)
        if leader.suspender.begin(lambda: results.append(run())):
            self.counts["ran ahead"] += bool(in_flight)
        else:
            self.counts["waited"] += bool(in_flight)
            leader.db.stop_running_ahead()
            leader.reader()
            self.apply(leaving=0)
            while not leader.suspender.resume():
                pass
        return results[0]

    def apply(self, leaving):
        self.check_reads()
        while len(self.in_flight) > leaving:
            now_ms, columns, result = self.in_flight.popleft()
            self.leader.apply(self.leader.applied + 1, 1, now_ms, columns, result, is_own=True)
            self.follower.apply(self.follower.applied + 1, 1, now_ms, columns)
            self.check_reads()

    def check_reads(self):
        """A read on the leader sees the applied state, or is told to wait."""
        args, leader = self.command(), self.leader
        if leader.can_read(args) and args[0] not in (b"KEYS", b"OBJECT", b"PFCOUNT"):
            with suppress(ReadNeedsLog):
                own = (leader.reader() if leader.suspender.is_busy else leader).read(args)
                assert comparable(args, plain(own)) == comparable(args, plain(self.follower.read(args))), args

    def digests(self):
        for machine in self.machines:
            machine.db.now_ms = 0
            steps = digest(machine.db)
            try:
                while True:
                    next(steps)
            except StopIteration as end:
                yield end.value[:2]


def compare(directory, seed, engine="bitcask"):
    replicas = Replicas(directory / str(seed), seed, engine)
    try:
        for _ in range(400):
            replicas.step()
        replicas.apply(leaving=0)
        assert len(set(replicas.digests())) == 1
    finally:
        for machine in replicas.machines:
            machine.engine.close()
    return replicas.counts


@pytest.mark.sample(1, release=4)
@pytest.mark.parametrize("engine", ["bitcask", "rocksdb"])
@pytest.mark.parametrize("first", range(0, 24, 4))
def test_running_ahead_changes_no_reply_and_no_data(tmp_path, first, engine):
    counts = sum((compare(tmp_path, seed, engine) for seed in range(first, first + 4)), Counter())
    assert counts["ran ahead"] > 500
    assert counts["waited"] > 20


def test_ordinary_commands_do_not_wait_for_the_log(tmp_path):
    """Any call of `Db.wait_for_engine` would make them, and the commands after them."""
    with leading(tmp_path) as leader:
        leader(f"SCRIPT LOAD {SCRIPT}")
        for line in [*ORDINARY, "RPUSH l# ?", "ZADD z# 1 ?", "SADD s# ?", "RENAME s# r#", RARE[-1]] * 2:
            result = leader.run(ops(line.replace("#", "0").replace("?", "1")))
            assert not result.changes.is_opaque, line
            leader.commit(result)


@pytest.mark.parametrize("has_bug", [False, pytest.param(True, marks=pytest.mark.mutation)])
def test_a_discarded_execution_leaves_no_trace_in_a_collection_that_is_in_flight(tmp_path, monkeypatch, has_bug):
    if has_bug:
        monkeypatch.setattr(PageCache, "reuse", lambda *_: True)
    with leading(tmp_path) as leader:
        machine = leader.machine
        first = machine.run(NOW_MS, [ops("RPUSH list kept")])
        machine.run(NOW_MS, [ops("RPUSH list discarded")], in_flight=[first.changes])
        machine.discard_execution()
        replies = []

        def read():
            replies.extend(machine.run(NOW_MS, [ops("LRANGE list 0 -1")], in_flight=[first.changes]).replies)

        if not machine.suspender.begin(read):
            machine.db.stop_running_ahead()
            machine.reader()
            machine.apply(machine.applied + 1, 1, NOW_MS, first.changes.batch.columns(), first, is_own=True)
            assert machine.suspender.resume()
        assert (replies == [[b"kept"]]) != has_bug


@pytest.mark.mutation
@pytest.mark.parametrize(
    ("place", "name", "mistake"),
    [
        (WriteTxn, "_wait_if_in_flight", lambda *_: None),
        (WriteTxn, "wait_for_log", lambda *_: None),
        (AheadView, "get_cached", lambda self, key: self._engine.cache.get_cached(key)),
        (AheadView, "expiry", lambda self, key: self._engine.expiry(key)),
    ],
    ids=["evicted page", "no wait", "read cache", "expiry"],
)
def test_the_histories_detect_a_missed_change(tmp_path, monkeypatch, place, name, mistake):
    monkeypatch.setattr(place, name, mistake)
    with pytest.raises((AssertionError, CommandHitCorruption)):  # a stale root names pages that are gone
        deque(map(partial(compare, tmp_path), range(40)), maxlen=0)
