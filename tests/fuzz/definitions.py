"""The arguments of FT.CREATE."""

from __future__ import annotations

from random import Random

import msgspec

from respkv.replies.reply import RespError
from respkv.search import catalog
from respkv.search.declaring import create_command, parse_create

OPTIONS = (b"ON JSON", b"ON HASH", b"PREFIX 2 a: b:", b"LANGUAGE German", b"SCORE 0.5", b"STOPWORDS 1 the")
TYPES = (
    b"TAG SEPARATOR ; CASESENSITIVE INDEXEMPTY",
    b"NUMERIC SORTABLE NOINDEX",
    b"TEXT WEIGHT 2.5 NOSTEM WITHSUFFIXTRIE SORTABLE UNF",
    b"VECTOR FLAT 8 TYPE INT8 DIM 3 DISTANCE_METRIC IP BLOCK_SIZE 5",
    b"VECTOR HNSW 10 TYPE FLOAT32 DIM 3 DISTANCE_METRIC L2 M 4 EPSILON 0.5 INDEXMISSING",
)
ODD_WORDS = (b"", b"\xff", b"\r\n", b"-1", b"0", b"nan", b"1e999", b"9" * 5000, b"$..[", b"$[?(@.a>1)]", b"AS", b"GEO")
WORDS = (*b" ".join(OPTIONS + TYPES).split(), b"SCHEMA", *ODD_WORDS)


def index_definitions(rng: Random) -> None:
    """The arguments are refused, or declare a definition that survives both its record and its own arguments."""
    args = [b"FT.CREATE", b"index"]
    for _ in range(rng.randrange(3)):
        args += rng.choice(OPTIONS).split()
    args.append(b"SCHEMA")
    for number in range(rng.randrange(1, 4)):
        args += [b"$.f%d" % number, b"AS", b"f%d" % number, *rng.choice(TYPES).split()]
    for _ in range(changes := rng.randrange(3)):
        at = rng.randrange(1, len(args) + 1)
        args[at : at + rng.choice((0, 1, 1, 9))] = [rng.choice(WORDS)] * rng.randrange(2)
    try:
        definition = parse_create(args)
    except RespError:
        assert changes
        return
    assert parse_create(create_command(definition)) == definition
    assert catalog.decode(msgspec.msgpack.encode(definition)) == definition
