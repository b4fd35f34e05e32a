"""Where an execution or a read is suspended, and what an abandoned or failed one leaves behind."""

from __future__ import annotations

import itertools
from pathlib import Path
from unittest.mock import patch

import pytest

from respkv.constants.tunables import Tunables
from respkv.keyspace.collections.pages import Page
from respkv.keyspace.suspension import ReadTooSlow
from respkv.keyspace.usage import LFU_INIT, Frequency
from respkv.shard.protocol.runs import Ops, sent_by
from respkv.shard.protocol.transaction import exec_args
from respkv.shard.state.executor import CommandAborted, CommandHitCorruption
from respkv.storage.errors import Damaged
from respkv.storage.record import Record
from tests.support.one_leader import leading


@pytest.mark.parametrize("name", [b"RPUSH", b"SADD", b"ZADD", b"HSET"])
def test_an_execution_abandoned_at_any_suspension_point_leaves_nothing_visible(tmp_path: Path, name: bytes) -> None:
    """The command makes a small collection large, so that `Db.end` is suspended too, before it reaches `queue`."""
    runs = [Ops([[name, b"key", *(b"%d" % number for number in range(10, 3010))], [b"RPUSH", b"queue", b"new"]])]
    with leading(tmp_path) as leader:
        leader.apply(Ops([[name, b"key", b"1", b"2"], [b"RPUSH", b"queue", b"old"]]))
        machine, before = leader.machine, leader.read([b"DUMP", b"key"])
        suspender, ticks = machine.suspender, itertools.count()
        for resumptions in itertools.count():
            suspender.now = lambda: float(next(ticks))  # every check suspends
            if suspender.begin(lambda: leader.run(*runs)) or any(suspender.resume() for _ in range(resumptions)):
                break
            suspender.abandon()
            suspender.now = lambda: 0.0
            assert machine.read([b"LRANGE", b"queue", b"0", b"-1"]) == [b"old"]
            assert machine.read([b"DUMP", b"key"]) == before
            assert leader("DUMP key") == [before]
        assert resumptions > 1


@pytest.mark.parametrize("line", ["object freq k", "OBJECT FREQ k", "ttl k", "type k", "exists k", "expiretime k"])
@pytest.mark.parametrize("database", [0, 1])
def test_inspecting_a_key_does_not_count_as_an_access(tmp_path: Path, line: str, database: int) -> None:
    args = sent_by(database, b"", line.encode().split())
    with leading(tmp_path) as leader:
        leader.apply(Ops([sent_by(database, b"", [b"SET", b"k", b"v"])]))
        leader.machine.db.usage = usage = Frequency()
        usage.log_factor = 0  # every access counts
        leader.read(args)
        leader.apply(Ops([args, exec_args([], [args])]))
        assert leader.read(sent_by(database, b"", [b"OBJECT", b"FREQ", b"k"])) == LFU_INIT


def test_a_large_value_is_read_in_chunks_for_get_in_lower_case(tmp_path: Path) -> None:
    with leading(tmp_path) as leader:
        leader.put(b"k", bytes(9 << 20))
        value = leader.machine.large_value([b"get", b"k"])
        assert value is not None
        value.close()


@pytest.mark.parametrize("line", ["MGET k", "GETRANGE k 0 1", "DUMP k", "STRLEN k"])
def test_the_event_loop_runs_before_a_very_large_string_is_loaded(tmp_path: Path, line: str) -> None:
    with leading(tmp_path, tunables=Tunables(slow_load_bytes=1 << 20)) as leader:
        leader.put(b"k", bytes(9 << 20))
        with pytest.raises(ReadTooSlow):
            leader.machine.read(line.encode().split())
        assert not leader.machine.suspender.begin(lambda: leader(line))
        assert any(leader.machine.suspender.resume() for _ in range(3))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "expected"),
    [(ValueError("a bug"), CommandAborted), (Damaged(Path("file"), 0, "checksum"), CommandHitCorruption)],
)
@pytest.mark.parametrize(
    ("lines", "position"),
    [
        (["INCR n", "RPUSH queue new", "RPUSH other new", "LLEN queue"], 1),
        (["INCR n", "EVAL redis.call('rpush','queue','new') 0", "GET n"], 1),
    ],
    ids=["command", "undeclared key"],
)
def test_a_failure_while_a_collection_is_encoded_fails_only_its_command(
    tmp_path: Path, fault: Exception, expected: type[CommandAborted], lines: list[str], position: int
) -> None:
    record = Page.record

    def failing(page: Page, expire_ms: int = 0) -> Record:
        if page.key == b"queue":
            raise fault
        return record(page, expire_ms)

    with leading(tmp_path) as leader:
        leader("RPUSH queue old")
        with patch.object(Page, "record", failing), pytest.raises(expected) as failure:
            leader(*lines)
        assert failure.value.position == position
        assert leader("LRANGE queue 0 -1", "EXISTS n other") == [[b"old"], 0]


def test_a_slow_script_does_not_run_unchecked_on_a_follower(tmp_path: Path) -> None:
    """After READONLY, the caller forwards a slow script to the leader, which can suspend and kill it."""
    with leading(tmp_path) as leader:
        leader.machine.suspender.now = itertools.count().__next__  # a second passes between two checks
        with pytest.raises(ReadTooSlow):
            leader.machine.read([b"EVAL_RO", b"for i = 1, 1e9 do end", b"0"], stale=True)
