"""The hash field expiration commands, and the removal of expired fields."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from respkv.commands.containers.field_expiry import AT_MS_MAX
from respkv.keyspace import events
from respkv.keyspace.events import Observer
from respkv.keyspace.system import TIMERS_BUCKET
from respkv.keyspace.values import ReadNeedsLog
from respkv.replies.reply import OK
from respkv.shard.protocol.operations import EXPIRE_OP
from respkv.shard.protocol.runs import Ops
from tests.support.error_texts import NOT_INTEGER, WRONG_TYPE
from tests.support.one_leader import Leader, leading
from tests.support.one_shard import NOW_MS, OneShard

SECOND = NOW_MS // 1000
NEGATIVE = "ERR invalid expire time, must be >= 0"
NO_FIELDS = "ERR missing FIELDS argument"
MISPLACED = "ERR Mandatory argument FIELDS is missing or not at the right position"
MISMATCH = "ERR The `numfields` parameter must match the number of arguments"
TOO_FEW = "ERR wrong number of arguments"
TWICE = "ERR FIELDS keyword specified multiple times"
ONE_EXPIRY = "ERR Only one of EX, PX, EXAT, PXAT or {} arguments can be specified"


@pytest.fixture
def shard(shard: OneShard) -> OneShard:
    shard("HSET h a 1 b 2 c 3")
    return shard


SCRIPTS: dict[str, list[tuple[str, Any]]] = {
    "the four expiry queries": [
        ("HEXPIRE h 100 FIELDS 2 a none", [1, -2]), ("HTTL h FIELDS 3 a b none", [100, -1, -2]),
        ("HPTTL h FIELDS 1 a", [100_000]), ("HEXPIRETIME h FIELDS 1 a", [SECOND + 100]),
        ("HPEXPIRETIME h FIELDS 1 a", [NOW_MS + 100_000]), ("HPEXPIRE h 1001 FIELDS 1 a", [1]),
        ("HTTL h FIELDS 1 a", [2]), (f"HEXPIREAT h {SECOND + 9} FIELDS 1 a", [1]), ("HPTTL h FIELDS 1 a", [9000]),
        (f"HPEXPIREAT h {NOW_MS + 5} FIELDS 1 a", [1]), ("HPTTL h FIELDS 1 a", [5]),
        ("HPERSIST h FIELDS 3 a b none", [1, -1, -2]), ("HTTL h FIELDS 1 a", [-1]), ("TTL h", -1),
    ],
    "without the key": [
        ("HEXPIRE none 1 FIELDS 2 a b", [-2, -2]), ("HTTL none FIELDS 1 a", [-2]), ("HPERSIST none FIELDS 1 a", [-2]),
        ("HGETEX none FIELDS 2 a b", [None, None]), ("HGETDEL none FIELDS 1 a", [None]),
        ("HSETEX none FXX FIELDS 1 a 1", 0), ("HSETEX none XX FIELDS 1 a 1", 0), ("EXISTS none", 0),
        ("HSETEX new NX FIELDS 1 a 1", 1), ("HSETEX new NX FIELDS 1 a 1", 0), ("HSETEX new XX FIELDS 1 a 1", 1),
        ("HSETEX new XX NX FIELDS 1 a 1", "ERR syntax error"),
    ],
    "a time in the past deletes": [
        ("HEXPIRE h 0 FIELDS 1 a", [2]), ("HPEXPIREAT h 1 FIELDS 2 b none", [2, -2]), ("HKEYS h", [b"c"]),
        ("HGETEX h PXAT 1 FIELDS 1 c", [b"3"]), ("EXISTS h", 0), ("HSETEX h PX 0 FIELDS 1 a 1", 1), ("EXISTS h", 0),
    ],
    "conditions": [
        ("HEXPIRE h 100 XX FIELDS 1 a", [0]), ("HEXPIRE h 100 GT FIELDS 1 a", [0]),
        ("HEXPIRE h 100 NX FIELDS 1 a", [1]), ("HEXPIRE h 200 nx FIELDS 1 a", [0]),
        ("HEXPIRE h 100 GT FIELDS 1 a", [0]), ("HEXPIRE h 101 FIELDS 1 a gt", [1]),
        ("HEXPIRE h 101 LT FIELDS 1 a", [0]), ("HEXPIRE h 50 LT FIELDS 1 a", [1]), ("HEXPIRE h 50 LT FIELDS 1 b", [1]),
        ("HEXPIRE h 60 XX FIELDS 1 a", [1]), ("HTTL h FIELDS 2 a b", [60, 50]),
        ("HEXPIRE h 1 XX NX FIELDS 1 a", "ERR Multiple condition flags specified"),
    ],
    "a new value clears the expiry, but an increment keeps it": [
        ("HEXPIRE h 100 FIELDS 3 a b c", [1, 1, 1]), ("HSET h a 5", 0), ("HINCRBY h b 1", 3),
        ("HINCRBYFLOAT h c 1.5", b"4.5"), ("HTTL h FIELDS 3 a b c", [-1, 100, 100]), ("HDEL h b", 1),
        ("HSETNX h b 1", 1), ("HTTL h FIELDS 1 b", [-1]), ("RENAME h g", OK), ("HTTL g FIELDS 2 a c", [-1, 100]),
        ("COPY g h", 1), ("HTTL h FIELDS 2 a c", [-1, 100]), ("HSET g c 1", 0), ("HTTL h FIELDS 2 a c", [-1, 100]),
    ],
    "hgetex": [
        ("HGETEX h FIELDS 2 a none", [b"1", None]), ("HGETEX h EX 10 FIELDS 1 a", [b"1"]),
        ("HTTL h FIELDS 2 a b", [10, -1]), ("HGETEX h FIELDS 1 a PERSIST", [b"1"]), ("HTTL h FIELDS 1 a", [-1]),
        ("HGETEX h KEEPTTL FIELDS 1 a", "ERR unknown argument: KEEPTTL"),
    ],
    "hsetex": [
        ("HSETEX h EX 10 FIELDS 2 a 5 d 6", 1), ("HMGET h a d", [b"5", b"6"]), ("HTTL h FIELDS 3 a b d", [10, -1, 10]),
        ("HSETEX h KEEPTTL FIELDS 1 a 7", 1), ("HTTL h FIELDS 1 a", [10]), ("HSETEX h FIELDS 1 a 8", 1),
        ("HTTL h FIELDS 1 a", [-1]), ("HSETEX h FNX FIELDS 2 e 1 a 1", 0), ("HSETEX h FNX FIELDS 2 e 1 f 1", 1),
        ("HSETEX h FXX FIELDS 2 e 2 x 1", 0), ("HSETEX h FIELDS 1 e 2 FXX", 1), ("HMGET h e f x", [b"2", b"1", None]),
        ("HSETEX h FNX FXX FIELDS 1 a 1", "ERR Only one of FXX or FNX arguments can be specified"),
    ],
    "hgetdel": [
        ("HGETDEL h FIELDS 3 a none a", [b"1", None, None]), ("HLEN h", 2), ("HGETDEL h FIELDS 2 b c", [b"2", b"3"]),
        ("EXISTS h", 0),
    ],
    "hscan without values": [("HSCAN h 0 NOVALUES MATCH a", [b"0", [b"a"]]),
                              ("HSCAN h 0 NOVALUES x", "ERR syntax error")],
    "times out of range": [
        ("HEXPIRE h x FIELDS 1 a", NOT_INTEGER), ("HEXPIRE h -1 FIELDS 1 a", NEGATIVE),
        (f"HPEXPIREAT h {AT_MS_MAX} FIELDS 1 a", [1]),
        (f"HPEXPIREAT h {AT_MS_MAX + 1} FIELDS 1 a", "ERR invalid expire time in 'hpexpireat' command"),
        (f"HPEXPIRE h {AT_MS_MAX} FIELDS 1 a", "ERR invalid expire time in 'hpexpire' command"),
        ("HSETEX h EX x FIELDS 1 a 1", NOT_INTEGER), ("HGETEX h FIELDS 1 a EX", "ERR missing expire time"),
    ],
    "wrong field count": [
        ("HEXPIRE h 1 FIELDS 2 a", TOO_FEW), ("HEXPIRE h 1 FIELDS 1 a b", "ERR unknown argument: b"),
        ("HEXPIRE h 1 FIELDS 0 a", "ERR Parameter `numFields` should be greater than 0"),
        ("HEXPIRE h 1 NX FIELDS 1", "ERR FIELDS requires at least numfields and one field argument"),
        ("HEXPIRE h 1 FIELDS 1 a FIELDS 1 a", TWICE), ("HEXPIRE h 1 NX NX NX", NO_FIELDS),
        ("HTTL h FIELDS 2 a", MISMATCH), ("HTTL h FIELDS 0 a", "ERR Number of fields must be a positive integer"),
        ("HTTL h a 1 1", MISPLACED), ("HGETDEL h FIELDS 1 a b", MISMATCH), ("HSETEX h FIELDS 2 a 1", TOO_FEW),
        ("HSETEX h FIELDS 99999999999 a 1", "ERR invalid number of fields"), ("HSETEX h FIELDS 1 a 1 FIELDS", TWICE),
        ("HSETEX h FNX KEEPTTL EX 1", ONE_EXPIRY.format("KEEPTTL")),
        ("HSETEX h FNX KEEPTTL FIELDS", "ERR wrong number of arguments for 'hsetex' command"),
        ("HGETEX h EX 1 PERSIST", ONE_EXPIRY.format("PERSIST")),
    ],
    "other types are rejected": [
        (line, WRONG_TYPE)
        for line in (
            "HEXPIRE other x FIELDS 1 a", "HTTL other FIELDS 1 a", "HPERSIST other FIELDS 1 a",
            "HGETEX other x FIELDS 1 a", "HSETEX other FIELDS 1 a 1", "HGETDEL other FIELDS 1 a",
        )
    ],
}  # fmt: skip


@pytest.mark.parametrize("title", SCRIPTS)
def test_replies(shard: OneShard, title: str) -> None:
    shard.put_other_type(b"other")
    shard.check(SCRIPTS[title])


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("HEXPIRE h 10 FIELDS 1 a", "hexpire"), ("HEXPIRE h 10 FIELDS 1 x", ""), ("HEXPIRE h 0 FIELDS 1 a", "hdel"),
        ("HEXPIRE h 0 FIELDS 3 a b c", "hdel del"), ("HPERSIST h FIELDS 1 a", ""),
        ("HPERSIST h FIELDS 1 c", "hpersist"),
        ("HGETEX h FIELDS 1 a", ""), ("HGETEX h EX 1 FIELDS 1 a", "hexpire"),
        ("HGETEX h PERSIST FIELDS 1 c", "hpersist"),
        ("HSETEX h FIELDS 1 a 1", "hset"), ("HSETEX h EX 9 FIELDS 1 a 1", "hset hexpire"),
        ("HSETEX h EX 0 FIELDS 1 a 1", "hset hdel"), ("HGETDEL h FIELDS 1 a", "hdel"),
        ("HGETDEL h FIELDS 3 a b c", "hdel del"), ("HGETDEL h FIELDS 1 x", ""),
    ],
)  # fmt: skip
def test_events(shard: OneShard, line: str, expected: str) -> None:
    shard("HEXPIRE h 100 FIELDS 1 c")
    observer = shard.db.observer = Observer()
    observer.event_mask = events.GENERIC | events.HASH
    shard(line)
    assert b" ".join(name for _, name, _ in observer.events).decode() == expected


# --- expired fields ---


@pytest.fixture
def leader(tmp_path: Path) -> Iterator[Leader]:
    with leading(tmp_path / "leader") as leader:
        leader("HSETEX h PX 20 FIELDS 2 a 1 b 2", "HSET h c 3", "HSETEX short PX 20 FIELDS 1 a 1")
        yield leader


def expire(leader: Leader) -> list[Any]:
    """Runs one active expiry cycle, as the leader does about ten times per second. Returns the events."""
    result = leader.run(Ops([[EXPIRE_OP, *leader.machine.due(100)]]))
    leader.machine.db.observer = None
    leader.commit(result)
    return [] if result.observed is None else [(name, key) for _, name, key in result.observed[0]]


@pytest.mark.parametrize(
    ("line", "reply"),
    [
        ("HGET h a", None), ("HLEN h", 1), ("HGETALL h", {b"c": b"3"}), ("HSETNX h a 5", 1), ("HINCRBY h a 5", 5),
        ("HDEL h a", 0), ("HTTL h FIELDS 2 a c", [-2, -1]), ("HGETDEL h FIELDS 1 a", [None]),
        ("HSET short b 1", 1), ("HGETALL short", {}), ("HRANDFIELD h 5", [b"c"]), ("HSCAN short 0", [b"0", []]),
    ],
)  # fmt: skip
def test_an_expired_field_is_invisible_to_all_commands(leader: Leader, line: str, reply: Any) -> None:
    leader.now_ms += 19
    assert leader.machine.read([b"HLEN", b"h"]) == 3
    leader.now_ms += 1
    with pytest.raises(ReadNeedsLog):
        leader.machine.read([b"HLEN", b"h"])
    assert leader(line) == [reply]


def test_other_fields_stay_readable(leader: Leader) -> None:
    leader.now_ms += 20
    for args in ([b"HGET", b"h"], [b"HMGET", b"h", b"c"], [b"HEXISTS", b"h"], [b"HSTRLEN", b"h"]):
        assert leader.machine.read([*args, b"c"]) in (b"3", [b"3", b"3"], 1)
        with pytest.raises(ReadNeedsLog):
            leader.machine.read([*args, b"a"])


@pytest.mark.parametrize("command", ["RENAME short new", "COPY short new"])
def test_a_hash_whose_fields_have_all_expired_is_removed(leader: Leader, command: str) -> None:
    leader.now_ms += 20
    leader(command)
    assert leader("HLEN new", "HLEN short", "EXISTS new short") == [0, 0, 0]


def test_expired_fields_are_removed_without_being_accessed(leader: Leader) -> None:
    leader("HEXPIRE h 5 FIELDS 1 c")
    assert leader.machine.due(100) == []
    observer = leader.machine.db.observer = Observer()
    observer.event_mask = events.GENERIC | events.HASH | events.EXPIRED
    leader.now_ms += 20
    assert expire(leader) == [(b"hexpired", b"h"), (b"hexpired", b"short"), (b"del", b"short")]
    assert (leader.machine.due(100), leader.machine.read([b"KEYS", b"*"])) == ([], [b"h"])
    leader.restart()
    leader.now_ms += 5000
    assert len(leader.machine.due(100)) == 1
    expire(leader)
    assert leader.machine.read([b"DBSIZE"]) == 0
    assert not leader.engine.buckets[TIMERS_BUCKET]


def test_a_timer_follows_its_hash_and_is_not_visible_as_a_key(leader: Leader) -> None:
    assert leader.machine.read([b"DBSIZE"]) == 2
    assert len(leader.engine.buckets[TIMERS_BUCKET]) == 2
    assert leader("DEL short", "SET h x") == [1, OK]
    leader.now_ms += 20
    expire(leader)
    assert leader.machine.read([b"GET", b"h"]) == b"x"
    assert not leader.engine.buckets[TIMERS_BUCKET]
