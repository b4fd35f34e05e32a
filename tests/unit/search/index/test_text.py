"""Terms, stems, phrases and scores in TEXT fields."""

from __future__ import annotations

import math

import pytest

from respkv.replies.reply import RespError
from respkv.search.index import Index, scoring
from respkv.search.index.evaluation import EXPANSIONS_MAX
from respkv.search.index.language import Language
from respkv.search.index.postings import no_check
from tests.support.indexes import found, new_index, put, scores_of, select


@pytest.mark.parametrize(
    ("text", "terms"),
    [
        (b"Hello, big-World! snake_case 3.5", b"hello big world snake_case 3 5"),
        (b"one\ttwo\nthree\0four\x7ffive", b"one two three four five"),
        (b"The cat AND a dog", b"cat dog"),
        (rb"X\.y z.w back\\slash the", rb"x.y z w back\slash"),
        (b"broken\\\nline end\\", b"broken line end"),
        ("ÄRGER ΟΔΟΣ 東京".encode(), "ärger οδοσ 東京".encode()),
        (b"NOT\xffUTF8 ok", b"not\xffutf8 ok"),
        (b"...", b""),
    ],
)
def test_text_is_split_into_terms(text: bytes, terms: bytes) -> None:
    assert Language(new_index("SCHEMA t TEXT").definition).terms(text, no_check) == terms.split()


@pytest.mark.parametrize("end", [b"", rb" x\-y"])
def test_a_long_text_is_split_in_steps_without_cutting_a_term(end: bytes) -> None:
    words, checks = [b"word%d" % number for number in range(10_000)], []
    language = Language(new_index("SCHEMA t TEXT").definition)
    assert language.terms(b" ".join(words) + end, lambda: checks.append(1))[: len(words)] == words
    assert len(checks) >= 5


@pytest.fixture(scope="module")
def index() -> Index:
    return new_index(
        "SCHEMA title TEXT body TEXT INDEXEMPTY INDEXMISSING code TEXT NOSTEM hidden TEXT NOINDEX SORTABLE tag TAG",
        a={"title": "Running dogs", "body": "the quick brown fox"},
        b={"title": "run", "body": "brown and quick", "code": "dogs"},
        c={"title": "quick", "body": "", "hidden": "fox"},
        d={"title": r"e\-mail runs", "code": "running"},
    )


@pytest.mark.parametrize(
    ("query", "keys"),
    [
        ("QUICK", "a b c"),
        ("@title:quick", "c"),
        ("@title|code:dogs", "a b"),
        ("fox", "a"),
        ("run", "a b d"),
        ("@title:runs", "a b d"),
        ("dog", "a"),
        ("@code:run", ""),
        ("@code:running", "d"),
        (r"e\-mail", "d"),
        ("mail", ""),
        ("quick -fox", "b c"),
        ("fox | runs", "a b d"),
        ("quick ~fox", "a b c"),
        ("the", ""),
        ("the fox", "a"),
        ("fox | the", "a"),
        ("fox -the", "a"),
        ('"quick brown"', "a"),
        ('"brown quick"', "b"),
        ('"quick fox"', ""),
        ('"dogs quick"', ""),
        ('"run"', "b"),
        ("runn*", "a d"),
        ("@title:*ogs", "a"),
        ("*row*", "a b"),
        ('@body:""', "c"),
        ("ismissing(@body)", "d"),
    ],
)
def test_a_query_finds_documents(index: Index, query: str, keys: str) -> None:
    assert found(index, query) == keys


def test_verbatim_turns_stemming_off(index: Index) -> None:
    assert found(index, "runs", verbatim=True) == "d"


@pytest.mark.parametrize(
    ("query", "error"),
    [
        ("absent @unknown:fox", "Unknown field `unknown`"),
        ("@tag:fox", "Expected a TEXT field `tag`, but it is a TAG field, which is queried as @field:{tag}"),
        ("@title:{fox}", "Expected a TAG field `title`, but it is a TEXT field, which is queried as @field:word"),
        ("@title:[1 2]", "Expected a NUMERIC field"),
        ('@title:""', "INDEXEMPTY"),
        ('@tag:{""}', "INDEXEMPTY"),
        ("ismissing(@title)", "INDEXMISSING"),
    ],
)
def test_a_query_that_does_not_fit_the_fields_is_refused(index: Index, query: str, error: str) -> None:
    with pytest.raises(RespError, match=error):
        found(index, query)


def test_a_definition_chooses_its_language_and_stopwords() -> None:
    german = new_index("LANGUAGE german STOPWORDS 1 DIE SCHEMA t TEXT", a={"t": "die Kinder the"})
    assert [found(german, word) for word in ("kindern", "die", "the")] == ["a", "", "a"]
    assert found(new_index("STOPWORDS 0 SCHEMA t TEXT", a={"t": "the"}), "the") == "a"


