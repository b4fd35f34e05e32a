"""Fuzzes the arguments and expressions of FT.AGGREGATE. The outcome must be a reply or a `RespError`."""

from __future__ import annotations

from functools import cache
from random import Random

from respkv.reply import ByProtocol
from respkv.search.aggregate.functions import FUNCTIONS, OPERATORS
from tests.fuzz.source import FLOATS, HUGE, mutate
from tests.support.aggregation import Shards, arguments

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
    "PARAMS 2 a b DIALECT 3 TIMEOUT 0 VERBATIM SCORER BM25",
)
_WORDS = (*arguments(" ".join(_STEPS)), *(b"%r" % number for number in HUGE + FLOATS), b"")
_ATOMS = ("@n", "@tag", "@raw", "@absent", "''", "'%s%%'", "'a,b'", "NULL", "-inf", "0", "-1", "0.5", "1e308", "0/0")


@cache
def _shards(count: int) -> Shards:
    numbers = (b"0", b"-1.5", b"1e308", b"1e308", b"5e-324", b"inf")
    hashes = {
        b"%d" % at: {b"n": number, b"tag": (b"a,b", b"b", b"7")[at % 3], b"raw": (b"\xff\x00", b"nan")[at % 2]}
        for at, number in enumerate(numbers)
    }
    return Shards("n NUMERIC tag TAG", hashes, count)


def _run(args: list[bytes]) -> None:
    one, several = _shards(1)(args), _shards(3)(args)
    # Which of several errors comes first depends on the order of the documents.
    assert one == several if isinstance(one, ByProtocol) else type(one) is type(several), args


def aggregate_arguments(rng: Random) -> None:
    args = arguments(" ".join(["*", *rng.choices(_STEPS, k=rng.randrange(5))]))
    for _ in range(rng.randrange(3)):
        at = rng.randrange(len(args) + 1)
        word = rng.choice(_WORDS)
        args[at : at + rng.randrange(2)] = rng.choice(([], [word], [mutate(rng, word)]))
    _run(args)


def _expression(rng: Random, depth: int) -> str:
    kind = rng.randrange(4) if depth else 0
    if kind == 0:
        return rng.choice(_ATOMS)
    if kind == 1:
        operands = ", ".join(_expression(rng, depth - 1) for _ in range(rng.choice((1, 1, 2, 3))))
        return f"{rng.choice([*FUNCTIONS, 'exists', 'case'])}({operands})"
    operator = rng.choice([*OPERATORS, "&&", "||", "&& !", "* -"])
    return f"({_expression(rng, depth - 1)} {operator} {_expression(rng, depth - 1)})"


def aggregate_expressions(rng: Random) -> None:
    text = _expression(rng, rng.randrange(4)).encode()
    if not rng.randrange(3):
        text = mutate(rng, text, (b"(" * 500, b"!" * 500, b"^9" * 500, b"\\", b"'", b"@"))
    _run([b"*", b"LOAD", b"*", b"APPLY", text, b"AS", b"n", *arguments(rng.choice(_STEPS))])
