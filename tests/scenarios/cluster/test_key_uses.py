"""Every way of reading or writing a key counts as one use of it, and inspecting it does not."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from respkv.keyspace.usage import LFU_INIT
from tests.sim.cluster import Sim


def script(body: str, *keys: str) -> list[bytes]:
    return [word.encode() for word in ("EVAL", body, str(len(keys)), *keys)]


@pytest.fixture(scope="module")
def counting() -> Iterator[Sim]:
    """Three shards with different leaders, where each use increments a key's counter."""
    options = {"maxmemory_policy": "allkeys-lfu", "lfu_log_factor": 0, "lfu_decay_minutes": 0}
    with Sim(nodes=3, shards=3, engine="bitcask", **options) as sim:
        yield sim


USES: dict[str, list[str | list[bytes]]] = {
    "GET": ["GET {k}"],
    "STRLEN": ["STRLEN {k}"],
    "plain SET": ["SET {k} 2"],
    "refused SET": ["SET {k} 2 NX"],
    "mixed pipeline": ["INCR {k}:n", "GET {k}"],
    "transaction": ["MULTI", "GET {k}", "EXEC"],
    "MGET across shards": ["MGET {k} a b c"],
    "transaction across shards": ["MULTI", "INCR a", "INCR b", "INCR c", "GET {k}", "EXEC"],
    "declared key": [script("return redis.call('GET', KEYS[1])", "{k}")],
    "undeclared key": [script("return redis.call('GET', '{k}')", "{k}:n")],
    "SORT pattern": ["RPUSH {k}:list }", "SORT {k}:list BY nosort GET {k*", "DEL {k}:list"],
}
INSPECTIONS: dict[str, list[str | list[bytes]]] = {
    "commands": ["EXISTS {k}", "TTL {k}", "TYPE {k}", "MEMORY USAGE {k}", "OBJECT ENCODING {k}"],
    "WATCH": ["WATCH {k}", "UNWATCH"],
    "script": [script("return redis.call('EXISTS', KEYS[1])", "{k}")],
    "new key": ["GET {k}", "DEL {k}", "GET {k}", "SET {k} 1 EX 100"],
}


@pytest.mark.parametrize("node", "abc")
@pytest.mark.parametrize("name", USES | INSPECTIONS)
def test_a_use_counts_once_and_an_inspection_does_not(counting: Sim, node: str, name: str) -> None:
    with counting.connect(node) as wire:
        wire("DEL {k}")
        wire("SET {k} 1")
        assert wire("OBJECT FREQ {k}") == LFU_INIT
        replies = wire.pipeline(*(USES | INSPECTIONS)[name])
        assert not any(isinstance(reply, Exception) for reply in replies), replies
        counting.run(0.05)
        assert wire("OBJECT FREQ {k}") == LFU_INIT + (name in USES)


@pytest.mark.parametrize("read", ["XREADGROUP GROUP g c BLOCK 10 STREAMS s >", "XREAD BLOCK 10 STREAMS s $"])
def test_a_blocking_read_that_finds_nothing_is_a_use(counting: Sim, read: str) -> None:
    with counting.connect("a") as wire:
        wire.pipeline("DEL s", "XGROUP CREATE s g $ MKSTREAM", "XGROUP CREATECONSUMER s g c")
        before = wire("OBJECT FREQ s")
        assert wire(read) is None
        assert wire("OBJECT FREQ s") != before


def test_a_document_that_a_search_returns_is_used(counting: Sim) -> None:
    with counting.connect("a") as wire:
        wire.pipeline("FT.CREATE index PREFIX 1 doc: SCHEMA t TAG", "HSET doc:1 t one", "HSET doc:2 t two")
        counting.run(1)
        assert wire("FT.SEARCH index @t:{one}") == [1, b"doc:1", [b"t", b"one"]]
        assert wire.pipeline("OBJECT FREQ doc:1", "OBJECT FREQ doc:2") == [LFU_INIT + 1, LFU_INIT]
        wire("FT.DROPINDEX index")