def test_a_phrase_does_not_span_the_strings_of_an_array() -> None:
    index = new_index("ON JSON SCHEMA $.t AS t TEXT", a={"t": ["red fox", "blue bird"]})
    assert [found(index, query) for query in ('"blue bird"', '"fox blue"', "fox blue")] == ["a", "", "a"]
    assert (index.counts().terms, index.counts().records) == (4, 4)


def test_a_phrase_does_not_span_documents() -> None:
    index = new_index("SCHEMA t TEXT", a={"t": "blue red"}, b={"t": "blue red"})
    assert [found(index, query) for query in ('"blue red"', '"red blue"', '"blue red blue"')] == ["a b", "", ""]


def test_expansions_are_limited_per_query() -> None:
    index = new_index("SCHEMA t TEXT", a={"t": " ".join(f"word{number}" for number in range(EXPANSIONS_MAX))})
    assert found(index, "wo*") == "a"
    with pytest.raises(RespError, match="more than 10000 terms"):
        found(index, "wo* *d17")


# --- scores

DOCUMENTS = {
    "a": {"title": "fox", "body": "fox fox dog"},
    "b": {"body": "fox cat"},
    "c": {"body": "cat cat cat dog bird"},
}
WEIGHTED = "SCHEMA title TEXT WEIGHT 2 body TEXT"
# The weighted lengths are 5, 2 and 5, so their average is 4. A term of two documents has the IDF ln(1 + 1.5 / 2.5).
FOX_IN_A = math.log(1.6) * 4 * 2.2 / (4 + 1.2 * (0.25 + 0.75 * 5 / 4))
FOX_IN_B = math.log(1.6) * 1 * 2.2 / (1 + 1.2 * (0.25 + 0.75 * 2 / 4))
DOG = math.log(1.6) * 1 * 2.2 / (1 + 1.2 * (0.25 + 0.75 * 5 / 4))


def scores(index: Index, query: str, scorer: str = "BM25STD") -> dict[str, float]:
    """The scores by key, best first."""
    return scores_of(index, select(index, query, scorer=scorer), 10)


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("fox", {"a": FOX_IN_A, "b": FOX_IN_B}),
        ("@title:fox", {"a": FOX_IN_A}),
        ("fox dog", {"a": FOX_IN_A + DOG}),
        ("fox | dog", {"a": FOX_IN_A + DOG, "b": FOX_IN_B, "c": DOG}),
        ("dog ~fox", {"a": FOX_IN_A + DOG, "c": DOG}),
        ("dog | (fox absent)", {"a": DOG, "c": DOG}),
        ("fox -dog", {"b": FOX_IN_B}),
        ("fo*", {"a": FOX_IN_A, "b": FOX_IN_B}),
        ('"fox dog"', {"a": FOX_IN_A + DOG}),
        ("fox | ((dog) => {$weight: 3})", {"a": FOX_IN_A + 3 * DOG, "c": 3 * DOG, "b": FOX_IN_B}),
        ("*", {"a": 1, "b": 1, "c": 1}),
    ],
)
def test_scores_are_bm25(query: str, expected: dict[str, float]) -> None:
    actual = scores(new_index(WEIGHTED, **DOCUMENTS), query)
    assert actual == pytest.approx(expected)
    assert list(actual) == list(expected)


def test_the_score_of_the_definition_is_a_factor() -> None:
    index = new_index(f"SCORE 0.5 {WEIGHTED}", **DOCUMENTS)
    assert scores(index, "fox")["a"] == pytest.approx(FOX_IN_A / 2)
    assert scores(index, "fox", "DOCSCORE") == {"a": 0.5, "b": 0.5}
    with pytest.raises(RespError, match="SCORER HAMMING is not supported"):
        scores(index, "fox", "HAMMING")


def test_the_exact_term_scores_higher_than_another_inflection() -> None:
    index = new_index("SCHEMA t TEXT", a={"t": "runs"}, b={"t": "running"})
    assert list(scores(index, "running")) == ["b", "a"]


def test_removed_text_does_not_affect_scores() -> None:
    index = new_index(WEIGHTED, a={"body": "dog dog"}, removed={"title": "fox foxes"})
    index.remove(b"removed")
    for key, content in DOCUMENTS.items():
        put(index, key, content)
    assert scores(index, "fox") == pytest.approx({"a": FOX_IN_A, "b": FOX_IN_B})


def test_combined_statistics_give_the_scores_of_a_single_index() -> None:
    shards = [new_index(WEIGHTED, **{key: content}) for key, content in DOCUMENTS.items()]
    selections = [select(shard, "fox | dog", scorer="BM25STD") for shard in shards]
    statistics = scoring.combined([selection.statistics for selection in selections])
    actual = [scoring.score(selection.evidence([0], no_check)[0], statistics) for selection in selections]
    assert actual == pytest.approx([FOX_IN_A + DOG, FOX_IN_B, DOG])
