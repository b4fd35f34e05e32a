"""The sorted set commands: replies, errors and events, on a single page and on a tree of small pages."""

from __future__ import annotations

import random
from collections.abc import Iterator
from math import inf
from pathlib import Path
from typing import Any

import pytest

from respkv.constants.tunables import Tunables
from respkv.keyspace.collections.sets import SetValue
from respkv.keyspace.events import Observer
from respkv.replies.reply import NullArray, Pairs, RespError
from tests.support.error_texts import NOT_FLOAT, NOT_INTEGER, NOT_POSITIVE, SYNTAX, WRONG_TYPE
from tests.support.one_shard import OneShard

NOT_RANGE = "ERR min or max is not a float"
NOT_NAMES = "ERR min or max not valid string range item"
NO_LIMIT = "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX"
INCOMPATIBLE = "ERR GT, LT, and/or NX options at the same time are not compatible"
SINGLE = "ERR INCR option supports a single increment-element pair"
ABC = ("ZADD k 1 a 2 b 3 c", 3)
NAMES = ("ZADD n 0 a 0 ab 0 b 0 c 0 d", 5)


@pytest.fixture(params=[512, 2], ids=["one page", "a tree"])
def shard(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[OneShard]:
    shard = OneShard(tmp_path, tunables=Tunables(page_items_max=request.param))
    yield shard
    shard.engine.close()


SCRIPTS: dict[str, list[tuple[str, Any]]] = {
    "scores": [
        ("ZADD k 1 a 2.5 b", 2), ("ZADD k 1 a 3 b -1 c", 1), ("ZADD k CH 1 a 4 b 0 d", 2), ("ZSCORE k b", 4.0),
        ("ZMSCORE k a none d", [1.0, None, 0.0]), ("ZCARD k", 4), ("ZSCORE k none", None), ("ZSCORE none a", None),
        ("ZMSCORE none a b", [None, None]), ("ZCARD none", 0),
    ],
    "valid and invalid scores": [
        ("ZADD k inf a -Infinity b 0x10 c .5 d 1e3 e -0 f", 6),
        ("ZMSCORE k a b c d e", [inf, -inf, 16.0, 0.5, 1000.0]), ("ZADD k nan a", NOT_FLOAT),
        ("ZADD k 1 a x b", NOT_FLOAT), ("ZADD k 1e999 a", NOT_FLOAT), ("ZADD k 1_0 a", NOT_FLOAT), ("ZCARD k", 6),
    ],
    "conditions of zadd": [
        ("ZADD k XX 1 a", 0), ("EXISTS k", 0), ("ZADD k NX 1 a", 1), ("ZADD k nx 2 a 2 b", 1), ("ZSCORE k a", 1.0),
        ("ZADD k XX CH 3 a 3 none", 1), ("ZADD k GT CH 2 a 9 b 1 c", 2), ("ZMSCORE k a b c", [3.0, 9.0, 1.0]),
        ("ZADD k LT XX CH 2 a 9 b 1 d", 1), ("ZMSCORE k a d", [2.0, None]), ("ZADD k CH CH 2 a", 0),
    ],
    "zadd with incr, and zincrby": [
        ("ZADD k INCR 2 a", 2.0), ("ZADD k INCR NX 2 a", None), ("ZADD k INCR XX 2 none", None),
        ("ZADD k INCR GT -1 a", None), ("ZADD k INCR LT -1 a", 1.0), ("ZINCRBY k 1.5 a", 2.5), ("ZINCRBY k 3 b", 3.0),
        ("ZINCRBY k inf b", inf), ("ZINCRBY k -inf b", "ERR resulting score is not a number (NaN)"),
        ("ZINCRBY k x b", NOT_FLOAT), ("ZMSCORE k a b", [2.5, inf]),
    ],
    "zadd errors": [
        ("ZADD k 1 a 2", SYNTAX), ("ZADD k NX XX CH", SYNTAX), ("ZADD k GT LT 1 a", INCOMPATIBLE),
        ("ZADD k NX XX 1 a", "ERR XX and NX options at the same time are not compatible"),
        ("ZADD k NX GT 1 a", INCOMPATIBLE), ("ZADD k INCR 1 a 2 b", SINGLE), ("EXISTS k", 0),
    ],
    "zrem": [ABC, ("ZREM k a none a", 1), ("ZREM k none", 0), ("ZREM none a", 0), ("ZREM k b c", 2), ("EXISTS k", 0)],
    "ranks": [
        ABC, ("ZRANK k a", 0), ("ZRANK k c", 2), ("ZREVRANK k c", 0), ("ZREVRANK k a", 2), ("ZRANK k none", None),
        ("ZRANK none a", None), ("ZRANK k b WITHSCORE", [1, 2.0]), ("ZREVRANK k a withscore", [2, 1.0]),
        ("ZRANK k none WITHSCORE", NullArray), ("ZRANK k a WITHSCORES", SYNTAX),
        ("ZRANK k a WITHSCORE x", "ERR wrong number of arguments for 'zrank' command"),
    ],
    "pop": [
        ABC, ("ZPOPMIN k", [b"a", 1.0]), ("ZPOPMAX k 1", Pairs([(b"c", 3.0)])), ("ZPOPMAX k 0", Pairs([])),
        ("ZADD k 9 d", 1), ("ZPOPMAX k 5", Pairs([(b"d", 9.0), (b"b", 2.0)])), ("EXISTS k", 0), ("ZPOPMIN k", []),
        ("ZPOPMIN k 2", Pairs([])), ("ZPOPMIN k -1", NOT_POSITIVE), ("ZPOPMIN k x", NOT_POSITIVE),
        ("ZPOPMIN k 1 2", SYNTAX),
    ],
    "zmpop": [
        ABC, ("ZMPOP 2 none k MIN", [b"k", [[b"a", 1.0]]]),
        ("ZMPOP 1 k max COUNT 9", [b"k", [[b"c", 3.0], [b"b", 2.0]]]),
        ("ZMPOP 1 k MIN", NullArray), ("ZMPOP 0 k MIN", "ERR numkeys should be greater than 0"),
        ("ZMPOP 2 a b", SYNTAX),
        ("ZMPOP 2 k MIN", SYNTAX), ("ZMPOP 1 k MIN COUNT 0", "ERR count should be greater than 0"),
        ("ZMPOP 1 k MIN COUNT", SYNTAX), ("ZMPOP 1 k MIN COUNT 1 COUNT 2", SYNTAX), ("ZMPOP 1 other MIN", WRONG_TYPE),
    ],
    "ranges by index": [
        ABC, ("ZRANGE k 0 -1", [b"a", b"b", b"c"]), ("ZRANGE k 1 1", [b"b"]), ("ZRANGE k -2 9", [b"b", b"c"]),
        ("ZRANGE k 0 0 REV", [b"c"]), ("ZREVRANGE k 1 2", [b"b", b"a"]), ("ZRANGE k 2 1", []), ("ZRANGE none 0 1", []),
        ("ZRANGE k 0 1 WITHSCORES", Pairs([(b"a", 1.0), (b"b", 2.0)])), ("ZRANGE k x 1", NOT_INTEGER),
        ("ZRANGE k 0 1 LIMIT 0 1", NO_LIMIT), ("ZRANGE k 0 1 REV REV", SYNTAX), ("ZREVRANGE k 0 1 REV", SYNTAX),
        ("ZREVRANGE k 0 1 WITHSCORES", Pairs([(b"c", 3.0), (b"b", 2.0)])),
    ],
    "ranges by score": [
        ABC, ("ZRANGEBYSCORE k 1 2", [b"a", b"b"]), ("ZRANGEBYSCORE k (1 (3", [b"b"]), ("ZCOUNT k (1 +inf", 2),
        ("ZRANGEBYSCORE k -inf inf LIMIT 1 1", [b"b"]), ("ZRANGEBYSCORE k -inf inf LIMIT 1 -1", [b"b", b"c"]),
        ("ZREVRANGEBYSCORE k 3 (1 WITHSCORES LIMIT 1 5", Pairs([(b"b", 2.0)])), ("ZRANGEBYSCORE k 3 1", []),
        ("ZRANGE k (3 0 BYSCORE REV LIMIT 0 1", [b"b"]), ("ZRANGEBYSCORE k 0 9 LIMIT -1 1", []),
        ("ZADD k inf i", 1), ("ZCOUNT k (3 inf", 1), ("ZCOUNT k (3 (inf", 0), ("ZCOUNT k (inf inf", 0),
        ("ZCOUNT k x 1", NOT_RANGE), ("ZCOUNT k nan 1", NOT_RANGE), ("ZRANGEBYSCORE k 0 1 LIMIT 1", SYNTAX),
        ("ZCOUNT none 0 1", 0), ("ZRANGEBYSCORE k 0 1 BYSCORE", SYNTAX),
    ],
    "ranges by name": [
        NAMES, ("ZRANGEBYLEX n - +", [b"a", b"ab", b"b", b"c", b"d"]), ("ZRANGEBYLEX n (a [b", [b"ab", b"b"]),
        ("ZREVRANGEBYLEX n (d - LIMIT 1 2", [b"b", b"ab"]), ("ZLEXCOUNT n [ab (c", 2), ("ZLEXCOUNT n + -", 0),
        ("ZRANGE n [b + BYLEX LIMIT 0 1", [b"b"]), ("ZLEXCOUNT n a b", NOT_NAMES), ("ZLEXCOUNT n -a +", NOT_NAMES),
        ("ZRANGE n - + BYLEX WITHSCORES", "ERR syntax error, WITHSCORES not supported in combination with BYLEX"),
        ("ZLEXCOUNT none - +", 0), ("ZRANGEBYLEX n [c [b", []),
        ABC, ("ZRANGE k [b + BYLEX", [b"b", b"c"]), ("ZLEXCOUNT k - (b", 1),
    ],
    "zrangestore": [
        ABC, ("ZRANGESTORE to k 1 -1", 2), ("ZRANGE to 0 -1 WITHSCORES", Pairs([(b"b", 2.0), (b"c", 3.0)])),
        ("ZRANGESTORE other k 1 (3 BYSCORE REV", 0), ("EXISTS other", 0), ("ZRANGESTORE k k 0 0 REV", 1),
        ("ZRANGE k 0 -1", [b"c"]), ("ZRANGESTORE to none 0 1", 0), ("EXISTS to", 0),
        ("ZRANGESTORE to k 0 1 WITHSCORES", SYNTAX),
    ],
    "removing ranges": [
        ABC, ("ZREMRANGEBYRANK k 0 0", 1), ("ZREMRANGEBYRANK k 5 9", 0), ("ZREMRANGEBYSCORE k (2 +inf", 1),
        ("ZRANGE k 0 -1", [b"b"]), ("ZREMRANGEBYSCORE k 2 2", 1), ("EXISTS k", 0), ("ZREMRANGEBYSCORE k 2 2", 0), NAMES,
        ("ZREMRANGEBYLEX n [ab [c", 3), ("ZRANGE n 0 -1", [b"a", b"d"]), ("ZREMRANGEBYRANK n x 0", NOT_INTEGER),
        ("ZREMRANGEBYSCORE n 0 y", NOT_RANGE), ("ZREMRANGEBYLEX n 0 y", NOT_NAMES),
    ],
    "unions": [
        ABC, ("ZADD l 10 b 20 c 30 d", 3), ("ZUNION 3 k l none", [b"a", b"b", b"c", b"d"]),
        ("ZUNION 2 k l WEIGHTS 2 0.5 WITHSCORES", Pairs([(b"a", 2.0), (b"b", 9.0), (b"d", 15.0), (b"c", 16.0)])),
        ("ZUNION 2 k l AGGREGATE MAX WITHSCORES", Pairs([(b"a", 1.0), (b"b", 10.0), (b"c", 20.0), (b"d", 30.0)])),
        ("ZUNION 2 k set WITHSCORES", Pairs([(b"x", 1.0), (b"a", 2.0), (b"b", 2.0), (b"c", 3.0)])),
        ("ZINTER 2 k l WEIGHTS 2 3 AGGREGATE COUNT WITHSCORES", Pairs([(b"b", 5.0), (b"c", 5.0)])),
        ("ZUNIONSTORE to 2 k l AGGREGATE min", 4), ("ZMSCORE to a b c d", [1.0, 2.0, 3.0, 30.0]),
        ("ZUNIONSTORE to 1 none", 0), ("EXISTS to", 0), ("ZADD i inf a -inf b", 2),
        ("ZUNION 2 i i WEIGHTS 1 -1 WITHSCORES", Pairs([(b"a", 0.0), (b"b", 0.0)])),
    ],
    "intersections": [
        ABC, ("ZADD l 10 b 20 c 30 d", 3), ("ZINTER 2 k l", [b"b", b"c"]), ("ZINTER 2 k none", []),
        ("ZINTER 3 l set k WEIGHTS 1 10 100 WITHSCORES", Pairs([])), ("ZINTERCARD 2 k l", 2),
        ("ZINTER 2 set k WEIGHTS 10 1 WITHSCORES", Pairs([(b"a", 11.0)])), ("ZINTERCARD 2 k l LIMIT 1", 1),
        ("ZINTERSTORE k 2 k l AGGREGATE MIN", 2), ("ZMSCORE k a b c", [None, 2.0, 3.0]), ("ZINTERCARD 2 k none", 0),
    ],
    "differences": [
        ABC, ("ZADD l 10 b 20 d 0 e 0 f", 4), ("ZDIFF 2 k l", [b"a", b"c"]), ("ZDIFF 3 k l set", [b"c"]),
        ("ZDIFF 2 l k WITHSCORES", Pairs([(b"e", 0.0), (b"f", 0.0), (b"d", 20.0)])), ("ZDIFF 2 none k", []),
        ("ZDIFF 1 set WITHSCORES", Pairs([(b"a", 1.0), (b"x", 1.0)])), ("ZDIFFSTORE k 2 k l", 2), ("ZCARD k", 2),
        ("ZDIFFSTORE k 2 k k", 0), ("EXISTS k", 0),
    ],
    "set operation errors": [
        ("ZUNION 0 k", "ERR at least 1 input key is needed for 'zunion' command"), ("ZUNION x k", NOT_INTEGER),
        ("ZINTERSTORE to 0 k", "ERR at least 1 input key is needed for 'zinterstore' command"),
        ("ZUNION 2 k", SYNTAX), ("ZUNION 1 other x", WRONG_TYPE), ("ZUNION 1 k WEIGHTS", SYNTAX),
        ("ZUNION 1 k WEIGHTS x", "ERR weight value is not a float"), ("ZUNION 1 k AGGREGATE x", SYNTAX),
        ("ZDIFF 1 k WEIGHTS 1", SYNTAX), ("ZDIFF 1 k AGGREGATE SUM", SYNTAX), ("ZUNIONSTORE to 1 k WITHSCORES", SYNTAX),
        ("ZINTERCARD 1 k WITHSCORES", SYNTAX), ("ZINTERCARD 1 k LIMIT -1", "ERR LIMIT can't be negative"),
    ],
    "random members and scans": [
        ("ZADD k -2.5 a", 1), ("ZRANDMEMBER k", b"a"), ("ZRANDMEMBER k -2", [b"a", b"a"]), ("ZRANDMEMBER none", None),
        ("ZRANDMEMBER k 5 WITHSCORES", Pairs([(b"a", -2.5)])), ("ZRANDMEMBER k 1 WITHVALUES", SYNTAX),
        ("ZSCAN k 0", [b"0", [b"a", b"-2.5"]]), ("ZADD k inf a", 0),
        ("ZSCAN k 0 NOSCORES", [b"0", [b"a"]]), ("ZSCAN k 0 MATCH [a] COUNT 5", [b"0", [b"a", b"inf"]]),
        ("ZSCAN k 0 MATCH b", [b"0", []]),
        ("ZSCAN none 0", [b"0", []]), ("ZSCAN k x", "ERR invalid cursor"),
    ],
    "other types": [
        (line, WRONG_TYPE)
        for line in (
            "ZADD other 1 a", "ZINCRBY other 1 a", "ZREM other a", "ZSCORE other a", "ZMSCORE other a", "ZCARD other",
            "ZRANK other a", "ZPOPMIN other", "ZRANGE other 0 1", "ZCOUNT other 0 1", "ZRANGESTORE to other 0 1",
            "ZREMRANGEBYRANK other 0 1",
        )
    ],
}  # fmt: skip


@pytest.mark.parametrize("title", SCRIPTS)
def test_sorted_set_commands(shard: OneShard, title: str) -> None:
    shard.put_other_type(b"other")
    with shard.batch():
        shard.db.set_collection(SetValue, b"set", [b"a", b"x"])
    for line, expected in SCRIPTS[title]:
        reply = shard(line)
        if expected is NullArray:
            assert isinstance(reply, NullArray), line
        else:
            assert (reply.text if isinstance(reply, RespError) else reply) == expected, line


def test_members_of_plain_sets_have_float_scores(shard: OneShard) -> None:
    shard("SADD set a")
    for name in ("ZUNION", "ZINTER", "ZDIFF"):
        assert type(shard(f"{name} 1 set WITHSCORES").words[1]) is float, name  # `True` is equal to 1.0


def test_ranges_of_many_members(shard: OneShard) -> None:
    rng = random.Random(1)
    scores = {b"%d" % number: float(rng.randrange(20)) for number in range(200)}
    shard([b"ZADD", b"k", *[word for member, score in scores.items() for word in (b"%d" % score, member)]])
    order = sorted(scores, key=lambda member: (scores[member], member))
    for _ in range(50):
        low, high = sorted((rng.randrange(21), rng.randrange(21)))
        inside = [member for member in order if low <= scores[member] < high]
        assert shard(f"ZRANGEBYSCORE k {low} ({high}") == inside
        assert shard(f"ZREVRANGEBYSCORE k ({high} {low} LIMIT 2 5") == inside[::-1][2:7]
        assert shard(f"ZRANGE k {low} {high}") == order[low : high + 1]


def test_events(shard: OneShard) -> None:
    observer = shard.db.observer = Observer()
    observer.event_mask = -1
    for line, names in {
        "ZADD k 1 a 2 b 3 c 4 d 5 e 6 f": "new zadd",
        "ZADD k 1 a": "",
        "ZADD k XX 1 none": "",
        "ZINCRBY k 0 a": "",
        "ZADD k INCR 1 a": "zincr",
        "ZREM k none": "",
        "ZREM k a": "zrem",
        "ZPOPMIN k": "zpopmin",
        "ZMPOP 1 k MAX": "zpopmax",
        "ZRANGESTORE to k 0 -1": "new zrangestore",
        "ZRANGESTORE to k 5 6": "del",
        "ZREMRANGEBYSCORE k 3 3": "zremrangebyscore",
        "ZREMRANGEBYLEX k - [d": "zremrangebylex",
        "ZUNIONSTORE to 1 k": "new zunionstore",
        "ZINTERSTORE to 1 k": "zinterstore",
        "ZDIFFSTORE to 1 k": "zdiffstore",
        "ZDIFFSTORE to 1 none": "del",
        "ZREMRANGEBYRANK k 0 -1": "zremrangebyrank del",
    }.items():
        shard(line)
        events, _, _ = observer.take()
        assert [name.decode() for _, name, _ in events] == names.split(), line
