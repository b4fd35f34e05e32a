"""The vectorized forms give the results of a brute-force model, to the last bit."""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable
from contextlib import suppress
from fractions import Fraction
from random import Random
from typing import Any

import pytest

from respkv.replies.reply import RespError
from respkv.search.aggregate import merge, shard
from respkv.search.aggregate.expressions import ExpressionParser
from respkv.search.aggregate.functions import OPERATORS
from respkv.search.aggregate.limits import Budget
from respkv.search.aggregate.values import rank_of
from tests.support.aggregation import Shards, rows_of

Row = dict[bytes, Any]

FIELDS = {
    b"n": b"0 -0 1 1 -1.5 -0.5 0.1 0.3 1e16 -1e16 9007199254740991 1e-9".split(),
    b"far": b"inf -inf 1e150 -1e150 1e100 1e60 1e30 0.1 1e-30 1e-70 1e-110 1e-200 5e-324 -0".split(),
    b"fine": [b"%r" % (1 + number / 97) for number in range(97)],
    b"tag": [b"a", b"a\x00", b"B", b"7", b""],
}
FUNCTIONS = ("abs", "ceil", "floor", "sqrt", "log", "log2", "exp", "to_number")
EXPRESSIONS = (
    *(f"case(exists(@n) && exists(@far), @n {symbol} @far, 2)" for symbol in OPERATORS),
    *(f"case(exists(@n), 1 / {name}(-@n * -1), !1)" for name in FUNCTIONS),
    "@n && @n > 0 || @tag && @tag != 'a'",
    "!exists(@far) || !(@far - @far)",
    "case(exists(@tag), @tag, 'B')",
    "case(exists(@tag), upper(@tag), 1)",
    "case(exists(@tag), lower(format('%s:%s', @tag, !@tag)), 'B')",
    "@tag && @tag < 'a' || @n && startswith(to_str(@n), '-')",
    "case(exists(@n), 1 / ('1' * @n), 0)",
    "case(exists(@fine), geodistance('1,1', @fine, 2), 0)",
    "@n + 1",
)


def total(numbers: list[float], divisor: int = 1) -> float:
    infinite = [number for number in numbers if math.isinf(number)]
    return float(sum(infinite or map(Fraction, numbers)) / divisor) if numbers else math.nan


def deviation(numbers: list[float]) -> float:
    if len(numbers) < 2 or not all(map(math.isfinite, numbers)):
        return 0.0 if len(numbers) < 2 else math.nan
    with suppress(OverflowError):
        return math.sqrt(statistics.variance(map(Fraction, numbers)))
    return math.inf


OF_NUMBERS: dict[str, Callable[[list[float]], float]] = {
    "SUM 1 @x": total,
    "AVG 1 @x": lambda numbers: total(numbers, len(numbers)),
    "STDDEV 1 @x": deviation,
    "MIN 1 @x": lambda numbers: min(numbers, default=math.inf),
    "MAX 1 @x": lambda numbers: max(numbers, default=-math.inf),
    "QUANTILE 2 @x 0.5": lambda numbers: statistics.median_low(numbers or [math.nan]),
}
REDUCERS = (*OF_NUMBERS, "COUNT 0", "COUNT_DISTINCT 1 @x", "COUNT_DISTINCTISH 1 @x", "FIRST_VALUE 4 @__key BY @x DESC")


def reduced(rows: list[Row]) -> list[Any]:
    values = [row[b"x"] for row in rows if b"x" in row]
    numbers = [float(value) for value in values if value == b"7" or (isinstance(value, float) and value == value)]
    distinct = float(len(set(map(rank_of, values))))
    first = ordered(rows, [(b"x", True)])[0][b"__key"]
    return [*(function(numbers) for function in OF_NUMBERS.values()), float(len(rows)), distinct, distinct, first]


def ordered(rows: list[Row], order: list[tuple[bytes, bool]]) -> list[Row]:
    order = [*order, (b"__key", False)]
    return sorted(rows, key=lambda row: [rank_of(row.get(name), descending=down) for name, down in order])


def exact(value: Any) -> str:
    """Both zeros are one value, of which a group or a reducer may keep either."""
    return repr(value + 0.0 if isinstance(value, float) else value)


@pytest.mark.parametrize("expression", [*EXPRESSIONS, "n", "far", "fine", "tag"])
def test_results_equal_those_of_a_model(expression: str, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = Random(expression)
    monkeypatch.setattr(merge, "to_reply", exact)
    hashes = {
        b"%d" % key: {name: rng.choice(values) for name, values in FIELDS.items() if rng.random() < 0.85}
        for key in range(36)
    }
    rows: list[Row] = [
        {b"__key": key, **{name: text if name == b"tag" else float(text) for name, text in content.items()}}
        for key, content in hashes.items()
    ]
    prefix, fails = "* LOAD 1 @__key FILTER '!exists(@n) || @n != 0.3'", False
    rows = [row for row in rows if row.get(b"n") != 0.3]
    if expression.encode() in FIELDS:
        source = expression
        rows = [row | {b"x": row[source.encode()]} if source.encode() in row else row for row in rows]
    else:
        source, prefix = "x", f'{prefix} APPLY "{expression}" AS x'
        evaluate = ExpressionParser().parse(expression.encode()).evaluate
        try:
            rows = [row | {b"x": evaluate(row, Budget(lambda: None))} for row in rows]
        except RespError:
            fails = True
    reducers = " ".join(f"REDUCE {each}" for each in REDUCERS)

    for count, batch_rows in ((1, 100), (3, 8)):
        monkeypatch.setattr(shard, "CHUNK_ITEMS", batch_rows)
        shards = Shards("n NUMERIC far NUMERIC fine NUMERIC tag TAG", hashes, count)
        if fails:
            assert "Could not find the value" in shards(f"{prefix} LIMIT 0 0").text
            continue

        order = [(name, rng.random() < 0.5) for name in rng.sample([b"x", b"x", b"tag", b"n"], rng.randrange(4))]
        keys = " ".join(f"@{name.decode()} {'DESC' if down else 'ASC'}" for name, down in order)
        sort = f"SORTBY {2 * len(order)} {keys}" if order else ""
        reply = shards(f"{prefix} {sort} LIMIT 1 4".replace("@x", f"@{source}"))
        assert reply.resp2[0] == len(rows)
        assert [row["__key"] for row in rows_of(reply)] == [exact(row[b"__key"]) for row in ordered(rows, order)[1:5]]

        for names in ([b"tag"], [b"x", b"n" if source == "tag" else b"tag"]) if count == 1 else ([],):
            groups: dict[bytes, list[Row]] = {}
            for row in rows:
                groups.setdefault(b"".join(rank_of(row.get(name)) for name in names), []).append(row)
            expected = [[*map(group[0].get, names), *reduced(group)] for _, group in sorted(groups.items())]
            keys = " ".join(f"@{name.decode()}" for name in names)
            reply = shards(f"{prefix} GROUPBY {len(names)} {keys} {reducers}".replace("@x", f"@{source}"))
            assert [list(row.values()) for row in rows_of(reply)] == [list(map(exact, row)) for row in expected]
