"""Reads from the state machine: no later entry contradicts a read's view of expiry."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest

from respkv.commands.core.table import COMMANDS
from respkv.keyspace.values import ReadNeedsLog
from respkv.replies.reply import Simple
from respkv.shard.protocol.transaction import WATCH_OP, exec_args
from tests.support.one_leader import Leader, leading

READS = [
    [b"GET", b"k"], [b"EXISTS", b"other", b"k"], [b"MGET", b"k", b"other"], [b"PTTL", b"k"],
    [b"OBJECT", b"ENCODING", b"k"], [WATCH_OP, b"other", b"k"], exec_args([], [[b"GET", b"other"], [b"GET", b"k"]]),
]  # fmt: skip


@pytest.fixture
def leader(tmp_path: Path) -> Iterator[Leader]:
    with leading(tmp_path / "leader") as leader:
        leader("SET other 1 PX 1000000", "SET k v PX 20")
        yield leader


@pytest.mark.parametrize("args", READS)
def test_a_key_expired_only_by_the_local_clock_is_read_through_the_log(leader: Leader, args: list[bytes]) -> None:
    leader.now_ms += 19
    leader.machine.read(args)
    leader.now_ms += 1
    with pytest.raises(ReadNeedsLog):
        leader.machine.read(args)
    leader("SET unrelated 1")
    leader.machine.read(args)


@pytest.mark.parametrize("args", READS[:4])
def test_the_fast_path_also_leaves_such_a_key_to_the_log(leader: Leader, args: list[bytes]) -> None:
    spec = COMMANDS[args[0]]
    leader.now_ms += 19
    leader.machine.answer(spec, args, args[spec.key_slice], 1.0)
    leader.now_ms += 1
    with pytest.raises(ReadNeedsLog):
        leader.machine.answer(spec, args, args[spec.key_slice], 2.0)


def test_the_fast_path_does_not_report_such_a_key_as_missing_in_an_error(leader: Leader) -> None:
    args = [b"XPENDING", b"k", b"group"]
    leader.now_ms += 20
    with pytest.raises(ReadNeedsLog):
        leader.machine.answer(COMMANDS[args[0]], args, args[1:2], 1.0)


def test_the_type_of_a_cached_collection_needs_no_record(leader: Leader) -> None:
    leader("HSET h f v", "PEXPIRE h 10", "SADD s m", "RPUSH l a")
    leader("SET s string", "DEL l")
    with patch.object(leader.engine, "type_of", side_effect=AssertionError):
        assert leader.machine.read([b"TYPE", b"h"]) == Simple(b"hash")
    leader.now_ms += 10
    types = [leader.machine.read([b"TYPE", key], stale=True) for key in (b"h", b"s", b"l")]
    assert types == [Simple(b"none"), Simple(b"string"), Simple(b"none")]


def test_a_key_read_as_expired_is_not_alive_for_an_entry_in_flight(leader: Leader) -> None:
    leader.now_ms += 20
    with pytest.raises(ReadNeedsLog):
        leader.machine.read([b"GET", b"k"])
    leader.now_ms -= 1
    assert leader("EXPIRE k 1") == [1]
    leader.now_ms += 1
    assert leader.machine.read([b"GET", b"k"]) == b"v"


def test_unrelated_keys_and_stale_reads_do_not_need_the_log(leader: Leader) -> None:
    leader.now_ms += 20
    assert leader.machine.read([b"GET", b"other"]) == b"1"
    assert leader.machine.read([b"DBSIZE"]) == 1
    assert leader.machine.read([b"GET", b"k"], stale=True) is None


def test_an_expiring_string_is_readable_until_it_expires(leader: Leader) -> None:
    leader("SET k v PX 100")
    assert leader.read([b"GET", b"k"]) == b"v"
    held = leader.engine.cache.get_cached(b"k")
    assert held == (leader.now_ms + 100, b"v")
    assert leader.machine.live_value(held, 1.0) == b"v"
    leader.now_ms += 100
    assert leader.machine.live_value(held, 2.0) is False
    assert leader.read([b"GET", b"k"]) is None
