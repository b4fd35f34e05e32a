"""FT.SEARCH: its options, replies and limits, and their independence of the number of shards."""

from __future__ import annotations

from itertools import product
from random import Random
from typing import Any
from zlib import crc32

import pytest
from msgspec.msgpack import encode

from respkv.constants.tunables import DEFAULT_TUNABLES, Tunables
from respkv.replies.reply import OK, RespError, Simple
from respkv.search import searching
from respkv.search.index import scoring
from respkv.search.index.layers import Layers
from respkv.search.index.scoring import Evidence, Statistics, combined, growth_max, score
from respkv.search.searching import limits
from respkv.search.view import View
from tests.support.aggregation import arguments
from tests.support.one_shard import OneShard
from tests.support.searching import Shards, keys_of, vector
from tests.support.seeds import seeds

SCHEMA = "title TEXT SORTABLE body TEXT tag TAG n NUMERIC v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2"
HASHES = {
    b"a": {b"title": b"Red fox", b"body": b"runs far", b"tag": b"x", b"n": b"3", b"v": vector(4)},
    b"b": {b"title": b"blue fox", b"body": b"Running red", b"tag": b"y", b"n": b"10", b"v": vector(1)},
    b"c": {b"title": b"red red", b"tag": b"x", b"n": b"3", b"v": vector(-1)},
    b"d": {b"body": b"foxes", b"v": vector(0.5), b"other": b"1"},
    b"e": {b"title": b"green", b"n": b"-1.5"},
}
ORIGIN = [b"PARAMS", b"2", b"v", vector(0), b"DIALECT", b"2"]


@pytest.fixture(params=[1, 3])
def search(request) -> Shards:
    return Shards(SCHEMA, HASHES, request.param)


def error_of(reply: Any) -> str:
    assert isinstance(reply, RespError), reply
    return reply.text


@pytest.mark.parametrize(
    ("line", "total", "keys"),
    [
        ("*", 5, "a b c d e"),
        ("absent", 0, ""),
        ("red", 3, "c a b"),
        ("red SCORER docscore", 3, "a b c"),
        ("'@tag:{x} ~far'", 2, "a c"),
        ("fox", 3, "d a b"),
        ("fox VERBATIM", 2, "a b"),
        ("foxes LANGUAGE Russian", 1, "d"),
        ("red INFIELDS 1 body", 1, "b"),
        ("* INKEYS 4 e a a absent", 2, "a e"),
        ("* INKEYS 0", 0, ""),
        ("* FILTER n -inf (10 FILTER n (-1.5 3", 2, "a c"),
        ("the FILTER n -inf inf", 0, ""),
        ("* LIMIT 1 2", 5, "b c"),
        ("* LIMIT 4 1000000", 5, "e"),
        ("* LIMIT 9 1", 5, ""),
        ("* LIMIT 0 0 TIMEOUT 0", 5, ""),
        ("* SORTBY n", 5, "e a c b d"),
        ("* SORTBY @n DESC WITHCOUNT LIMIT 1 2", 5, "a c"),
        ("* SORTBY tag DESC", 5, "b a c d e"),
        ("* SORTBY title ASC", 5, "b e a c d"),
        ("* SORTBY body LIMIT 0 4", 5, "b d a c"),
        ("* SORTBY body DESC LIMIT 0 1", 5, "a"),
        ("'*=>[KNN 3 @v $v]'", 3, "d b c"),
        ("'*=>[KNN 9 @v $v]' LIMIT 3 9", 4, "a"),
        ("'*=>[KNN 0 @v $v]'", 0, ""),
        ("'*=>[KNN 2 @v $v AS d]' SORTBY d DESC LIMIT 0 1", 2, "b"),
        ("'*=>[KNN 3 @v $v]' SORTBY __v_score LIMIT 1 1", 3, "b"),
        ("'*=>[KNN 3 @v $v]' SORTBY n LIMIT 0 1", 3, "c"),
        ("'*=>[KNN 1 @v $v]' FILTER n 3 3", 1, "c"),
        ("'red=>[KNN 2 @v $v]' LIMIT 0 1", 2, "c"),
        ("'@v:[VECTOR_RANGE 1 $v]'", 3, "b c d"),
        ("'@v:[VECTOR_RANGE 1 $v]=>{$YIELD_DISTANCE_AS: d} | green' SORTBY d", 4, "d b c e"),
    ],
)
def test_options_select_and_order_the_page(search: Shards, line: str, total: int, keys: str) -> None:
    reply = search(arguments(line) + ORIGIN)
    assert (keys_of(reply), reply.resp2[0]) == (keys, total)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("green", [b"e", HASHES[b"e"]]),
        ("green NOCONTENT RETURN 1 n", [b"e"]),
        ("green RETURN 0", [b"e"]),
        ("green RETURN 1 absent", [b"e", {}]),
        ("green RETURN 4 n AS m absent RETURN 1 title", [b"e", {b"m": b"-1.5", b"title": b"green"}]),
        ("green NOCONTENT WITHSORTKEYS", [b"e", None]),
        ("green NOCONTENT WITHSORTKEYS SORTBY n", [b"e", b"#-1.5"]),
        ("far NOCONTENT WITHSORTKEYS SORTBY title", [b"a", b"$red fox"]),
        ("'@n<0' NOCONTENT WITHSCORES", [b"e", 1.0]),
        ("'*=>[KNN 1 @v $v]'", [b"d", {b"__v_score": b"0.25", **HASHES[b"d"]}]),
        ("'*=>[KNN 1 @v $v AS d]' RETURN 4 other d AS e", [b"d", {b"other": b"1", b"e": b"0.25"}]),
        ("'*=>[KNN 1 @v $v AS d]' RETURN 1 other", [b"d", {b"other": b"1"}]),
    ],
)
def test_options_shape_each_result(search: Shards, line: str, expected: list[Any]) -> None:
    assert search(arguments(line) + ORIGIN).resp2 == [1, *expected]


