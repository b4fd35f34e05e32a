"""FT.EXPLAIN and FT.EXPLAINCLI."""

from __future__ import annotations

import pytest

from respkv.replies.reply import RespError
from respkv.search.declaring import parse_create
from respkv.search.explaining import explain
from tests.scenarios.search.support import CREATE
from tests.sim.cluster import Sim

DEFINITION = parse_create(b"FT.CREATE i SCHEMA t TEXT u TEXT NOSTEM g TAG".split())


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("", "<empty>"),
        ("the -a", "<empty>"),
        ("*", "<WILDCARD>"),
        ("Teas", "UNION {/  teas/  +tea(expanded)/  tea(expanded)/}"),
        ("@u|t:tea", "@t|u:UNION {/  @t|u:tea/  @t:+tea(expanded)/}"),
        ("@u:(the tea)=>{$weight: 2}", "@u:tea => { $weight: 2; }"),
        ("@u:(x %y%)=>{$slop: 1}", "@u:INTERSECT {/  @u:x/  @u:FUZZY{y}/} => { $slop: 1; $inorder: false; }"),
        ('"x y" | ~z*', "UNION {/  EXACT {/    x/    y/  }/  OPTIONAL{/    PREFIX{z*}/  }/}"),
        ("@g:{X | w'y?' | \"\"}", 'TAG:@g {/  x/  WILDCARD{y?}/  ""/}'),
        ("-@n:[(1 inf]", "NOT{/  NUMERIC {1.000000 < @n <= inf}/}"),
        ("@p:[1 2 3 mi]", "GEO p:{1.000000,2.000000 --> 3.000000 mi}"),
        (
            "ismissing(@g)=>[KNN 2 @v $q EF_RUNTIME 5 AS d]",
            (
                "VECTOR {/  ISMISSING{g}/} => {K=2 nearest vectors to `$q` in vector index associated with field @v, "
                "EF_RUNTIME = 5, yields distance as `d`}"
            ),
        ),
    ],
)
def test_a_query_is_shown_in_the_layout_of_redis(query: str, expected: str) -> None:
    text = explain(DEFINITION, [b"FT.EXPLAIN", b"i", query.encode(), *b"PARAMS 2 q x DIALECT 2".split()])
    assert text.decode() == expected.replace("/", "\n") + "\n"


def test_an_explanation_has_a_limit() -> None:
    name = b"t" * 200
    definition = parse_create(
        [b"FT.CREATE", b"i", b"SCHEMA", name, b"TEXT", name + b"2", b"TEXT", name + b"3", b"TEXT"]
    )
    with pytest.raises(RespError, match="exceeds the maximum of 4 MiB"):
        explain(definition, [b"FT.EXPLAIN", b"i", b'@%b|%b2|%b3:"%b"' % (name, name, name, b"x " * 9000)])


def test_explaining_works_on_several_shards_and_needs_read_access() -> None:
    with Sim(shards=3) as sim:
        wire = sim.connect("a")
        assert wire.pipeline(CREATE, "ACL SETUSER alice on nopass +@all ~other:*") == [b"OK", b"OK"]
        assert wire("FT.EXPLAIN docs @color:{red}") == b"TAG:@color {\n  red\n}\n"
        assert wire.pipeline("MULTI", "FT.EXPLAINCLI docs *", "EXEC")[-1] == [[b"<WILDCARD>", b""]]
        assert "NOPERM" in str(wire.pipeline("AUTH alice x", "FT.EXPLAIN docs *")[1])


def test_nostopwords_keeps_the_stop_words() -> None:
    assert explain(DEFINITION, b"FT.EXPLAIN i the NOSTOPWORDS VERBATIM".split()) == b"the\n"
