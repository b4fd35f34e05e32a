"""A deterministic workload for everything beyond the strings of database 0: collections, databases and scripts.

Each collection is written in several sizes, from a single page to many, and is then modified. So are JSON documents and
Bloom filters, if the version has them.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Iterator
from typing import Any

from tests.released.workload import YEAR_2100_S, text
from tests.support.cluster import NodeProcess

DATABASES = (0, 1, 15)
SIZES = (8, 130, 1500)  # also the hash tags, which belong to different shards of three
LIBRARY = "#!lua name=kept\nredis.register_function('seven', function() return 7 end)"
SCRIPT = "return 8"

Command = tuple[Any, ...]

# {k} stands for a hash tag, {n} for the number of the round.
MODIFICATIONS = f"""
HSET {{k}}hash f0 changed{{n}} added{{n}} value
HDEL {{k}}hash f{{n}}
HINCRBY {{k}}hash count 5
HPEXPIREAT {{k}}hash {YEAR_2100_S}00{{n}} FIELDS 1 added{{n}}
LSET {{k}}list 2 changed{{n}}
LINSERT {{k}}list AFTER changed{{n}} inserted{{n}}
LPOP {{k}}list
BLMOVE {{k}}list {{k}}moved RIGHT LEFT 0
RPUSH {{k}}list added{{n}}
SREM {{k}}set m{{n}}
SADD {{k}}set added{{n}}
SADD {{k}}integers {{n}} -{{n}}1
SUNIONSTORE {{k}}union {{k}}set {{k}}integers
ZINCRBY {{k}}zset 100.5 m0
ZADD {{k}}zset -inf added{{n}} 1e300 last{{n}}
BZPOPMIN {{k}}zset 0
PEXPIREAT {{k}}zset {YEAR_2100_S}00{{n}}
XADD {{k}}stream 10000-{{n}}1 round {{n}}
XREADGROUP GROUP workers consumer{{n}} COUNT 2 STREAMS {{k}}stream >
XACK {{k}}stream workers 1-0
XDEL {{k}}stream 8-0
PFADD {{k}}visitors added{{n}}
GEOADD {{k}}places 13.{{n}} 52.5 place{{n}}
SETRANGE {{k}}patched 900{{n}} patch
EVAL redis.call('RPUSH',KEYS[1],ARGV[1]) 1 {{k}}list script{{n}}
"""

DOCUMENT_MODIFICATIONS = f"""
JSON.NUMINCRBY {{k}}document $.price 10
JSON.ARRAPPEND {{k}}document $.rows {{n}}
JSON.DEL {{k}}document $.rows[3]
JSON.SET {{k}}document $.added{{n}} null
PEXPIREAT {{k}}document {YEAR_2100_S}00{{n}}
"""
FILTER_MODIFICATIONS = f"""
BF.MADD {{k}}filter 0 added{{n}}
PEXPIREAT {{k}}filter {YEAR_2100_S}00{{n}}
"""
SCHEMA = (
    "$.name AS name TEXT $.kind AS kind TAG $.price AS price NUMERIC SORTABLE"
    " $.at AS at VECTOR HNSW 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2"
)
QUERY = ("FT.SEARCH", "shop", "tea @kind:{green} @price:[100 +inf]", "SORTBY", "price", "RETURN", 1, "price")

READS: dict[bytes, list[str]] = {
    b"string": ["GET {}"],
    b"list": ["LRANGE {} 0 -1"],
    b"ReJSON-RL": ["JSON.GET {}"],
    b"MBbloom--": ["BF.INFO {}", "BF.MEXISTS {} added0 added1 added2 " + " ".join(map(str, range(0, 2000, 7)))],
    b"stream": ["XRANGE {} - +", "XPENDING {} workers"],
}


def write(node: NodeProcess, *, documents: bool = False, filters: bool = False) -> None:
    """Creates all keys, a function library and a cached script; optionally also indexed documents and filters."""
    if documents:
        execute(node, 0, _create_documents())
    if filters:
        execute(node, 0, _create_filters())
    for database in DATABASES:
        execute(node, database, (command for size in SIZES for command in _create(size)))
    execute(node, 0, [("FUNCTION", "LOAD", LIBRARY), ("SCRIPT", "LOAD", SCRIPT)])
    modify(node, 0)


def _create(size: int) -> Iterator[Command]:
    tag, numbers = f"{{{size}}}", range(size)
    yield "HSET", f"{tag}hash", *[word for i in numbers for word in (f"f{i}", i)]
    yield "RPUSH", f"{tag}list", *numbers
    yield "SADD", f"{tag}set", *[f"m{i}" for i in numbers]
    yield "ZADD", f"{tag}zset", *[word for i in numbers for word in (i / 4, f"m{i}")]
    yield "PFADD", f"{tag}visitors", *numbers
    yield "SET", f"{tag}patched", "x" * 20 * size
    for i in range(max(8, size // 3)):
        yield "XADD", f"{tag}stream", f"{i + 1}-0", "n", i
    yield "XGROUP", "CREATE", f"{tag}stream", "workers", 0


def _create_documents() -> Iterator[Command]:
    yield "FT.CREATE", "products", "ON", "JSON", "SCHEMA", *SCHEMA.split()
    yield "FT.ALIASADD", "shop", "products"
    for size in SIZES:
        rows = [{"id": i, "text": "x" * 20} for i in range(size)]
        document = {"name": f"grüner tea {size}", "kind": "green", "price": size, "at": [size, 1], "rows": rows}
        yield "JSON.SET", f"{{{size}}}document", "$", json.dumps(document)


def _create_filters() -> Iterator[Command]:
    for size, capacity in zip(SIZES, (100, 20, 100_000), strict=True):  # one page, grown twice, and many pages
        yield "BF.INSERT", f"{{{size}}}filter", "CAPACITY", capacity, "ITEMS", *range(size)


def _has_key(node: NodeProcess, name: str) -> bool:
    return bool(execute(node, 0, [("EXISTS", f"{{{SIZES[0]}}}{name}")])[0])


def modify(node: NodeProcess, round_number: int) -> list[Any]:
    """Modifies every key of `write` and returns the replies. `round_number` must increase, from 0 to at most 9."""
    replies = [execute(node, database, _commands(MODIFICATIONS, round_number)) for database in DATABASES]
    if _has_key(node, "document"):
        replies.append(execute(node, 0, _commands(DOCUMENT_MODIFICATIONS, round_number)))
    if _has_key(node, "filter"):
        replies.append(execute(node, 0, _commands(FILTER_MODIFICATIONS, round_number)))
    return replies


def _commands(template: str, round_number: int) -> list[Command]:
    script = "".join(template.format(k=f"{{{size}}}", n=round_number) for size in SIZES)
    return [tuple(line.split()) for line in script.splitlines() if line]


def contents(node: NodeProcess) -> dict[str, Any]:
    """Type, digest and expiry time in ms of every key of `write`, and what function, script and query return."""
    found: dict[str, Any] = {}
    for database in DATABASES:
        keys = sorted(map(text, execute(node, database, [("KEYS", "{[0-9]*}*")])[0]))
        types = execute(node, database, [("TYPE", key) for key in keys])
        expiries = execute(node, database, [("PEXPIRETIME", key) for key in keys])
        for key, kind, expire_ms in zip(keys, types, expiries, strict=True):
            digest = hashlib.sha256(repr(_value(node, database, key, kind)).encode()).hexdigest()[:16]
            found[f"{database}:{key}"] = [text(kind), digest, expire_ms]
    sha = hashlib.sha1(SCRIPT.encode()).hexdigest()
    found["function"], found["script"] = execute(node, 0, [("FCALL", "seven", 0), ("EVALSHA", sha, 0)])
    if _has_key(node, "document"):
        found["query"] = repr(execute(node, 0, [QUERY])[0])
    return found


def _value(node: NodeProcess, database: int, key: str, kind: bytes) -> Any:
    """The value in a form that depends neither on the order of sets and hashes, nor on how doubles are printed."""
    if kind == b"zset":
        [words] = execute(node, database, [("ZRANGE", key, 0, -1, "WITHSCORES")])
        words[1::2] = [b"%.17g" % float(score) for score in words[1::2]]
        return [words]
    if kind == b"set":
        return sorted(execute(node, database, [("SMEMBERS", key)])[0])
    if kind == b"hash":
        words = execute(node, database, [("HGETALL", key)])[0]
        pairs = sorted(zip(words[::2], words[1::2], strict=True))
        fields = [field for field, _ in pairs]
        return pairs, execute(node, database, [("HPEXPIRETIME", key, "FIELDS", len(fields), *fields)])
    return execute(node, database, [tuple(read.format(key).split()) for read in READS[kind]])


def execute(node: NodeProcess, database: int, commands: Iterable[Command]) -> list[Any]:
    """Sends `commands` as one pipeline and returns the unconverted replies. Raises the first error reply."""
    with node.client(db=database, socket_timeout=120) as client:
        client.response_callbacks.clear()
        pipeline = client.pipeline(transaction=False)
        for command in commands:
            pipeline.execute_command(*command)
        return pipeline.execute()
