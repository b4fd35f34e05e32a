"""SORT and SORT_RO: ordering, LIMIT, BY and GET patterns, and errors."""

from __future__ import annotations

from typing import Any

import pytest

from respkv.commands.core.table import COMMANDS
from respkv.commands.keys.sort import indirect_key_option
from respkv.keyspace.events import GENERIC, LIST, Observer
from respkv.keyspace.system import USERS, SystemRecord, system_key
from respkv.keyspace.values import ReadNeedsLog
from respkv.replies.reply import OK
from tests.support.error_texts import NOT_INTEGER, SYNTAX, WRONG_TYPE
from tests.support.one_shard import OneShard

NOT_NUMBERS = "ERR One or more scores can't be converted into double"
NUMBERS = "RPUSH l 10 9 1 -2.5 0x10 1e1"


SCRIPTS: dict[str, list[tuple[str, Any]]] = {
    "numbers": [
        (NUMBERS, 6), ("SORT l", [b"-2.5", b"1", b"9", b"10", b"1e1", b"0x10"]),
        ("SORT l DESC", [b"0x10", b"1e1", b"10", b"9", b"1", b"-2.5"]), ("SORT l DESC asc LIMIT 1 2", [b"1", b"9"]),
        ("SORT l LIMIT -5 1", [b"-2.5"]), ("SORT l LIMIT 5 -1", [b"0x10"]), ("SORT l LIMIT 9 5", []),
        ("SORT l LIMIT 1 0", []), ("SORT_RO l LIMIT 0 1", [b"-2.5"]),
    ],
    "strings": [
        ("SADD s b a B 10 9", 5), ("SORT s ALPHA", [b"10", b"9", b"B", b"a", b"b"]), ("SORT s", NOT_NUMBERS),
        ("SORT s ALPHA DESC LIMIT 0 2", [b"b", b"a"]),
    ],
    "non-numeric weights": [
        ("RPUSH l 1 2x", 2), ("SORT l", NOT_NUMBERS), ("SORT l ALPHA", [b"1", b"2x"]), ("RPUSH m 1e400", 1),
        ("SORT m", NOT_NUMBERS), ("RPUSH n nan", 1), ("SORT n", NOT_NUMBERS), ("RPUSH o inf 3 -inf", 3),
        ("SORT o", [b"-inf", b"3", b"inf"]),
    ],
    "ordering by other keys": [
        ("RPUSH l a b c d", 4), ("MSET w_a 3 w_b 1 w_c 3", OK), ("SORT l BY w_*", [b"d", b"b", b"a", b"c"]),
        ("SORT l BY w_* DESC", [b"c", b"a", b"b", b"d"]), ("SORT l BY w_* ALPHA", [b"d", b"b", b"a", b"c"]),
        ("SORT l BY w_* ALPHA DESC", [b"a", b"c", b"b", b"d"]), ("HSET h_a x 1", 1), ("HSET h_b x 0 y 9", 2),
        ("HSET h_c x 5", 1), ("SORT l BY h_*->x", [b"b", b"d", b"a", b"c"]), ("SET w_d x", OK),
        ("SORT l BY w_*", NOT_NUMBERS), ("SORT l BY w_*->", [b"a", b"b", b"c", b"d"]),
    ],
    "unsorted": [
        ("RPUSH l c a b", 3), ("SORT l BY nosort", [b"c", b"a", b"b"]), ("SORT l BY nosort DESC", [b"b", b"a", b"c"]),
        ("SORT l BY nosort DESC LIMIT 0 2", [b"b", b"a"]), ("SORT l BY nosort LIMIT 1 9", [b"a", b"b"]),
        ("ZADD z 3 a 1 b 2 c", 3), ("SORT z BY nosort", [b"b", b"c", b"a"]),
        ("SORT z BY nosort DESC LIMIT 1 1", [b"c"]), ("SORT z ALPHA", [b"a", b"b", b"c"]),
        ("SORT l BY nosort BY w_* ALPHA", [b"c", b"a", b"b"]),
    ],
    "values of other keys": [
        ("RPUSH l 2 1", 2), ("MSET w_1 one w_2 two", OK), ("HSET h_1 name eins", 1),
        ("SORT l GET w_*", [b"one", b"two"]),
        ("SORT l GET # GET h_*->name GET none", [b"1", b"eins", None, b"2", None, None]),
        ("SORT l GET l", [None, None]), ("SORT l GET l*", [None, None]), ("SORT l GET h_*", [None, None]),
        ("SORT l GET w_*->name", [None, None]), ("SORT_RO l GET w_*", [b"one", b"two"]),
    ],
    "stored": [
        ("RPUSH l 2 1", 2), ("SET t x EX 100", OK), ("SORT l STORE t", 2), ("LRANGE t 0 -1", [b"1", b"2"]),
        ("TTL t", -1), ("SORT l GET # GET w_* STORE l", 4), ("LRANGE l 0 -1", [b"1", b"", b"2", b""]),
        ("SORT none STORE t", 0), ("EXISTS t", 0), ("SADD s b c a", 3), ("SORT s BY nosort STORE t", 3),
        ("LRANGE t 0 -1", [b"a", b"b", b"c"]), ("SORT s BY nosort DESC STORE t", 3), ("LRANGE t 0 0", [b"c"]),
        ("SORT s BY nosort DESC LIMIT 0 1", [b"c"]),
    ],
    "errors": [
        ("SET s 1", OK), ("HSET h a 1", 1), ("SORT s", WRONG_TYPE), ("SORT h", WRONG_TYPE), ("SORT s x", SYNTAX),
        ("XADD x 1-1 a 1", b"1-1"), ("SORT x", WRONG_TYPE), ("SORT_RO x BY nosort", WRONG_TYPE),
        ("SORT none", []), ("SORT l LIMIT 1", SYNTAX), ("SORT l LIMIT a 1", NOT_INTEGER), ("SORT l BY", SYNTAX),
        ("SORT l GET", SYNTAX), ("SORT l STORE", SYNTAX), ("SORT_RO l STORE t", SYNTAX),
    ],
}  # fmt: skip


