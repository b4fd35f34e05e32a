"""The hash and set commands: replies, errors, events, and the distribution of random picks."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from respkv.commands.core.members import REPEATED_MAX
from respkv.keyspace import events
from respkv.keyspace.events import Observer
from respkv.replies.reply import OK, OrderedSet, Pairs, RespError
from tests.support.error_texts import NOT_FLOAT, NOT_INTEGER, NOT_POSITIVE, OVERFLOW, SYNTAX, WRONG_TYPE
from tests.support.one_shard import OneShard

ARITY = "ERR wrong number of arguments for 'hset' command"
NUMKEYS = "ERR numkeys should be greater than 0"
LIMIT = "ERR LIMIT can't be negative"
INT_MAX = 2**63 - 1


def sorted_set(*members: bytes) -> OrderedSet:
    return OrderedSet(members)


SCRIPTS: dict[str, list[tuple[str, Any]]] = {
    "hset counts new fields": [
        ("HSET h a 1 b 2 a 3", 2), ("HSET h a 4 c 5", 1), ("HGETALL h", {b"a": b"4", b"b": b"2", b"c": b"5"}),
        ("HMSET h d 6", OK), ("HLEN h", 4), ("HSETNX h d 7", 0), ("HSETNX h e 7", 1), ("HSETNX new e 7", 1),
        ("HSET h a 1 b", ARITY),
        ("HMSET h a 1 b", "ERR wrong number of arguments for 'hmset' command"),
    ],
    "a hash is read field by field": [
        ("HSET h a 12 b 345", 2), ("HGET h a", b"12"), ("HGET h x", None), ("HMGET h b x a", [b"345", None, b"12"]),
        ("HSTRLEN h b", 3), ("HSTRLEN h x", 0), ("HEXISTS h a", 1), ("HEXISTS h x", 0), ("HKEYS h", [b"a", b"b"]),
        ("HVALS h", [b"12", b"345"]), ("TYPE h", "hash"),
    ],
    "missing pattern keys": [
        ("HGET h a", None), ("HMGET h a b", [None, None]), ("HGETALL h", {}), ("HKEYS h", []), ("HVALS h", []),
        ("HLEN h", 0), ("HSTRLEN h a", 0), ("HEXISTS h a", 0), ("HDEL h a", 0), ("HRANDFIELD h", None),
        ("HRANDFIELD h 3", []), ("HSCAN h 0 nonsense", [b"0", []]), ("SREM s a", 0), ("SMEMBERS s", OrderedSet([])),
        ("SISMEMBER s a", 0), ("SMISMEMBER s a b", [0, 0]), ("SCARD s", 0), ("SPOP s", None),
        ("SPOP s 2", OrderedSet([])), ("SRANDMEMBER s", None), ("SRANDMEMBER s -2", []), ("SSCAN s 0", [b"0", []]),
        ("SMOVE s other a", 0), ("SINTER s other2", OrderedSet([])), ("SINTERCARD 1 s", 0), ("DBSIZE", 1),
    ],
    "a hash is deleted with its last field": [
        ("HSET h a 1 b 2", 2), ("EXPIRE h 100", 1), ("HDEL h a x", 1), ("TTL h", 100), ("HDEL h b a", 1),
        ("EXISTS h", 0), ("HSET h a 1", 1), ("TTL h", -1),
    ],
    "integers in a hash": [
        ("HINCRBY h n 5", 5), ("HINCRBY h n -7", -2), ("HSET h s x e", ARITY),
        ("HSET h s x", 1), ("HINCRBY h s 1", "ERR hash value is not an integer"),
        ("HINCRBY h n x", NOT_INTEGER), (f"HSET h n {INT_MAX}", 0), ("HINCRBY h n 1", OVERFLOW),
        ("HINCRBY other n x", NOT_INTEGER), ("HINCRBY other n 1", WRONG_TYPE),
    ],
    "floats in a hash": [
        ("HINCRBYFLOAT h n 10.5", b"10.5"), ("HINCRBYFLOAT h n 0.1", b"10.6"), ("HSET h s x i inf", 2),
        ("HINCRBYFLOAT h s 1", "ERR hash value is not a float"), ("HINCRBYFLOAT h n x", NOT_FLOAT),
        ("HINCRBYFLOAT h n inf", "ERR value is NaN or Infinity"),
        ("HINCRBYFLOAT h i 1", "ERR increment would produce NaN or Infinity"), ("HINCRBYFLOAT other n 1", WRONG_TYPE),
    ],
    "members of a set": [
        ("SADD s a b a c", 3), ("SADD s c", 0), ("SMEMBERS s", sorted_set(b"a", b"b", b"c")), ("SISMEMBER s b", 1),
        ("SMISMEMBER s a x c", [1, 0, 1]), ("SCARD s", 3), ("SREM s a x a", 1), ("SREM s b c d", 2), ("EXISTS s", 0),
    ],
    "smove": [
        ("SADD s a b", 2), ("SADD t b", 1), ("SMOVE s t x", 0), ("SMOVE s t b", 1), ("SMOVE s s a", 1),
        ("SMOVE s s x", 0), ("SMOVE s t a", 1), ("EXISTS s", 0), ("SMEMBERS t", sorted_set(b"a", b"b")),
        ("SMOVE t other a", WRONG_TYPE), ("SMOVE none other a", 0), ("SMOVE other t a", WRONG_TYPE),
    ],
    "several sets": [
        ("SADD a 1 2 3 4", 4), ("SADD b 2 3 5", 3), ("SADD c 3 4 6", 3), ("SINTER a b", sorted_set(b"2", b"3")),
        ("SINTER a b c", sorted_set(b"3")), ("SINTER a none", sorted_set()), ("SINTERCARD 2 a b", 2),
        ("SINTERCARD 2 a b LIMIT 1", 1), ("SINTERCARD 2 a b LIMIT 0", 2), ("SDIFF a b c", sorted_set(b"1")),
        ("SDIFF none a", sorted_set()), ("SDIFF b", sorted_set(b"2", b"3", b"5")), ("SDIFF a a", sorted_set()),
        ("SUNION b c none", sorted_set(b"2", b"3", b"4", b"5", b"6")), ("SUNION a other", WRONG_TYPE),
        ("SINTER none other", WRONG_TYPE),
    ],
    "stored set operations": [
        ("SADD a 1 2", 2), ("SADD b 2 3", 2), ("EXPIRE a 100", 1), ("SINTERSTORE a a b", 1), ("TTL a", -1),
        ("SMEMBERS a", sorted_set(b"2")), ("SUNIONSTORE other a b", 2), ("TYPE other", "set"),
        ("SDIFFSTORE b a b", 0), ("EXISTS b", 0), ("SDIFFSTORE b b a", 0),
    ],
    "sintercard errors": [
        ("SINTERCARD 0 a", NUMKEYS), ("SINTERCARD x a", NUMKEYS),
        ("SINTERCARD 2 a", "ERR Number of keys can't be greater than number of args"),
        ("SINTERCARD 1 a b", SYNTAX), ("SINTERCARD 1 a LIMIT", SYNTAX), ("SINTERCARD 1 a LIMIT x", LIMIT),
        ("SINTERCARD 1 a LIMIT -1", LIMIT),
    ],
    "random member counts": [
        ("HSET h a 1", 1), ("SADD s a", 1), ("HRANDFIELD h", b"a"), ("HRANDFIELD h 5", [b"a"]),
        ("HRANDFIELD h -3 WITHVALUES", Pairs([(b"a", b"1")] * 3)), ("HRANDFIELD h 5 withvalues", Pairs([(b"a", b"1")])),
        ("HRANDFIELD h x y", NOT_INTEGER), ("HRANDFIELD h 1 y", SYNTAX), ("HRANDFIELD h 1 WITHVALUES y", SYNTAX),
        (f"HRANDFIELD h {INT_MAX} WITHVALUES", "ERR value is out of range"), (f"HRANDFIELD h {INT_MAX}", [b"a"]),
        (f"HRANDFIELD h -{REPEATED_MAX + 1}", "ERR value is out of range"), ("SRANDMEMBER s -2", [b"a", b"a"]),
        ("SRANDMEMBER s x y", SYNTAX), ("SRANDMEMBER s x", NOT_INTEGER), ("SRANDMEMBER s 0", []),
        (f"SRANDMEMBER s -{INT_MAX + 1}", f"ERR value is out of range, value must between -{INT_MAX} and {INT_MAX}"),
        ("SPOP s x", NOT_POSITIVE), ("SPOP s -1", NOT_POSITIVE), ("SPOP s 1 1", SYNTAX), ("SPOP s 0", OrderedSet([])),
        ("SPOP s 3", OrderedSet([b"a"])), ("EXISTS s", 0), ("SADD s a", 1), ("SPOP s", b"a"), ("EXISTS s", 0),
    ],
    "scans": [
        ("HSET h a 1 ab 2 b 3", 3), ("HSCAN h 0", [b"0", [b"a", b"1", b"ab", b"2", b"b", b"3"]]),
        ("HSCAN h 0 MATCH a* COUNT 100", [b"0", [b"a", b"1", b"ab", b"2"]]), ("HSCAN h 0 COUNT 0", SYNTAX),
        ("HSCAN h 0 TYPE hash", SYNTAX), ("HSCAN h x", "ERR invalid cursor"), ("HSCAN other 0", WRONG_TYPE),
        ("SADD s a b", 2), ("SSCAN s 0 MATCH b", [b"0", [b"b"]]), ("SSCAN s 0 COUNT", SYNTAX),
    ],
    "other types are rejected": [
        (f"{line}", WRONG_TYPE)
        for line in (
            "HSET other a 1", "HSETNX other a 1", "HGET other a", "HMGET other a", "HGETALL other", "HKEYS other",
            "HVALS other", "HLEN other", "HSTRLEN other a", "HEXISTS other a", "HDEL other a", "HRANDFIELD other",
            "HRANDFIELD other 0", "SADD other a", "SREM other a", "SMEMBERS other", "SISMEMBER other a",
            "SMISMEMBER other a", "SCARD other", "SPOP other", "SPOP other 0", "SRANDMEMBER other", "SSCAN other 0",
            "SINTER other", "SINTERSTORE a other", "SUNIONSTORE a other", "SDIFFSTORE a none other",
        )
    ],
}  # fmt: skip


def plain(reply: Any) -> Any:
    """Normalizes a reply for comparison: errors and simple strings become text, and sets are sorted."""
    if isinstance(reply, RespError):
        return reply.text
    if isinstance(reply, OrderedSet):
        return OrderedSet(sorted(reply.items))
    return reply.text.decode() if getattr(reply, "text", b"OK") != b"OK" else reply


@pytest.mark.parametrize("title", SCRIPTS)
def test_replies(shard: OneShard, title: str) -> None:
    shard.put_other_type(b"other")
    for line, expected in SCRIPTS[title]:
        assert plain(shard(line)) == expected, line


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("HSET k a 1", "hset"), ("HMSET k a 1", "hset"), ("HSETNX k new 1", "hset"), ("HSETNX k f 1", ""),
        ("HINCRBY k f 1", "hincrby"), ("HINCRBYFLOAT k f 1", "hincrbyfloat"), ("HDEL k f", "hdel"), ("HDEL k x", ""),
        ("HDEL k f g", "hdel del"), ("SADD s a", ""), ("SADD s c", "sadd"), ("SREM s a", "srem"),
        ("SREM s a b", "srem del"), ("SPOP s", "spop"), ("SPOP s 9", "spop del"), ("SPOP s 0", ""),
        ("SMOVE s t a", "srem sadd"), ("SMOVE one t a", "srem del sadd"), ("SMOVE one s a", "srem del"),
        ("SINTERSTORE s s one", "sinterstore"), ("SUNIONSTORE x s one", "sunionstore"),
        ("SDIFFSTORE x s one", "sdiffstore"), ("SDIFFSTORE s s s", "del"), ("SDIFFSTORE x s s", ""),
    ],
)  # fmt: skip
def test_events(shard: OneShard, line: str, expected: str) -> None:
    for before in ("HSET k f 1 g 2", "SADD s a b", "SADD one a"):
        shard(before)
    observer = shard.db.observer = Observer()
    observer.event_mask = events.GENERIC | events.HASH | events.SET
    shard(line)
    assert b" ".join(name for _, name, _ in observer.events).decode() == expected


@pytest.mark.parametrize("size", [5, 2000])
def test_every_member_is_picked_equally_often(shard: OneShard, size: int) -> None:
    """Random picks are uniform whether the collection has one page or many."""
    members = [b"%d" % number for number in range(size)]
    shard([b"SADD", b"s", *members])
    picked = Counter(shard(b"SRANDMEMBER s -%d" % (size * 20)))
    assert set(picked) == set(members)
    assert max(picked.values()) < 60
    for count in (1, size // 3, size - 1, size, size + 1):
        found = shard(b"SRANDMEMBER s %d" % count)
        assert len(found) == len(set(found)) == min(count, size)
    assert {shard("SRANDMEMBER s -1")[0] for _ in range(9)} <= set(members)


@pytest.mark.parametrize("size", [5, 2000])
def test_spop_takes_each_member_once(shard: OneShard, size: int) -> None:
    members = {b"%d" % number for number in range(size)}
    shard([b"SADD", b"s", *members])
    popped = [shard("SPOP s"), shard("SPOP s"), *shard(b"SPOP s %d" % (size // 2)).items]
    assert shard("SCARD s") == size - len(popped)
    assert len(set(popped)) == len(popped)
    assert {*popped, *shard("SMEMBERS s").items} == members


def test_a_scan_of_a_large_hash_returns_every_field_that_exists_throughout(shard: OneShard) -> None:
    fields = {b"%d" % number: b"x" for number in range(3000)}
    shard([b"HSET", b"h", *[word for item in fields.items() for word in item]])
    found: dict[bytes, bytes] = {}
    cursor, calls = b"0", 0
    while calls == 0 or cursor != b"0":
        cursor, words = shard([b"HSCAN", b"h", cursor, b"COUNT", b"100"])
        found |= dict(zip(words[::2], words[1::2], strict=True))
        calls += 1
        shard(b"HSET h new%d x" % calls)
    assert fields.items() <= found.items()
    assert calls > 5


@pytest.mark.parametrize("member", [2**63 - 1, -(2**63), 0, 2**63, -(2**63) - 1, 10**19, "-0", "01", "+1", "1_0", "-"])
def test_only_canonical_64_bit_integers_are_listed_in_order(shard: OneShard, member: int | str) -> None:
    members = [7, member, -5, 3]
    shard(f"SADD s {' '.join(map(str, members))}")
    is_intset = member in (2**63 - 1, -(2**63), 0)
    assert list(shard("SSCAN s 0")[1]) == [str(each).encode() for each in (sorted(members) if is_intset else members)]
