"""The list commands: replies, effects and errors, on small lists and on those of several pages."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pytest

from respkv.constants.tunables import Tunables
from respkv.keyspace.events import GENERIC, LIST, Observer
from respkv.replies.reply import NULL_ARRAY, OK
from tests.support.error_texts import NOT_INTEGER, SYNTAX, WRONG_TYPE
from tests.support.one_shard import OneShard
from tests.support.seeds import seeds

RANK_ZERO = (
    "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to start from "
    "the end of the list"
)


SCRIPTS: dict[str, list[tuple[str, Any]]] = {
    "push and pop": [
        ("LPUSH l a b c", 3), ("RPUSH l d e", 5), ("LRANGE l 0 -1", [b"c", b"b", b"a", b"d", b"e"]), ("LLEN l", 5),
        ("LPOP l", b"c"), ("RPOP l", b"e"), ("LPOP l 2", [b"b", b"a"]), ("RPOP l 9", [b"d"]), ("EXISTS l", 0),
        ("LPOP l", None), ("RPOP l 0", NULL_ARRAY), ("LLEN l", 0), ("RPUSH l a b", 2), ("RPOP l 0", []),
        ("RPOP l 2", [b"b", b"a"]), ("RPOP l 1", NULL_ARRAY),
    ],
    "pop errors": [
        ("LPOP l x", "ERR value is out of range, must be positive"),
        ("LPOP l -1", "ERR value is out of range, must be positive"),
        ("RPOP l 1 2", "ERR wrong number of arguments for 'rpop' command"), ("SET s 1", OK), ("LPOP s", WRONG_TYPE),
        ("LPOP s 0", WRONG_TYPE), ("LPUSH s 1", WRONG_TYPE), ("LLEN s", WRONG_TYPE), ("RPUSHX s 1", WRONG_TYPE),
    ],
    "push to an existing list": [
        ("LPUSHX l a", 0), ("RPUSHX l a", 0), ("EXISTS l", 0), ("RPUSH l a", 1), ("LPUSHX l b c", 3),
        ("RPUSHX l d", 4), ("LRANGE l 0 -1", [b"c", b"b", b"a", b"d"]),
    ],
    "ranges": [
        ("RPUSH l a b c d", 4), ("LRANGE l 1 2", [b"b", b"c"]), ("LRANGE l -2 100", [b"c", b"d"]),
        ("LRANGE l -100 0", [b"a"]), ("LRANGE l 3 2", []), ("LRANGE l 4 5", []), ("LRANGE l 0 -5", []),
        ("LRANGE none 0 -1", []), ("LRANGE none 0 x", NOT_INTEGER), ("LINDEX l 0", b"a"), ("LINDEX l -1", b"d"),
        ("LINDEX l 4", None), ("LINDEX l -5", None), ("LINDEX none x", None), ("LINDEX l x", NOT_INTEGER),
    ],
    "set": [
        ("LSET l 0 a", "ERR no such key"), ("RPUSH l a b", 2), ("LSET l -1 c", OK), ("LSET l 0 d", OK),
        ("LSET l 2 x", "ERR index out of range"), ("LSET l -3 x", "ERR index out of range"),
        ("LSET l x x", NOT_INTEGER), ("LRANGE l 0 -1", [b"d", b"c"]),
    ],
    "trim": [
        ("LTRIM l 0 0", OK), ("EXISTS l", 0), ("RPUSH l a b c d e", 5), ("LTRIM l 1 -2", OK),
        ("LRANGE l 0 -1", [b"b", b"c", b"d"]), ("LTRIM l 0 -1", OK), ("LLEN l", 3), ("LTRIM l 2 9", OK),
        ("LRANGE l 0 -1", [b"d"]), ("LTRIM l 5 1", OK), ("EXISTS l", 0), ("RPUSH l" + " x" * 99, 99),
        ("EXPIRE l 100", 1), ("LTRIM l 0 1", OK), ("TTL l", 100), ("LRANGE l 0 -1", [b"x", b"x"]),
    ],
    "insert": [
        ("LINSERT l BEFORE a b", 0), ("RPUSH l a b a", 3), ("LINSERT l before a x", 4), ("LINSERT l AFTER b y", 5),
        ("LINSERT l AFTER z y", -1), ("LINSERT l near a y", SYNTAX),
        ("LRANGE l 0 -1", [b"x", b"a", b"b", b"y", b"a"]),
    ],
    "remove": [
        ("LREM l 0 a", 0), ("RPUSH l a b a c a d a", 7), ("LREM l 1 a", 1), ("LREM l -2 a", 2),
        ("LRANGE l 0 -1", [b"b", b"a", b"c", b"d"]), ("LREM l 0 x", 0), ("LREM l 0 a", 1), ("LREM l 5 b", 1),
        ("LREM l -9223372036854775808 c", 1), ("LREM l 9223372036854775807 d", 1), ("EXISTS l", 0),
    ],
    "position": [
        ("LPOS l a", None), ("LPOS l a COUNT 1", []), ("RPUSH l a b c 1 2 3 c c", 8), ("LPOS l a", 0), ("LPOS l c", 2),
        ("LPOS l c RANK 2", 6), ("LPOS l c RANK 4", None), ("LPOS l c RANK -1", 7), ("LPOS l c COUNT 0", [2, 6, 7]),
        ("LPOS l c COUNT 1", [2]), ("LPOS l c COUNT 5 RANK 2", [6, 7]), ("LPOS l c COUNT 0 RANK -2", [6, 2]),
        ("LPOS l c COUNT 0 MAXLEN 7 RANK 1", [2, 6]), ("LPOS l c RANK -1 COUNT 0 MAXLEN 2", [7, 6]),
        ("LPOS l x COUNT 0", []), ("LPOS l c RANK 9223372036854775807", None),
    ],
    "position errors": [
        ("LPOS l a RANK", SYNTAX), ("LPOS l a FIRST 1", SYNTAX), ("LPOS l a COUNT -1", "ERR COUNT can't be negative"),
        ("LPOS l a MAXLEN x", "ERR MAXLEN can't be negative"), ("LPOS l a RANK x", NOT_INTEGER),
        ("LPOS l a RANK 0", RANK_ZERO),
    ],
    "move": [
        ("LMOVE l m LEFT RIGHT", None), ("RPUSH l a b c", 3), ("LMOVE l m LEFT RIGHT", b"a"),
        ("LMOVE l m right left", b"c"), ("RPOPLPUSH l m", b"b"), ("EXISTS l", 0),
        ("LRANGE m 0 -1", [b"b", b"c", b"a"]), ("LMOVE l m LEFT up", SYNTAX), ("SET s 1", OK),
        ("LMOVE m s LEFT LEFT", WRONG_TYPE), ("LMOVE s m LEFT LEFT", WRONG_TYPE), ("LMOVE none s LEFT LEFT", None),
        ("LLEN m", 3),
    ],
    "move within a list": [
        ("RPUSH l a b c", 3), ("LMOVE l l LEFT RIGHT", b"a"), ("LRANGE l 0 -1", [b"b", b"c", b"a"]),
        ("LMOVE l l RIGHT LEFT", b"a"), ("LMOVE l l LEFT LEFT", b"a"), ("LMOVE l l RIGHT RIGHT", b"c"),
        ("LRANGE l 0 -1", [b"a", b"b", b"c"]), ("LTRIM l 0 0", OK), ("EXPIRE l 100", 1),
        ("RPOPLPUSH l l", b"a"), ("LRANGE l 0 -1", [b"a"]), ("TTL l", 100),
    ],
    "pop from the first of several": [
        ("LMPOP 2 a b LEFT", NULL_ARRAY), ("RPUSH b 1 2 3 4", 4), ("LMPOP 2 a b LEFT", [b"b", [b"1"]]),
        ("LMPOP 2 a b right count 2", [b"b", [b"4", b"3"]]), ("LMPOP 1 b LEFT COUNT 9", [b"b", [b"2"]]),
        ("EXISTS b", 0), ("SET s 1", OK), ("LMPOP 2 s b LEFT", WRONG_TYPE),
    ],
    "pop from the first of several errors": [
        ("LMPOP 0 a LEFT", "ERR numkeys should be greater than 0"),
        ("LMPOP x a LEFT", "ERR numkeys should be greater than 0"), ("LMPOP 2 a LEFT", SYNTAX),
        ("LMPOP 1 a up", SYNTAX),
        ("LMPOP 1 a LEFT COUNT", SYNTAX), ("LMPOP 1 a LEFT 1 1", SYNTAX), ("LMPOP 1 a LEFT COUNT 1 COUNT 1", SYNTAX),
        ("LMPOP 1 a LEFT COUNT 0", "ERR count should be greater than 0"), ("LMPOP 9223372036854775807 a LEFT", SYNTAX),
    ],
}  # fmt: skip


@pytest.mark.parametrize("title", SCRIPTS)
def test_list_commands(shard: OneShard, title: str) -> None:
    shard.check(SCRIPTS[title])


@pytest.mark.parametrize(
    ("line", "events"),
    [
        ("LPUSH l x", "lpush"), ("RPUSHX l x", "rpush"), ("RPUSHX none x", ""), ("LPOP l", "lpop"), ("RPOP l 0", ""),
        ("RPOP l 2", "rpop del"), ("LMPOP 1 l LEFT COUNT 5", "lpop del"), ("LSET l 0 x", "lset"),
        ("LTRIM l 0 -1", "ltrim"), ("LTRIM l 9 9", "ltrim del"), ("LINSERT l AFTER a x", "linsert"),
        ("LINSERT l AFTER x x", ""), ("LREM l 0 x", ""), ("LREM l 0 a", "lrem"), ("LMOVE l l LEFT RIGHT", "rpush lpop"),
        ("RPOPLPUSH one l", "lpush rpop del"), ("RPOPLPUSH one one", "lpush rpop"), ("RPOPLPUSH none l", ""),
    ],
)  # fmt: skip
def test_events_are_those_of_redis(shard: OneShard, line: str, events: str) -> None:
    shard("RPUSH l a b")
    shard("RPUSH one a")
    observer = shard.db.observer = Observer()
    observer.event_mask = LIST | GENERIC
    shard(line)
    assert " ".join(name.decode() for _, name, _ in observer.events) == events


@pytest.mark.parametrize("seed", seeds(quick=1, total=4))
def test_lists_of_many_pages_behave_like_small_ones(tmp_path: Path, seed: int) -> None:
    """Runs the same commands on a single-page list and a multi-page list."""
    rng = random.Random(seed)
    items = [b"%d" % rng.randrange(9) for _ in range(300)]
    small, large = (OneShard(tmp_path / str(size), tunables=Tunables(page_items_max=size)) for size in (1000, 4))
    for shard in (small, large):
        shard([b"RPUSH", b"k", *items])
    for _ in range(300):
        at, item, number = b"%d" % rng.randrange(-310, 310), b"%d" % rng.randrange(9), b"%d" % rng.randrange(-3, 4)
        line = rng.choice([
            [b"LPOS", b"k", item, b"COUNT", b"0", b"RANK", rng.choice([b"1", b"3", b"-1", b"-3"]), b"MAXLEN",
             b"%d" % rng.randrange(310)],
            [b"LREM", b"k", number, item], [b"LINSERT", b"k", b"BEFORE", item, at], [b"LRANGE", b"k", at, b"-4"],
            [b"LTRIM", b"k", b"1", b"-2"], [b"LPUSH", b"k", *items[:9]], [b"RPOP", b"k", b"3"], [b"LINDEX", b"k", at],
            [b"LSET", b"k", at, item], [b"LMOVE", b"k", b"k", rng.choice([b"LEFT", b"RIGHT"]), b"LEFT"],
        ])  # fmt: skip
        assert small(line) == large(line), line
        assert small("LRANGE k 0 -1") == large("LRANGE k 0 -1"), line
    small.engine.close()
    large.engine.close()
