from __future__ import annotations

from typing import Any

import pytest

from respkv.replies.reply import RespError
from respkv.search.aggregate.expressions import ExpressionParser
from respkv.search.aggregate.limits import Budget
from respkv.search.aggregate.values import Properties, to_reply

ROW: Properties = {b"n": 4.0, b"digits": b"10", b"s": b"Hello", b"a b": b"x", b"nothing": None, b"big": b"x" * 600_000}


def evaluate(text: str) -> Any:
    return to_reply(ExpressionParser().parse(text.encode()).evaluate(ROW, Budget(lambda: None)))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("1 + 2 * 3 - 4 / 8", b"6.5"),
        ("(2 - @n)/2", b"-1"),
        ("10 - 3 -2", b"5"),
        ("2 ^ 3 ^ 2", b"512"),
        ("-7 % @n", b"-3"),
        ("@digits * 1e-1", b"1"),
        ("1 / 3", b"0.333333333333"),
        ("637387878524969984 * 10", b"6373878785249699840"),
        ("2 ^ 64", b"1.84467440737e+19"),
        ("9 ^ 9 ^ 9 ^ 9", b"inf"),
        ("-1 / 0", b"-inf"),
        ("0 / 0", b"nan"),
        ("1 % 0", b"nan"),
        ("-8 ^ 0.5", b"nan"),
        ("0 ^ -1", b"inf"),
        ("@digits > 9", b"1"),
        ("@digits > '9'", b"0"),
        ("@s == 1", b"0"),
        ("@s == 'Hello' && @n <= 4", b"1"),
        ("1 || 0 && 0", b"1"),
        ("!@n == 5", b"1"),
        ("@nothing == NULL && @nothing < -inf", b"1"),
        ("@missing || @n", b"1"),
        ("exists(@missing) && @missing > 1", b"0"),
        ("case(exists(@missing), @missing, 'other')", b"other"),
        (r"@a\ b", b"x"),
        (r"'it\'s'", b"it's"),
        ("abs(-2) + ceil(0.1) + floor(1.9) + sqrt(@n) + log2(8) + log(exp(1))", b"10"),
        ("log(0)", b"-inf"),
        ("floor(-inf)", b"-inf"),
        ("exp(1000)", b"inf"),
        ("sqrt(-1)", b"nan"),
        ("UPPER('é')", "É".encode()),
        ("lower(@s)", b"hello"),
        ("lower(@n)", None),
        ("substr(@s, 1, 3)", b"ell"),
        ("substr(@s, -2, -1)", b"lo"),
        ("substr(@s, -inf, inf)", b"Hello"),
        ("strlen(@s) + contains(@s, 'l') + startswith(@s, 'He')", b"8"),
        ("split('a, b,,c')", [b"a", b"b", b"c"]),
        ("split('a;_b|c', ';|', '_')", [b"a", b"b", b"c"]),
        ("format('%s: %s%%', @s, @n)", b"Hello: 4%"),
        ("to_str(to_number('1.50'))", b"1.5"),
        pytest.param(" || ".join(f"(@s == 'r{n}' && @n <= 0.5)" for n in range(300)), b"0", id="300 routes"),
    ],
)
def test_an_expression_has_its_value(text: str, expected: Any) -> None:
    assert evaluate(text) == expected


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "Syntax error"),
        ("1 +", "Syntax error"),
        ("1 < 2 < 3", "at offset 6"),
        ("'open", "Syntax error"),
        ("n", "Unknown symbol 'n'"),
        ("matched_terms()", "The function matched_terms() is not supported"),
        ("exists()", "expects 1 arguments, but got 0"),
        ("split()", "expects 1 to 3 arguments"),
        (
            "@missing + 1",
            "Could not find the value for a parameter name, consider using EXISTS if applicable for missing",
        ),
        ("@s + 1", "Could not convert 'Hello' to a number"),
        ("strlen(1)", "expected a string"),
        ("format('%d', 1)", "Unknown format specifier"),
        ("format('%s')", "Not enough arguments"),
        ("format('%s%s', @big, @big)", "bytes for a string"),
        pytest.param("!" * 65 + "1", "64 nested operators", id="deep"),
        pytest.param("(" * 5000, "4000 tokens", id="many tokens"),
        pytest.param(" " * 70_000, "65536 bytes", id="long"),
    ],
)
def test_a_bad_expression_is_refused(text: str, message: str) -> None:
    with pytest.raises(RespError) as raised:
        evaluate(text)
    assert message in raised.value.text