@pytest.mark.parametrize("title", SCRIPTS)
def test_sort(shard: OneShard, title: str) -> None:
    shard.check(SCRIPTS[title])


@pytest.mark.parametrize(
    ("line", "events"),
    [("SORT l", ""), ("SORT l STORE t", "sortstore"), ("SORT none STORE t", "del"), ("SORT none STORE none", "")],
)
def test_events_are_those_of_redis(shard: OneShard, line: str, events: str) -> None:
    shard("RPUSH l 1")
    shard("SET t 1")
    observer = shard.db.observer = Observer()
    observer.event_mask = LIST | GENERIC
    shard(line)
    assert " ".join(name.decode() for _, name, _ in observer.events) == events


@pytest.mark.parametrize(
    ("line", "option"),
    [("SORT l BY w_*", "BY"), ("SORT_RO l GET #", "GET"), ("SORT l BY nosort", ""), ("SORT l x GET #", ""),
     ("SORT_RO l STORE t GET #", ""), ("LPOP l", "")],
)  # fmt: skip
def test_options_that_read_undeclared_keys_are_recognized(line: str, option: str) -> None:
    args = line.encode().split()
    assert indirect_key_option(COMMANDS[args[0]], args) == (option or None)


def test_patterns_do_not_read_reserved_keys(shard: OneShard) -> None:
    with shard.batch():
        shard.db.set_system_record(USERS, SystemRecord(1, b"secret"))
    shard([b"RPUSH", b"l", system_key(USERS)])
    assert shard("SORT l ALPHA GET *") == [None]


def test_a_read_needs_the_log_if_a_pattern_names_an_expired_key(shard: OneShard) -> None:
    shard("RPUSH l 1")
    shard("SET w_1 x PX 100")
    shard.db.now_ms += 100
    with pytest.raises(ReadNeedsLog):
        shard("SORT_RO l GET w_*")
    assert shard("SORT l GET w_*") == [None]
