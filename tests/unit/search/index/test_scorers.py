"""The scorers, tags in scores, and the proximity of terms."""

from __future__ import annotations

import math
from itertools import product
from random import Random

import pytest

from respkv.constants.tunables import Tunables
from respkv.search.index import positions
from respkv.search.index.postings import no_check
from tests.support.indexes import found, new_index, scores_of, select
from tests.support.searching import Shards, keys_of, vector

SCORERS = ["BM25STD", "BM25", "TFIDF", "TFIDF.DOCNORM", "DISMAX", "DOCSCORE"]
SCHEMA = "SCORE_FIELD rank SCHEMA title TEXT WEIGHT 2 body TEXT kind TAG n NUMERIC"
DOCUMENTS = {
    "a": {"title": "red tea", "body": "tea", "kind": "hot", "n": 1},
    "b": {"title": "red", "body": "walks walking walked walks tea", "kind": "cold", "rank": 0.5},
    "c": {"body": "stone", "kind": "hot,new", "n": 2},
}
# The weighted lengths are 5, 7 and 1, and the peak frequencies 3, 4 and 1. In b, `red` and `tea` are 5 apart. For
# TFIDF and BM25, a term of two documents has the rarity 1, and a term of one has 2.
SATURATION = 1.2 * (0.5 + 0.5 * 13 / 3)


def tag_share(having: int, length: int) -> float:
    return math.log(1 + (3.5 - having) / (having + 0.5)) * 2.2 / (1 + 1.2 * (0.25 + 0.75 * length * 3 / 13))


@pytest.mark.parametrize(
    ("scorer", "query", "expected"),
    [
        ("TFIDF", "red tea", {"a": 5 / 3, "b": 0.5 * 3 / 4 / 5}),
        ("TFIDF", "red | tea | stone", {"c": 2, "a": 5 / 3, "b": 0.5 * 3 / 4 / 5}),
        ("TFIDF", "red ~stone tea", {"a": 5 / 3, "b": 0.5 * 3 / 4 / 5}),
        ("TFIDF", "stone @kind:{new} @n:[0 5]", {"c": (2 + 1) / 2}),
        ("TFIDF", "stone ~@kind:{new} @n:[0 5]", {"c": (2 + 2 + 1) / 2}),
        ("TFIDF", "@kind:{hot | cold}", {"a": 1, "c": 1, "b": 0.5}),
        ("BM25STD", "@kind:{hot} | (@kind:{new})=>{$weight: 2}", {"c": 2 * tag_share(1, 1), "a": 0}),
        ("BM25STD", "~@kind:{new} @kind:{hot}", {"c": tag_share(1, 1), "a": 0}),
        ("TFIDF", "%stome% | w'r?d'", {"c": 2, "a": 2 / 3, "b": 0.5 * 2 / 4}),
        ("TFIDF", "-red", {"c": 0}),
        ("tfidf.docnorm", "@title:tea", {"a": 3 / 5}),
        ("BM25", "tea", {"a": 3 / (3 + SATURATION), "b": 0.5 / (1 + SATURATION)}),
        ("BM25", "*", {"a": 1 / (1 + SATURATION), "c": 1 / (1 + SATURATION), "b": 0.5 / (1 + SATURATION)}),
        ("DISMAX", "red | tea", {"a": 3, "b": 2}),
        ("DISMAX", '"red tea" | (walks red)=>{$weight: 2} | -red', {"b": 12, "a": 5, "c": 0}),
        ("DOCSCORE", "*", {"a": 1, "c": 1, "b": 0.5}),
        ("BM25STD", "@n:[0 5] | -@n:[0 5]", {"a": 1, "c": 1, "b": 0.5}),
        ("BM25STD", "~@kind:{hot | new}", {"c": tag_share(2, 1) + tag_share(1, 1), "a": tag_share(2, 5), "b": 0}),
    ],
)
def test_scores_follow_the_formulas_of_redis(scorer: str, query: str, expected: dict[str, float]) -> None:
    index = new_index(SCHEMA, **DOCUMENTS)
    selection = select(index, query, scorer=scorer)
    assert scores_of(index, selection, 10) == pytest.approx(expected)
    assert list(scores_of(index, selection, 1)) == list(expected)[:1]


def test_a_word_is_counted_in_all_fields_of_the_documents_that_have_it_in_the_named_one() -> None:
    index = new_index(SCHEMA, **DOCUMENTS)
    anywhere, named = (scores_of(index, select(index, each, scorer="BM25STD"), 3) for each in ("tea", "~@title:tea"))
    assert named == {"a": anywhere["a"], "b": 0, "c": 0}


@pytest.fixture(params=[1, 3], scope="module")
def shrinking(request: pytest.FixtureRequest) -> Shards:
    """With ascending keys, the texts get shorter, the tags rarer, and the vectors farther from 0."""
    hashes = {
        b"%d" % at: {b"t": b"x " * (9 - at), b"kind": b"a" if at < 7 else b"b", b"v": vector(at)} for at in range(9)
    }
    search = Shards("t TEXT kind TAG v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2", hashes, request.param)
    search.may_repeat = True
    return search


