"""Compares the doubles and the reply fields of `redis-version 8.8.0` with those of Redis 8."""

from __future__ import annotations

import math
import random
from collections.abc import Iterator

import pytest

from tests.compat.import_sources import Sources
from tests.support.running import embedded_server
from tests.support.wire import Wire

Pair = tuple[Wire, Wire]

FILL = (
    "FLUSHALL",
    "ZADD a 0.1 m 3.14 n 1e-7 o 1700000000123456789 p 1e23 q -inf r 12345.1234567 s",
    "ZADD b 0.2 m 1.1 n",
    f"ZADD long 3.14 {'m' * 100}",
    "GEOADD g 13.361389 38.115556 m 0 0 n",
)
COMMANDS = """ZSCORE a n | ZMSCORE a m x p | ZINCRBY a 0.7 n | ZADD a INCR 1 m | ZRANK a n WITHSCORE
| ZREVRANK a n WITHSCORE | ZRANGE a 0 -1 WITHSCORES | ZREVRANGE a 0 -1 WITHSCORES | ZRANGEBYSCORE a 0 inf WITHSCORES
| ZREVRANGEBYSCORE a inf 0 WITHSCORES | ZRANDMEMBER long -2 WITHSCORES | ZSCAN b 0 | ZSCAN long 0 | ZPOPMIN b
| ZPOPMAX a 4 | ZMPOP 2 x a MAX COUNT 5 | BZPOPMIN b 1 | BZPOPMAX x a b 1 | BZMPOP 1 2 b a MIN COUNT 2
| ZUNION 2 a b WITHSCORES | ZINTER 2 a b WEIGHTS 0.3 7 WITHSCORES | ZDIFF 2 a b WITHSCORES | GEOPOS g m n x
| GEODIST g m n | GEOSEARCH g FROMMEMBER m BYRADIUS 9000 km ASC WITHCOORD WITHDIST | GEORADIUS g 0 0 1 km WITHCOORD
| GEORADIUSBYMEMBER g m 1 km WITHCOORD | INCRBYFLOAT x 3.14 | HINCRBYFLOAT x f 1e-7 | INCREX x BYFLOAT 3.14"""
NUMBERS = "3.14", "1700000000123456789", "2^62", "2^62+1024", "-2^63", "2^63", "1e-7", "1/0", "-1/0", "1e23"


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
    with (
        Sources(tmp_path_factory.mktemp("redis")) as sources,
        Wire(sources.server(program="redis-8").port) as theirs,
        embedded_server(redis_version="8.8.0", cluster_shards=3, appendfsync="no") as server,
        Wire(server.port) as ours,
    ):
        yield ours, theirs


def assert_same(pair: Pair, *commands: str) -> None:
    """Compares the bytes of the last reply."""
    for wire in pair:
        wire.pipeline(*commands[:-1])
    ours, theirs = (wire.raw(commands[-1]).split() for wire in pair)
    assert ours == theirs, commands[-2:]


@pytest.mark.parametrize("protocol", [2, 3])
def test_commands_transactions_and_scripts(pair: Pair, protocol: int) -> None:
    for command in COMMANDS.split("|"):
        assert_same(pair, f"HELLO {protocol}", *FILL, command)
        assert_same(pair, *FILL, "MULTI", "ZSCORE a m", "ZSCORE b m", command, "EXEC")
        if "BZPOP" not in command:  # as in Redis 7.0, scripts cannot call these
            assert_same(pair, *FILL, f"EVAL redis.setresp({protocol})return(redis.call(unpack(ARGV))) 0 {command}")
    for number in NUMBERS:
        assert_same(pair, f"EVAL return{{redis.call('ECHO',{number}),{{double={number}}},tostring({number})}} 0")
        assert_same(pair, "DEL x", f"EVAL redis.pcall('INCRBY','x',{number}) 0", "GET x")


@pytest.mark.parametrize("rounds", [1, pytest.param(40, marks=pytest.mark.campaign)])
def test_random_doubles(pair: Pair, rounds: int) -> None:
    rng = random.Random(rounds)
    for number in range(rounds):
        values = [math.ldexp(rng.uniform(-1, 1) if number else 1, exponent) for exponent in range(-1070, 1024)]
        values += [round(rng.random(), rng.randrange(1, 17)) * 10.0 ** rng.randrange(-9, 26) for _ in range(3000)]
        pairs = " ".join(f"{value!r} {at}" for at, value in enumerate(values) if value)  # -0 is stored as 0
        assert_same(pair, f"HELLO {2 + number % 2}", f"ZADD z {pairs}", "ZRANGE z 0 -1 WITHSCORES")
        assert_same(pair, "ZPOPMIN z 9999")


DESCRIPTIONS = """XINFO STREAM s | XINFO STREAM s FULL | XINFO GROUPS s | XINFO CONSUMERS s g | ACL LOG 1
| ACL GETUSER default | CLIENT TRACKINGINFO | FUNCTION LIST | FUNCTION STATS"""
OF_IDEMPOTENT_XADD = b"idmp-", b"pids-", b"iids-"  # respkv lacks this feature


def fields(reply: object) -> list[bytes]:
    """Returns the keys of all maps in a reply, in order."""
    if isinstance(reply, dict):
        return [name for key, value in reply.items() for name in (key, *fields(value))]
    return [name for each in reply for name in fields(each)] if isinstance(reply, list) else []


@pytest.mark.parametrize("command", [each.strip() for each in DESCRIPTIONS.split("|")])
def test_replies_have_the_fields_of_redis(pair: Pair, command: str) -> None:
    library = b"#!lua name=l\nredis.register_function('f', function() end)"
    for wire in pair:
        wire("AUTH nobody x")  # adds an entry to the ACL log
        wire.pipeline("HELLO 3", "FLUSHALL", [b"FUNCTION", b"LOAD", b"REPLACE", library])
        wire.pipeline("XADD s 1 f v", "XADD s 2 f v", "XGROUP CREATE s g 0", "XREADGROUP GROUP g c STREAMS s >")
        wire("XNACK s g FAIL IDS 1 2")
    ours, theirs = (fields(wire(command)) for wire in pair)
    assert ours
    assert ours == [name for name in theirs if not name.startswith(OF_IDEMPOTENT_XADD)]