def test_the_reply_in_resp3_is_a_map(search: Shards) -> None:
    def named(**parts: Any) -> dict[Simple, Any]:
        return {Simple(name.encode()): value for name, value in parts.items()}

    result = named(id=b"e", score=1.0, sortkey=b"#-1.5", extra_attributes={b"n": b"-1.5"}, values=[])
    expected = named(attributes=[], format=Simple(b"STRING"), results=[result], total_results=5, warning=[])
    reply = search("* SORTBY n WITHSORTKEYS WITHSCORES RETURN 1 n LIMIT 0 1")
    assert (reply.resp3, reply.resp2) == (expected, [5, b"e", 1.0, b"#-1.5", {b"n": b"-1.5"}])


def test_sorting_does_not_change_scores(search: Shards) -> None:
    _, _, score = search("green NOCONTENT WITHSCORES").resp2
    assert search("green NOCONTENT WITHSCORES SORTBY n").resp2 == [1, b"e", score] != [1, b"e", 1.0]


def test_content_is_read_only_if_it_is_returned(search: Shards) -> None:
    for line in ("* NOCONTENT SORTBY n", "* LIMIT 0 0", "'*=>[KNN 2 @v $v AS d]' RETURN 1 d"):
        keys_of(search(arguments(line) + ORIGIN))
        assert search.reads == 0


def test_json_documents_are_returned_by_name_or_by_path(shard: OneShard) -> None:
    assert shard("FT.CREATE idx ON JSON SCHEMA $.n AS n NUMERIC $.t AS t TEXT") == OK
    assert shard('JSON.SET a $ {"n":2,"t":"x","l":[1,2]}') == shard('JSON.SET b $ {"n":1,"t":"y"}') == OK
    assert shard("FT.SEARCH idx y").resp2 == [1, b"b", {b"$": b'{"n":1,"t":"y"}'}]
    assert list(shard("FT.SEARCH idx y SORTBY n").resp2[2]) == [b"n", b"$"]
    assert keys_of(shard("FT.SEARCH idx * SORTBY t DESC")) == "b a"
    assert shard("FT.SEARCH idx x RETURN 4 t $.l[*] AS l").resp2[2] == {b"t": b"x", b"l": b"1"}
    assert shard("FT.SEARCH idx x RETURN 4 t $.l[*] AS l DIALECT 3").resp2[2] == {b"t": b'["x"]', b"l": b"[1,2]"}
    assert isinstance(shard("FT.SEARCH idx absent RETURN 1 $["), RespError)


