"""An index answers like a scan of its documents, while it grows, changes, shrinks, and is exported and restored.

There are enough documents and values for leaves to split and merge, and for postings to take each of their forms.
"""

from __future__ import annotations

import math
import random
from collections import Counter
from functools import cache
from itertools import islice
from typing import Any

import pytest
from pyroaring import BitMap
from Stemmer import Stemmer

from respkv.search.index import Index
from respkv.search.index.postings import no_check
from respkv.search.query import tree
from tests.support.indexes import first_keys, keys_of, new_index, put, scores_of, select

Document = dict[str, Any]

DECLARATION = (
    "ON JSON STOPWORDS 0 SCHEMA $.tag AS tag TAG INDEXMISSING $.n AS n NUMERIC INDEXMISSING "
    "$.text AS text TEXT SORTABLE INDEXMISSING"
)
KEYS = [f"doc:{number}" for number in range(3500)]
WIDE_QUERIES = [tree.Everything(), tree.Range(b"n", -1000, 1000), tree.Tags(b"tag", (tree.Affix("wal", "prefix"),))]
"""These span whole leaves, so they read summaries."""
stem = cache(Stemmer("english").stemWord)


def random_word(rng: random.Random) -> str:
    """Some words are in most documents, and most are in a few."""
    letters = "".join("bdgkmprt"[int(digit)] for digit in f"{int(4000 ** rng.random() ** 2):o}")
    return f"wal{letters}{rng.choice(['', '', 's', 'ing'])}"


def random_number(rng: random.Random) -> float:
    return rng.randrange(-3, 3) if rng.random() < 0.3 else rng.randrange(-5000, 5000) / 4


def random_document(rng: random.Random) -> Document:
    makers = {
        "tag": lambda: rng.choice([str.upper, str.lower])(random_word(rng)),
        "n": lambda: random_number(rng),
        "text": lambda: " ".join(random_word(rng) for _ in range(rng.randint(1, 5))),
    }
    return {
        name: [make() for _ in range(rng.choice([0, 1, 1, 1, 1, 3]))]
        for name, make in makers.items()
        if rng.random() < 0.9
    }


def random_affix(rng: random.Random) -> tree.Affix:
    word, kind = random_word(rng), rng.choice(["prefix", "suffix", "infix"])
    return tree.Affix(word[: rng.randint(3, 5)] if kind == "prefix" else word[3:], kind)


def random_query(rng: random.Random, depth: int = 2) -> tree.Node:
    def children() -> tuple[tree.Node, ...]:
        return random_query(rng, depth - 1), random_query(rng, depth - 1)

    def bounds() -> list[float]:
        return sorted(rng.choice([-math.inf, math.inf]) if rng.random() < 0.1 else random_number(rng) for _ in "lh")

    leaves = [
        lambda: tree.Tags(b"tag", (random_word(rng), rng.choice([random_word, random_affix])(rng))),
        lambda: tree.Range(b"n", *bounds(), rng.random() < 0.5, rng.random() < 0.5),
        lambda: tree.Term(random_word(rng)),
        lambda: tree.Phrase(f"{random_word(rng)} {random_word(rng)}"),
        lambda: random_affix(rng),
        lambda: tree.Missing(rng.choice([b"tag", b"n", b"text"])),
    ]
    operators = [lambda: tree.And(children()), lambda: tree.Or(children()), lambda: tree.Not(children()[0])]
    return rng.choice(operators if depth and rng.random() < 0.6 else leaves)()


def fits(value: str, pattern: str | tree.Affix) -> bool:
    if isinstance(pattern, str):
        return value == pattern
    return {"prefix": value.startswith, "suffix": value.endswith, "infix": value.__contains__}[pattern.kind](
        pattern.text
    )


def matches(node: tree.Node, document: Document) -> bool:
    texts = document.get("text", ())
    match node:
        case tree.And() | tree.Or():
            return (all if isinstance(node, tree.And) else any)(matches(child, document) for child in node.children)
        case tree.Everything():
            return True
        case tree.Not():
            return not matches(node.child, document)
        case tree.Tags():
            return any(fits(tag.lower(), value) for tag in document.get("tag", ()) for value in node.values)
        case tree.Range():
            excluded = [node.low] * node.excludes_low + [node.high] * node.excludes_high
            return any(node.low <= number <= node.high and number not in excluded for number in document.get("n", ()))
        case tree.Term():
            forms = (node.text, stem(node.text))
            return any(word in forms or stem(word) == forms[1] for text in texts for word in text.split())
        case tree.Phrase():
            return any(f" {node.text} " in f" {text} " for text in texts)
        case tree.Affix():
            return any(fits(word, node) for text in texts for word in text.split())
        case _:
            return node.field.decode() not in document


