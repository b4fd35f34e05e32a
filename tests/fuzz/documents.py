"""JSON texts and paths."""

from __future__ import annotations

import json
from functools import reduce
from operator import getitem
from random import Random

from respkv.documents.codec import indented, parse, serialize
from respkv.documents.paths import compile_path
from respkv.replies.reply import RespError
from tests.fuzz.source import mutate

TEXTS = (
    b'{"a": {"b": [1, 2.5, -3e2], "c": "x"}, "b": [{"a": 1, "c": "ab"}, {"a": null}, [true, false], []], "": {}}',
    rb'["\ud83d\ude00 \" \\ \n [{,:", 18446744073709551615, -9223372036854775809, 1.7976931348623157e308, -0.0]',
    b"[" * 128 + b"]" * 128,
    '"é"'.encode(),
)
TEXT_WORDS = (b"[", b"]", b"{", b"}", b'"', b",", b":", b"\\", b"\\ud800", b"NaN", b"e999", b"9" * 400, b"[" * 5000)
SELECTORS = (
    b".a", b".b", b".*", b"..a", b"..*", b"[0]", b"[-1]", b'["a","b"]', b"['c']", b"[0, 1]", b"[1:]", b"[-9:9:2]",
    b"[?(@.a > 0 && @.c != 'x')]", b"[?(!@.a || @ <= $.a.b[*])]", b'[?@.c =~ "(?i)^A.{1,3}"]', b"[?(@ =~ $..c)]",
    b"..[?(@[?(@ == null)])]", b"[?($.* == @)]",
)  # fmt: skip
PATH_WORDS = (*b"$ @ . .. * [ ] ( ) ? ! , : ' \" \\ == >= =~ && || -0 1e999 true {99999} + \xff".split(), b"9" * 200)


def json_texts(rng: Random) -> None:
    """A text is refused, or has the value that Python's parser finds and keeps it when it is printed."""
    text = mutate(rng, rng.choice(TEXTS), TEXT_WORDS) if rng.randrange(4) else rng.choice(TEXTS)
    try:
        value = parse(text)
    except RespError:
        assert text not in TEXTS
        return
    assert value == json.loads(text, parse_int=lambda word: int(word) if -(2**63) <= int(word) < 2**64 else float(word))
    printed = serialize(value)
    assert serialize(parse(printed)) == printed
    assert serialize(parse(indented(printed, b"\t", b"\n", b" ", lambda: None))) == printed


def json_paths(rng: Random) -> None:
    """A path is refused, or each of its matches is the value at that match's location."""
    text = rng.choice((b"$", b"$", b"a")) + b"".join(rng.choices(SELECTORS, k=rng.randrange(4)))
    is_valid = rng.randrange(3) == 0
    document = parse(rng.choice(TEXTS[:2]))
    try:
        path = compile_path(text if is_valid else mutate(rng, text, PATH_WORDS))
        matches = path.matches(document, lambda: None)
    except RespError:
        assert not is_valid
        return
    assert all(reduce(getitem, location, document) is value for location, value in matches)
    assert path.values(document, lambda: None) == [value for _, value in matches]