@pytest.mark.parametrize(
    ("options", "error"),
    [
        *(
            (name, f"{name.upper()} is not supported")
            for name in (
                "EXPANDER",
                "PAYLOAD",
                "WITHPAYLOADS",
            )
        ),
        ("SCORER HAMMING", "SCORER HAMMING is not supported"),
        ("LANGUAGE chinese", "`chinese` is not supported"),
        ("SORTBY v", "SORTBY on a VECTOR field is not supported"),
        ("OTHER", "Unknown argument `OTHER`"),
        ("LIMIT 0", "Bad arguments for LIMIT"),
        ("LIMIT -1 1", "Bad arguments for LIMIT"),
        ("DIALECT 5", ">=1 and <= 4"),
        ("RETURN 2 n", "expected 2 arguments"),
        ("RETURN 2 n AS", "Bad arguments for AS"),
        ("FILTER n 1 nan", "`nan` is not a number"),
        ("FILTER tag 1 2", "Expected a NUMERIC field `tag`"),
        ("INFIELDS 1 other DIALECT 2", "Unknown field `other`"),
        ("SORTBY other", "Property `other` not loaded nor in schema"),
        ("SORTBY n SORTBY n", "Multiple SORTBY"),
        pytest.param("VERBATIM " * 50_000, "50000 arguments", id="arguments"),
        pytest.param("FILTER n 0 1 " * 101, "100 FILTER options", id="filters"),
        *(
            pytest.param(f"{name} 1001 " + " ".join(map(str, range(1001))), f"1000 fields in {name}", id=name)
            for name in ("RETURN", "INFIELDS")
        ),
    ],
)
def test_a_bad_option_is_refused_even_if_nothing_matches(search: Shards, options: str, error: str) -> None:
    assert error in error_of(search([b"absent", *options.encode().split()]))


def test_a_page_past_the_last_position_is_refused_and_not_truncated(search: Shards) -> None:
    search.tunables = Tunables(search_results_max=4)
    assert keys_of(search("* LIMIT 3 1")) == "d"
    assert keys_of(search("red LIMIT 0 100")) == "c a b"
    assert "limit of 4 results" in error_of(search("* LIMIT 4 1"))


def test_a_page_that_is_too_large_is_refused_and_not_truncated(search: Shards) -> None:
    search.tunables = Tunables(search_result_bytes_max=4 * limits.FIELD_OVERHEAD_BYTES)
    assert keys_of(search("* RETURN 1 n LIMIT 0 3")) == "a b c"
    for line in ("* RETURN 1 n", "* LIMIT 0 1"):
        assert "limit of 1024 bytes" in error_of(search(line))


def texts(count: int, words: list[bytes]) -> dict[bytes, dict[bytes, bytes]]:
    rng = Random(count)
    return {b"%d" % key: {b"t": b" ".join(rng.choices(words, k=rng.randrange(1, 9)))} for key in range(count)}


@pytest.mark.parametrize(
    "query", ["red", "red|blue|fox", "~red ~blue", "red (red|b*)=>{$weight: 3}", "red|blue=>{$weight: 0}", "foxes -red"]
)
@pytest.mark.parametrize(
    ("surplus_max", "may_repeat"), [(DEFAULT_TUNABLES.search_surplus_max, False), (0, False), (0, True)]
)
def test_the_best_documents_do_not_depend_on_the_number_of_shards(
    query: str, surplus_max: int, may_repeat: bool
) -> None:
    hashes = texts(300, b"red blue black fox foxes pad".split())
    one, several = (Shards("t TEXT", hashes, count) for count in (1, 4))
    several.tunables, several.may_repeat = Tunables(search_surplus_max=surplus_max), may_repeat
    for limit in ("0 1", "0 10", "25 10"):
        line = f"'{query}' WITHSCORES LIMIT {limit} DIALECT 2"
        assert several(line).resp2 == one(line).resp2


def skewed() -> Shards:
    """Most documents of each shard have the term `red`, except on the first, where most have `blue`."""
    hashes = {}
    for number in range(300):
        key = b"%03d" % number
        is_first_shard, is_usual = crc32(key) % 3 == 0, number % 10 > 0
        hashes[key] = {b"t": b"blue" if is_first_shard == is_usual else b"red"}
    return Shards("t TEXT", hashes, 3)