def check_order(index: Index, documents: dict[str, Document], numbers: BitMap, rng: random.Random) -> None:
    keys, count = sorted(keys_of(index, numbers)), rng.choice([1, 10, 900, 5000])
    for field in index.definition.fields:
        name, descending = field.name.decode(), rng.random() < 0.5
        present = [key for key in keys if documents[key].get(name)]
        present.sort(key=lambda key: documents[key][name][0], reverse=descending)
        expected = present + [key for key in keys if not documents[key].get(name)]
        assert first_keys(index, numbers, field, count, descending) == set(expected[:count])


def check_scores(index: Index, documents: dict[str, Document], rng: random.Random) -> None:
    """Compares with BM25, computed from the documents."""
    texts = {key: " ".join(document.get("text", ())).split() for key, document in documents.items()}
    words, expected = {random_word(rng) for _ in range(4)}, Counter()
    mean_length = sum(map(len, texts.values())) / max(1, len(texts))
    for word in words:
        having = [key for key, text in texts.items() if word in text]
        rarity = math.log(1 + (len(texts) - len(having) + 0.5) / (len(having) + 0.5))
        for key in having:
            frequency, length = texts[key].count(word), len(texts[key]) / mean_length
            expected[key] += rarity * frequency * 2.2 / (frequency + 1.2 * (0.25 + 0.75 * length))
    selection = select(index, " | ".join(words), scorer="BM25STD", verbatim=True)
    assert scores_of(index, selection, len(KEYS)) == pytest.approx(dict(expected))


def check(index: Index, documents: dict[str, Document], rng: random.Random) -> None:
    assert sorted(keys_of(index, index.numbers)) == sorted(documents)
    check_order(index, documents, index.numbers, rng)
    check_scores(index, documents, rng)
    for query in [*WIDE_QUERIES, *(random_query(rng) for _ in range(12))]:
        share = 1 if query in WIDE_QUERIES else rng.choice([1, 1, 0.8, 0.02])
        visible = [key for key in documents if rng.random() < share]
        selection = index.select(
            query, BitMap(index.number_of(key.encode()) for key in visible), no_check, scorer="BM25"
        )
        expected = sorted(key for key in visible if matches(query, documents[key]))
        assert sorted(keys_of(index, selection.numbers)) == expected, query
        check_order(index, documents, selection.numbers, rng)

        scores = scores_of(index, selection, len(KEYS))  # all of them, so the arrays' scores play no part
        assert list(scores_of(index, selection, 10)) == list(scores)[:10], query

        tags = {tag.lower().encode() for key in expected for tag in documents[key].get("tag", ())}
        assert list(index.tag_values(b"tag", selection.numbers, no_check)) == sorted(tags)


def restored(parts: list[bytes], written: list[str], documents: dict[str, Document]) -> Index:
    index = new_index(DECLARATION)
    index.restore(parts, no_check)
    for key in written:
        put(index, key, documents[key]) if key in documents else index.remove(key.encode())
    return index


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.campaign) for seed in range(2, 6))])
def test_an_index_agrees_with_a_scan(seed: int) -> None:
    rng, index = random.Random(seed), new_index(DECLARATION)
    documents: dict[str, Document] = {}
    for changes, put_share in ((100, 0.9), (3500, 1), (2000, 0.7), (3500, 0.05), (1500, 0.8), (3500, 0)):
        keys, export = rng.sample(KEYS, changes), index.export(no_check)
        parts = list(islice(export, 1))
        for key in keys:
            if rng.random() < put_share:
                documents[key] = documents.get(key, {}) | random_document(rng)
                put(index, key, documents[key])
            else:
                assert (index.remove(key.encode()) is None) == (documents.pop(key, None) is None)
        if rng.random() < 0.5:
            before, index = index, restored([*parts, *export], keys, documents)
            assert index.counts().records == before.counts().records
        check(index, documents, rng)
    assert (index.memory_bytes, index.counts()) == (0, new_index(DECLARATION).counts())
