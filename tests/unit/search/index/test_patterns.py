"""Fuzzy words, wildcard patterns and case folding."""

from __future__ import annotations

import random
from fnmatch import fnmatchcase

import pytest

from respkv.search.index.dictionary import Dictionary
from respkv.search.index.patterns import Wildcard
from respkv.search.index.postings import no_check
from tests.support.indexes import found, new_index


def levenshtein(first: str, second: str) -> int:
    row = list(range(len(second) + 1))
    for letter in first:
        above, row = row, [row[0] + 1]
        for at, other in enumerate(second):
            row.append(min(row[at] + 1, above[at + 1] + 1, above[at] + (letter != other)))
    return row[-1]


def encoded(text: str) -> bytes:
    return text.encode(errors="surrogateescape")


@pytest.mark.parametrize("letters", ["abc", "a\u00df\U0001f600\udcff"], ids=["ascii", "unicode"])
def test_expansions_equal_those_of_a_model(letters: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("respkv.search.index.postings._LEAF_VALUES_MAX", 8)
    rng = random.Random(1)
    terms = sorted({"".join(rng.choices(letters, k=rng.randint(1, 7))) for _ in range(250)})
    dictionary = Dictionary(summarized=False)
    reused = dictionary.add(b"other")
    assert list(dictionary.expand(b"othe", "fuzzy", no_check, 1)) == [dictionary.remove(reused)]
    for term in terms:
        dictionary.add(encoded(term))

    def expand(text: str, kind: str, distance: int = 0) -> list[str]:
        return sorted(
            each.decode(errors="surrogateescape") for each in dictionary.expand(encoded(text), kind, no_check, distance)
        )

    for length in range(9):
        word = "".join(rng.choices(letters, k=length))
        distances = {term: levenshtein(word, term) for term in terms}
        for distance in (1, 2, 3):
            assert expand(word, "fuzzy", distance) == [term for term in terms if distances[term] <= distance]
        for _ in range(8):
            pattern = "".join(rng.choices(letters + "**?", k=length))
            assert expand(pattern, "wildcard") == [term for term in terms if fnmatchcase(term, pattern)]


@pytest.mark.parametrize("before", [2046, 2048, 2050, 100_000])
def test_a_long_value_is_searched_in_steps(before: int) -> None:
    checks: list[None] = []
    value = b"a" * before + b"bcd" + b"a" * 9
    assert Wildcard(b"*b?d*").matches(value, lambda: checks.append(None))
    assert len(checks) >= before // 2048
    assert not Wildcard(b"*a" * 100 + b"*e*").matches(value, no_check)


def test_patterns_find_documents() -> None:
    index = new_index(
        "SCHEMA t TEXT g TAG", a={"t": "Green tea", "g": "Tea-Set"}, b={"t": "Gr\u00fc\u00dfe", "g": "tea"}
    )
    assert found(index, "%GREN%") == found(index, "@t:w'G?e*'") == found(index, "@g:{w'T*-s?t'}") == "a"
    assert found(index, "%gru\u00dfe%") == found(index, "w'gr??e'") == "b"
    assert (found(index, "%geren%"), found(index, "%%geren%%")) == ("", "a")


def test_patterns_do_not_match_internal_terms() -> None:
    index = new_index("ON JSON SCHEMA $.t AS t TEXT INDEXEMPTY", a={"t": ["green", "black"]}, b={"t": ""})
    assert found(index, "w'?'") == found(index, "%%xyz%%") == ""
    assert found(index, "%x%") == "b"


def test_both_forms_of_sigma_are_one_letter() -> None:
    word = "\u03c6\u03c9\u03c2"
    index = new_index("SCHEMA t TEXT g TAG", a={"t": word, "g": word}, b={"t": word.upper(), "g": word.upper()})
    for text in (word, word.upper()):
        for query in (text, f'"{text}"', f"*{text[1:]}", f"w'?{text[1:]}'", f"@g:{{{text}}}", f"@g:{{{text}*}}"):
            assert found(index, query) == "a b", query


def test_signatures_count_as_memory_until_their_terms_are_removed() -> None:
    index = new_index("SCHEMA t TEXT", a={"t": "red fox"})
    index.counts()  # posts the waiting texts
    before = index.memory_bytes
    assert found(index, "%fix%") == "a"
    assert index.memory_bytes > before
    index.remove(b"a")
    index.counts()
    assert index.memory_bytes == new_index("SCHEMA t TEXT").memory_bytes