def test_a_shard_returns_documents_that_are_best_only_by_the_combined_statistics() -> None:
    search = skewed()
    assert keys_of(search("red|blue LIMIT 0 20")) == keys_of(search("blue LIMIT 0 20"))
    assert search.passes == 1


def test_a_request_that_can_be_repeated_loads_only_the_best_hits_in_each_pass() -> None:
    search, line = skewed(), "red|blue WITHSCORES LIMIT 0 2"
    expected = search(line).resp2
    search.may_repeat = True
    assert (search(line).resp2, search.passes, search.reads) == (expected, 2, 2 * 3 * 2)


def test_sorting_by_text_reads_only_the_documents_that_begin_alike() -> None:
    values = [b"", b"a", b"a\0", b"B", b"b" * 31, b"b" * 31 + b"\0", b"b" * 32, b"b" * 40 + b"a", b"b" * 40 + b"c"]
    hashes = {b"%03d" % key: {b"t": b"short"} for key in range(100)} | {b"missing": {}}
    hashes |= {b"v%d" % (9 - at): {b"t": value} for at, value in enumerate(values)}
    search, present = Shards("t TEXT", hashes), sorted(key for key in hashes if hashes[key])
    for direction, count in product(("ASC", "DESC"), (*range(1, 12), 102, 104, 109, 110)):
        expected = [*sorted(present, key=lambda key: hashes[key][b"t"], reverse=direction == "DESC"), b"missing"]
        assert search(f"* NOCONTENT SORTBY t {direction} LIMIT 0 {count}").resp2[1:] == expected[:count]
        assert search.reads <= count + 4


def test_a_shard_loads_few_documents_for_a_small_page() -> None:
    hashes = texts(2000, b"red blue pad".split())
    for count, reads_max in ((1, 5), (2, 100)):
        search = Shards("t TEXT", hashes, count)
        assert search("red LIMIT 0 5").resp2[0] > 1000
        assert search.reads <= reads_max
        assert search.checks > 10


@pytest.mark.parametrize("tunables", [Tunables(search_surplus_max=1), Tunables(search_result_bytes_max=1700)])
def test_too_many_contenders_take_a_second_pass(tunables: Tunables) -> None:
    search, line = skewed(), "red|blue WITHSCORES LIMIT 0 2"
    expected = search(line).resp2
    search.tunables = tunables
    assert (search(line).resp2, search.passes) == (expected, 2)
    assert [len(result.hits) for result in search.results] == [2, 2, 2]


def test_no_second_pass_is_needed_if_the_omitted_contenders_are_far_behind() -> None:
    hashes, line = texts(2000, b"a1 a2 a3 a4 a5 a6 pad".split()), "a1|a2|a3|a4|a5|a6 WITHSCORES LIMIT 0 3"
    one, several = (Shards("t TEXT", hashes, count) for count in (1, 3))
    several.tunables = Tunables(search_surplus_max=100)
    assert (several(line).resp2, several.passes) == (one(line).resp2, 1)
    assert all(result.cutoff is not None for result in several.results)


@pytest.mark.parametrize("seed", seeds(quick=3, total=30))
def test_a_ranking_is_exact_however_the_shards_differ(seed: int) -> None:
    rng, words, hashes = Random(seed), b"a1 a2 a3 a4 pad".split(), {}
    styles = [([rng.uniform(0.5, 1) for _ in words], rng.choice((3, 8, 40))) for _ in range(3)]
    for key in (b"%d" % number for number in range(200)):
        weights, length_max = styles[crc32(key) % 3]
        hashes[key] = {b"t": b" ".join(rng.choices(words, weights, k=rng.randint(1, length_max)))}
    one, several = (Shards("t TEXT", hashes, count) for count in (1, 3))
    for surplus_max, query in product((0, 2, 10), ("a1", "a1|a2", "a1|a2|a3|a4")):
        several.tunables = Tunables(search_surplus_max=surplus_max)
        line = f"{query} WITHSCORES LIMIT 0 {rng.randint(1, 5)}"
        assert several(line).resp2 == one(line).resp2


