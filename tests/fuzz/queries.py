"""Fuzzes the queries and options of FT.SEARCH. One shard and three must give the same reply or `RespError`."""

from __future__ import annotations

from contextlib import suppress
from functools import cache
from random import Random

from respkv.replies.reply import ByProtocol, RespError
from respkv.search.explaining import explain
from tests.fuzz.source import FLOATS, HUGE, mutate
from tests.support.aggregation import arguments
from tests.support.searching import Shards, vector

_SCHEMA = (
    "t TEXT WEIGHT 2 INDEXEMPTY u TEXT SORTABLE tag TAG INDEXMISSING n NUMERIC at GEO "
    "v VECTOR FLAT 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2"
)
_PARAMS = (b"PARAMS", b"8", b"v", vector(1, 0), b"k", b"3", b"w", b"red\xff", b"e", b"")
_ATOMS = (
    "red", "foxes", "the", "r*", "*x", "*e*", "$w", "$w*", '"red fox"', "''", "a\\-b", "1.5", "\u00e9", "@tag:{a | b*}",
    "@tag:{$w}", "@n:[(1 +inf]", "@n:[$k]", "@n!=-$k", "@n<1e999", "ismissing(@tag)", "@v:[VECTOR_RANGE $k $v]",
    "@v:[VECTOR_RANGE 9 $v]=>{$YIELD_DISTANCE_AS: d}", "%rad%", "%%%$e%%%", "%%$w%%", "w'f?x*'", "w'*'", "w'$e'",
    "@tag:{w'?c' | a}", "@at:[1 1 200 km]", "@at:[-180 85 inf mi]", "@none:red",
)  # fmt: skip
_FORMS = (
    "{} {}", "{} | {}", "({})", "-{}", "~{}", "@t:{}", "@t|u:({})", "({})=>{{$weight: 0}}", "({})=>{{$weight: 2.5}}",
    "({} {})=>{{$slop: 1}}", "({} {})=>{{$inorder: true}}",
)  # fmt: skip
_NEAREST = (
    "({})=>[KNN $k @v $v AS d]", "({})=>[KNN 0 @v $v]", "({})=>[KNN 5 @v $v]=>{{$EF_RUNTIME: 2}}",
    "({})=>[KNN 4 @v $v HYBRID_POLICY ADHOC_BF]",
)  # fmt: skip
_SCORERS = ("BM25STD", "BM25", "TFIDF", "TFIDF.DOCNORM", "DISMAX", "DOCSCORE")
_PIECES = (*(bytes([each]) for each in b"\\\"'{}[]()|@$*%:;"), b"=>", b"(" * 500, b"-" * 500, b"@t:" * 500, b"\xff")
_OPTIONS = (
    "NOCONTENT", "VERBATIM", "WITHSCORES", "WITHSORTKEYS", "FILTER n (0 inf", "INKEYS 3 1 2 none", "INFIELDS 1 u",
    "RETURN 5 t AS n d $.a", "SORTBY n DESC WITHCOUNT", "SORTBY t", "SORTBY u DESC", "SORTBY tag", "SORTBY d DESC",
    "LIMIT 1 2", "LIMIT 0 0", "DIALECT 1", "TIMEOUT 0", "LANGUAGE german", "NOSTOPWORDS", "SLOP 0", "INORDER",
    "GEOFILTER at 0 0 1 km", "SORTBY at", "HIGHLIGHT", "HIGHLIGHT FIELDS 2 t n TAGS [ ]", "SUMMARIZE", "FORMAT EXPAND",
    "SUMMARIZE FIELDS 1 u FRAGS 1 LEN 2 SEPARATOR /", *(f"SCORER {name}" for name in _SCORERS),
)  # fmt: skip
_WORDS = (*arguments(" ".join(_OPTIONS)), *(b"%r" % number for number in HUGE + FLOATS), b"")


@cache
def _shards(count: int, options: str) -> Shards:
    rng, hashes = Random(0), {}
    for key in range(24):
        texts = [b" ".join(rng.choices((b"red", b"fox", b"foxes", b"the", b"\xff"), k=rng.randrange(5))) for _ in "tu"]
        content = {
            b"t": texts[0],
            b"u": texts[1],
            b"tag": rng.choice((b"a", b"B", b"a,bc")),
            b"n": rng.choice((b"0", b"1.5", b"3", b"-inf")),
            b"at": rng.choice((b"0,0", b"1.5 2", b"180,-85")),
            b"score": rng.choice((b"0", b"0.5", b"2", b"-1", b"x")),
            b"v": vector(rng.randrange(3), rng.randrange(3)),
        }
        hashes[b"%d" % key] = {name: value for name, value in content.items() if rng.randrange(6)}
    return Shards(_SCHEMA, hashes, count, options)


def _run(rng: Random, query: bytes, options: list[bytes]) -> None:
    args = [query, *_PARAMS, b"DIALECT", b"2", *options]
    one, three = map(_shards, (1, 3), [rng.choice(("", "SCORE_FIELD score"))] * 2)
    assert _outcome(one(args)) == _outcome(three(args)), args
    with suppress(RespError):
        explain(one.definition, [b"FT.EXPLAIN", b"idx", *args])


def _outcome(reply: object) -> object:
    return (reply.resp2, reply.resp3) if isinstance(reply, ByProtocol) else reply


def _expression(rng: Random, depth: int) -> str:
    if not depth:
        return rng.choice(_ATOMS)
    return rng.choice(_FORMS).format(_expression(rng, depth - 1), _expression(rng, rng.randrange(depth)))


def _query(rng: Random) -> bytes:
    text = _expression(rng, rng.randrange(4)) if rng.randrange(5) else "*"
    return (text if rng.randrange(3) else rng.choice(_NEAREST).format(text)).encode()


def search_queries(rng: Random) -> None:
    query = _query(rng)
    for _ in range(rng.randrange(3)):
        query = mutate(rng, query, _PIECES)
    options = f"WITHSCORES SCORER {rng.choice(_SCORERS)} LIMIT 0 {rng.randrange(4)} DIALECT {rng.choice((1, 2, 2))}"
    _run(rng, query, arguments(options))


def search_arguments(rng: Random) -> None:
    options = arguments(" ".join(rng.choices(_OPTIONS, k=rng.randrange(5))))
    for _ in range(rng.choice((0, 0, 1, 2))):
        at, word = rng.randrange(len(options) + 1), rng.choice(_WORDS)
        options[at : at + rng.randrange(2)] = rng.choice(([], [word], [mutate(rng, word)]))
    _run(rng, _query(rng), options)
