"""The ordinary requests that `python -m tests.bench requests` measures.

A *request* is what a client sends for one operation of its application: one or more commands. In its template,

    ;       separates the commands of a pipeline, and | the pipelines, each of which waits for the previous replies
    %k      is the name of one of the keys, and %i its number
    %r      is a random number, and %t a number that rises with each request for the key
    %vN     is a new random value of N bytes
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import sha1
from random import Random

import hiredis

from tests.bench import plan

SCRIPTS = plan.SCRIPTS | {
    "move": "redis.call('hset', KEYS[1], 'body', ARGV[1]) redis.call('rpush', KEYS[2], KEYS[1]) "
    "return redis.call('lpop', KEYS[2])",
}
_EVALSHA = {name: f"EVALSHA {sha1(text.encode(), usedforsecurity=False).hexdigest()}" for name, text in SCRIPTS.items()}


@dataclass(frozen=True)
class Request:
    """A row of the table. `fill` runs once for each key. With `reconnects`, each request has a new connection."""

    name: str
    template: str
    fill: str = ""
    reconnects: bool = False


@dataclass(frozen=True)
class Pipeline:
    """Encoded commands, and their number."""

    data: bytes
    count: int


def repeat(words: str, count: int) -> str:
    return " ".join(words.format(n=n) for n in range(count))


_STRING = "SET %k %v100"
_STRINGS = "MSET " + repeat("%k:{n} %v100", 16)
_SESSION = "SET %k %v1000 EX 3600"
_HASH = "HSET %k " + repeat("field{n} %v20", 10)
_LARGE_HASH = "HSET %k " + repeat("field{n} %v1000", 5)
_SET = "SADD %k " + repeat("member{n}", 20)
_RANKING = "ZADD app:ranking " + repeat("%r player:%i:{n}", 20)
_GROUP = "XGROUP CREATE %k workers $ MKSTREAM"
_LIMITS = repeat(f"{_EVALSHA['limit']} 1 %k:{{n}} ;", 30)

REQUESTS = (
    Request("get-100", "GET %k", _STRING),
    Request("get-100-ttl", "GET %k", "SET %k %v100 EX 3600"),
    Request("get-5k", "GET %k", "SET %k %v5000"),
    Request("get-5k-ttl", "GET %k", "SET %k %v5000 EX 3600"),
    Request("get-50k", "GET %k", "SET %k %v50000"),
    Request("get-pipeline-16", repeat("GET %k:{n} ;", 16), _STRINGS),
    Request("getex-1k", "GETEX %k EX 3600", _SESSION),
    Request("mget-10", "MGET " + repeat("%k:{n}", 10), _STRINGS),
    Request("exists", "EXISTS %k", _STRING),
    Request("set-100", _STRING),
    Request("set-100-ttl", "SET %k %v100 EX 3600"),
    Request("set-5k-ttl", "SET %k %v5000 EX 3600"),
    Request("set-del", "SET %k %v100 EX 3600 ; DEL %k"),
    Request("mset-10", "MSET " + repeat("%k:{n} %v100", 10)),
    Request("incr", "INCR %k"),
    Request("expire-1k", "EXPIRE %k 3600", _SESSION),
    Request("get-expire-1k", "GET %k ; EXPIRE %k 3600", _SESSION),
    Request("hget", "HGET %k field7", _HASH),
    Request("hmget-3", "HMGET %k field1 field4 field7", _HASH),
    Request("hgetall-10", "HGETALL %k", _HASH),
    Request("hset", "HSET %k field7 %v20", _HASH),
    Request("hset-expire-1k", "HSET %k field2 %v1000 ; EXPIRE %k 3600", _LARGE_HASH),
    Request("lrange-100", "LRANGE %k 0 -1", "RPUSH %k " + repeat("%v20", 100)),
    Request("lpush-ltrim", "LPUSH %k %v100 ; LTRIM %k 0 99", "RPUSH %k " + repeat("%v100", 100)),
    Request("lpush-brpop", "LPUSH app:jobs %v200 ; BRPOP app:jobs 5"),
    Request("lpush-blmove-lrem", "LPUSH {%k}:a job%i ; BLMOVE {%k}:a {%k}:b RIGHT LEFT 5 | LREM {%k}:b 1 job%i"),
    Request("sismember", "SISMEMBER app:seen id:%i:7", "SADD app:seen " + repeat("id:%i:{n}", 20)),
    Request("smembers-20", "SMEMBERS %k", _SET),
    Request("zincrby", "ZINCRBY app:ranking 1000 player:%i:7", _RANKING),
    Request("zrange-10", "ZRANGE app:ranking %r +inf BYSCORE LIMIT 0 10 WITHSCORES", _RANKING),
    Request("zadd-zremrange-zcard", "ZADD %k %r %v12 ; ZREMRANGEBYRANK %k 0 -21 ; ZCARD %k"),
    Request("xadd", "XADD app:events MAXLEN ~ 10000 * body %v100"),
    Request("xadd-xreadgroup", "XADD %k MAXLEN 5 * body %v100 ; XREADGROUP GROUP workers w NOACK STREAMS %k >", _GROUP),
    Request(
        "xadd-xreadgroup-xack",
        "XADD %k MAXLEN ~ 1000 %t-1 body %v100 ; XREADGROUP GROUP workers w COUNT 10 BLOCK 5000 STREAMS %k > "
        "| XACK %k workers %t-1",
        _GROUP,
    ),
    Request("xrange-10", "XRANGE %k - + COUNT 10", repeat("XADD %k * body %v100 ;", 10)),
    Request("pfadd", "PFADD %k %v8", "PFADD %k " + repeat("%v8", 100)),
    Request("ping", "PING"),
    Request("publish", "PUBLISH %k %v100"),
    Request("scan-100", "SCAN 0 COUNT 100", _STRING),
    Request("multi-incr-expire", "MULTI ; INCR %k ; EXPIRE %k 3600 ; EXEC"),
    Request("multi-get-ttl", "MULTI ; GET %k ; TTL %k ; EXEC", "SET %k %v100 EX 3600"),
    Request("multi-setex-publish", "MULTI ; SETEX %k 3600 %v200 ; PUBLISH %k %v200 ; EXEC"),
    Request("watch-multi", "WATCH %k ; GET %k ; MULTI ; SET %k %v100 ; EXEC"),
    Request("watch-multi-round-trips", "WATCH %k | GET %k | MULTI ; SET %k %v100 ; EXEC"),
    Request("script-limit", f"{_EVALSHA['limit']} 1 %k"),
    Request("script-lock", f"SET %k owner NX PX 30000 ; {_EVALSHA['unlock']} 1 %k owner"),
    Request("script-pipeline-30", _LIMITS),
    Request("script-pipeline-unordered", f"CLIENT SETNAME respkv-bulk | {_LIMITS}"),
    Request("script-two-keys", f"{_EVALSHA['move']} 2 app:{{jobs}}:%i app:{{jobs}}:waiting %v200"),
    Request("connect-get", "HELLO 2 ; CLIENT SETINFO lib-name bench ; GET %k", _STRING, reconnects=True),
)


def choose(only: str) -> list[Request]:
    """Returns the requests whose names contain one of the comma-separated words; none selects all.

    A word with a space is a template, optionally preceded by a fill and `=>`. Raises ValueError.
    """
    chosen: list[Request] = []
    for word in map(str.strip, only.split(",")):
        if " " in word:
            fill, _, template = word.rpartition("=>")
            chosen.append(Request(template.strip()[:40].replace("|", "/"), template, fill))
        elif matches := [request for request in REQUESTS if word in request.name]:
            chosen += matches
        else:
            raise ValueError(f"no request has {word} in its name; there are {', '.join(r.name for r in REQUESTS)}")
    return list(dict.fromkeys(chosen))


def expand(template: str, key: int, turn: int, rng: Random) -> list[Pipeline]:
    """Returns the pipelines of a template for one key."""

    def argument(word: str) -> bytes:
        if word.startswith("%v"):
            return rng.randbytes(int(word[2:]))
        return (word.replace("%r", str(rng.randrange(1_000_000))) if "%r" in word else word).encode()

    def encode(commands: Sequence[list[str]]) -> Pipeline:
        return Pipeline(
            b"".join(hiredis.pack_command(tuple(map(argument, words))) for words in commands), len(commands)
        )

    text = re.sub(r"(\{?)%k", r"app:\1key:%i", template).replace("%i", str(key)).replace("%t", str(turn))
    return [encode([words for each in part.split(";") if (words := each.split())]) for part in text.split("|")]