def test_no_score_grows_by_more_than_the_bound() -> None:
    rng, names = Random(0), (b"a", b"b")

    def statistics() -> Statistics:
        count = rng.randint(1, 50)
        lengths = ((rng.uniform(0.1, 5), count * rng.randint(1, 50)),)
        return Statistics(1.0, True, count, lengths, {name: rng.randint(1, count) for name in names})

    for _ in range(1000):
        part = statistics()
        whole = combined([part, statistics()])
        hits = tuple((name, rng.uniform(0.1, 3), rng.randint(1, 5)) for name in names[: rng.randint(1, 2)])
        evidence = Evidence(rng.randint(1, 200), hits)
        assert score(evidence, whole) <= score(evidence, part) * growth_max(part, whole)


def test_a_ranked_page_that_does_not_fit_is_refused_and_not_truncated() -> None:
    keys = [key for key in (b"%d" % number for number in range(30)) if crc32(key) % 2 == 0][:5]
    search = Shards(
        "t TEXT", {key: {b"t": b"red " + b"pad " * at, b"blob": bytes(4000)} for at, key in enumerate(keys)}, 2
    )
    search.tunables = Tunables(search_result_bytes_max=10_000)
    assert (keys_of(search("red LIMIT 0 2")).encode().split(), search.passes) == (keys[:2], 1)
    assert "limit of 10000 bytes" in error_of(search("red LIMIT 0 4"))


@pytest.mark.parametrize(
    ("part", "error"),
    [
        (b"\xc1", "no such index"),
        (b"\x94\xc4\x03idx\xc0\xc0" + b"\x91" * 100_000, "no such index"),
        (encode([b"idx", b"\xc1"]), "no such index"),
        (encode([b"idx", encode([1.0, True, -5])]), "no such index"),
        (encode([b"idx", b"", 1]), "was changed during the query"),
    ],
    ids=["header", "nesting", "statistics", "count", "checksum"],
)
def test_a_name_that_resembles_a_fan_out_part_gets_an_error(shard: OneShard, part: bytes, error: str) -> None:
    assert shard("FT.CREATE idx SCHEMA t TEXT") == OK
    assert error in error_of(shard([b"FT.SEARCH", b"\0part" + part, b"red"]))


def test_a_long_list_of_ids_needs_no_second_pass() -> None:
    """A query in place cannot take one, and would fail."""
    ids = [b"%03d" % number for number in range(100)]
    search = Shards("id TAG", {each: {b"id": each} for each in ids}, 2)
    search.tunables = Tunables(search_surplus_max=10)
    assert (keys_of(search([b"@id:{%b}" % b"|".join(ids), b"LIMIT", b"0", b"2"])), search.passes) == ("000 001", 1)


def test_the_limit_on_a_page_covers_all_shards(search: Shards, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "PAGE_DOCUMENTS_MAX", 4)
    assert "4 documents in one page" in error_of(search("* LIMIT 0 5"))
    assert keys_of(search("* LIMIT 1 5")) == "b c d e"


@pytest.mark.parametrize(
    ("owner", "step", "options"),
    [(Layers, "concatenated", "SLOP 0"), (Layers, "concatenated", "HIGHLIGHT"), (scoring, "score", "LIMIT 0 9")],
)
def test_a_search_can_be_suspended_between_the_fields_and_documents_that_it_reads(
    owner: Any, step: str, options: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    hashes = {b"%d" % key: dict.fromkeys((b"a", b"b", b"c"), b"x y " * (key + 1)) for key in range(24)}
    search = Shards("a TEXT b TEXT c TEXT", hashes, 2)
    search("x")  # posts the waiting texts
    original, checks = getattr(owner, step), []
    monkeypatch.setattr(owner, step, lambda *args: (checks.append(search.checks), original(*args))[1])
    request = searching.parse([b"FT.SEARCH", b"idx", b"x y", *arguments(options)])
    index = search._indexes[0]
    searching.run(request, View(index, index.numbers, search._content, search._check))
    assert len(checks) == len(set(checks)) > 2


def test_the_score_of_a_pattern_does_not_depend_on_the_shards_that_have_its_terms_in_another_field() -> None:
    hashes = {b"%d" % key: {b"u" if key else b"t": b"red"} for key in range(9)}
    one, three = (Shards("t TEXT u TEXT", hashes, count)("@t:re* WITHSCORES").resp2 for count in (1, 3))
    assert one == three