@pytest.mark.parametrize("query", ["@kind:{a}", "@kind:{a|b}", "@kind:{a} | @kind:{b}", "@kind:{a*|b*} -y"])
def test_tags_that_only_filter_do_not_rank(shrinking: Shards, query: str) -> None:
    for scorer, option in product(SCORERS, ("", "WITHSCORES")):
        reply = shrinking(f"'{query}' {option} SCORER {scorer} DIALECT 2 LIMIT 0 2")
        assert (keys_of(reply), shrinking.passes) == ("0 1", 1)


def test_a_filter_by_tags_leaves_the_scores_of_words_unchanged(shrinking: Shards) -> None:
    assert shrinking("'x @kind:{a|b}' WITHSCORES").resp2 == shrinking("x WITHSCORES").resp2


@pytest.mark.parametrize("query", ["~@kind:{b}", "@kind:{a} | (@kind:{b})=>{$weight: 2}"])
def test_optional_and_weighted_tags_rank(shrinking: Shards, query: str) -> None:
    assert keys_of(shrinking(f"'{query}' DIALECT 2 LIMIT 0 3")) == "8 7 0"


@pytest.mark.parametrize("query", ["*", "@kind:{a}", "@kind:{a|b} -y", "~@kind:{a}"])
def test_knn_without_words_is_nearest_first(shrinking: Shards, query: str) -> None:
    for scorer in SCORERS:
        line = f"'({query})=>[KNN 5 @v $v]' WITHSCORES SCORER {scorer} PARAMS 2 v \0\0\0\0 DIALECT 2 LIMIT 1 3"
        assert keys_of(shrinking(line)) == "1 2 3"


@pytest.mark.slow
@pytest.mark.parametrize("scorer", SCORERS)
def test_no_scorer_depends_on_the_number_of_shards(scorer: str) -> None:
    rng, words = Random(1), b"red teas tea stone pad".split()
    hashes = {
        b"%d" % key: {name: b" ".join(rng.choices(words, k=rng.randint(1, 4))) for name in (b"title", b"body")}
        | {b"kind": rng.choice(words), b"rank": rng.choice([b"-1", b"0", b"0.5", b"1", b"1"])}
        for key in range(90)
    }
    one, several = (
        Shards("title TEXT WEIGHT 2 body TEXT kind TAG", hashes, count, "SCORE_FIELD rank") for count in (1, 4)
    )
    for query, count in product(("*", "red", "red tea", "@title:tea | stone | ~@kind:{red}"), (1, 7, 50)):
        line = f"'{query}' WITHSCORES NOCONTENT SCORER {scorer} DIALECT 2 LIMIT 0"
        expected = one(f"{line} 90").resp2[: 1 + 2 * count]
        assert one(f"{line} {count}").resp2 == expected
        for several.may_repeat, surplus_max in ((True, 0), (False, 0), (False, 1000)):
            several.tunables = Tunables(search_surplus_max=surplus_max)
            assert several(f"{line} {count}").resp2 == expected, query


@pytest.mark.parametrize("in_order", [False, True])
@pytest.mark.parametrize("slop", [0, 1, 3, 99])
def test_proximity_agrees_with_trying_all_positions(slop: int, in_order: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(positions, "READ_TERMS_MAX", 64)
    rng, documents, expected = Random(slop), {}, []
    for key in map("{:02}".format, range(100)):
        title, first, second = (rng.choices("pqrsx", k=rng.randint(1, 4)) for _ in range(3))
        documents[key] = {"title": " the ".join(title), "body": [" ".join(first), " ".join(second)]}
        text = [*title, *first, *"-" * 99, *second]
        places = [[at for at, word in enumerate(text) if word in operand] for operand in ("p", "qr", "s")]
        places = places if places[2] else places[:2]
        choices = [each for each in product(*places) if not in_order or list(each) == sorted(each)]
        if any(max(each) - min(each) < len(each) + slop for each in choices):
            expected.append(key)
    index = new_index("ON JSON SCHEMA $.title AS title TEXT $.body AS body TEXT $.kind AS kind TAG", **documents)
    query = f"(p (q|r) -@kind:{{x}} ~s)=>{{$slop: {slop}; $inorder: {str(in_order).lower()}}}"
    assert found(index, query).split() == expected


def test_a_repeated_word_needs_two_positions_and_a_named_field_has_its_own() -> None:
    index = new_index("SCHEMA t TEXT u TEXT", a={"t": "p x q", "u": "p q"}, b={"t": "p p q"})
    assert found(index, "(p p)=>{$slop: 0}") == found(index, "(@t:(p q))=>{$slop: 0}") == "b"


def test_the_matched_terms_are_those_of_the_operands_that_match() -> None:
    selection = select(new_index(SCHEMA, **DOCUMENTS), "(walk re*) | (tea -red) | (@title:tea)")
    assert [selection.matched_terms(number, no_check) for number in (0, 1)] == [
        {b"tea"},
        {b"red", b"walks", b"walking", b"walked"},
    ]


def test_an_unknown_field_matches_nothing_only_in_dialect_1() -> None:
    search = Shards("t TEXT", {b"a": {b"t": b"tea"}})
    for query in ("@x:{a}", "@x:tea", "@x:[1 2]", "@x:[1 2 3 km]"):
        assert (keys_of(search(f"'{query}'")), keys_of(search(f"'tea -{query}'"))) == ("", "a")
        assert "Unknown field" in str(search(f"'{query}' DIALECT 2"))
