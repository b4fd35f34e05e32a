"""Fuzzes the arguments and expressions of FT.AGGREGATE and FT.HYBRID. The outcome must be a reply or a `RespError`."""

from __future__ import annotations

from functools import cache
from random import Random

from respkv.replies.reply import RespError
from respkv.search.aggregate.functions import FUNCTIONS, OPERATORS
from tests.fuzz.source import FLOATS, HUGE, mutate
from tests.support.aggregation import HybridShards, Shards, arguments

_STEPS = (
    "LOAD *",
    "LOAD 4 @__key raw AS n",
    "APPLY split(@tag) AS tag",
    "APPLY 1/@n AS n",
    "FILTER exists(@n)",
    "SORTBY 3 @n DESC @tag MAX 3",
    "SORTBY 1 @__score ADDSCORES",
    "LIMIT 1 2",
    "GROUPBY 1 @tag REDUCE SUM 1 @n AS n REDUCE STDDEV 1 @n REDUCE QUANTILE 2 @n 0.5 REDUCE MIN 1 @n",
    "GROUPBY 1 @n REDUCE TOLIST 1 @tag AS tag REDUCE COUNT 0 REDUCE COUNT_DISTINCTISH 1 @tag",
    "GROUPBY 0 REDUCE FIRST_VALUE 4 @tag BY @n DESC AS tag REDUCE RANDOM_SAMPLE 2 @n 2 AS n",
    "APPLY timefmt(month(@n),'%F%j%99999Y') AS tag APPLY parsetime(@tag,'%F') AS n",
    "APPLY geodistance(@n,@n,'1,2') AS n",
    "PARAMS 2 a b DIALECT 3 TIMEOUT 0 VERBATIM SCORER BM25",
)
_HYBRID_CLAUSES = (
    ("SEARCH red", "SEARCH * SCORER TFIDF", "SEARCH 'r* -tea|@tag:{b} ~@n:[0 1]' YIELD_SCORE_AS n", "SEARCH %tee%"),
    ("VSIM @v $v", "VSIM @v $v KNN 2 K 2 FILTER @tag:{b} YIELD_SCORE_AS tag", "VSIM @v $v RANGE 2 RADIUS 1e39"),
    ("", "COMBINE RRF 4 CONSTANT 0 WINDOW 2", "COMBINE LINEAR 6 ALPHA -1 BETA 1e308 YIELD_SCORE_AS raw"),
    ("PARAMS 2 v aaaA", "PARAMS 2 v aaa~ NOSORT", "PARAMS 2 v aaaA LOAD 2 @__score @v"),
)
_WORDS = (*arguments(" ".join(_STEPS)), *(b"%r" % number for number in HUGE + FLOATS), b"")
_ATOMS = (
    "@n", "@tag", "@raw", "@absent", "''", "'%s%%'", "'a,b'", "NULL", "-inf", "0", "-1", "0.5", "1e308", "0/0",
    "'%Y-%m-%d %z'", "'%s'", "'2024-02-30 +0100'", "'-122.4,91'", "'1 inf'", "2^53-1", "1700000000",
)  # fmt: skip


@cache
def _shards(kind: type[Shards], count: int) -> Shards:
    numbers = (b"0", b"-1.5", b"1e308", b"1e308", b"5e-324", b"inf")
    hashes = {
        b"%d" % at: {
            b"n": number,
            b"tag": (b"a,b", b"b", b"7")[at % 3],
            b"raw": (b"\xff\x00", b"nan")[at % 2],
            b"t": (b"red tea", b"red", b"tea tea", b"")[at % 4],
            b"v": (b"aaaA", b"\0\0\0\0", b"aaa~", b"aaa\xfe")[at % 4],
        }
        for at, number in enumerate(numbers)
    }
    return kind("n NUMERIC tag TAG t TEXT v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2", hashes, count)


def _run(args: list[bytes], kind: type[Shards] = Shards) -> None:
    one, several = _shards(kind, 1)(args), _shards(kind, 3)(args)
    # Which of several errors comes first depends on the order of the documents.
    assert isinstance(several, RespError) if isinstance(one, RespError) else one == several, args


def _with_steps(rng: Random, clauses: list[str]) -> list[bytes]:
    args = arguments(" ".join([*clauses, *rng.choices(_STEPS, k=rng.randrange(5))]))
    for _ in range(rng.randrange(3)):
        at = rng.randrange(len(args) + 1)
        word = rng.choice(_WORDS)
        args[at : at + rng.randrange(2)] = rng.choice(([], [word], [mutate(rng, word)]))
    return args


def aggregate_arguments(rng: Random) -> None:
    _run(_with_steps(rng, ["*"]))


def hybrid_arguments(rng: Random) -> None:
    _run(_with_steps(rng, list(map(rng.choice, _HYBRID_CLAUSES))), HybridShards)


def _expression(rng: Random, depth: int) -> str:
    kind = rng.randrange(4) if depth else 0
    if kind == 0:
        return rng.choice(_ATOMS)
    if kind == 1:
        operands = ", ".join(_expression(rng, depth - 1) for _ in range(rng.choice((1, 1, 2, 2, 3, 4))))
        return f"{rng.choice([*FUNCTIONS, 'exists', 'case'])}({operands})"
    operator = rng.choice([*OPERATORS, "&&", "||", "&& !", "* -"])
    return f"({_expression(rng, depth - 1)} {operator} {_expression(rng, depth - 1)})"


def aggregate_expressions(rng: Random) -> None:
    text = _expression(rng, rng.randrange(4)).encode()
    if not rng.randrange(3):
        text = mutate(rng, text, (b"(" * 500, b"!" * 500, b"^9" * 500, b"\\", b"'", b"@"))
    _run([b"*", b"LOAD", b"*", b"APPLY", text, b"AS", b"n", *arguments(rng.choice(_STEPS))])
