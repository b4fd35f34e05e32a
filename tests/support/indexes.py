"""Drives an in-memory search index directly, without a shard."""

from __future__ import annotations

from typing import Any

from respkv.search.declaring import parse_create
from respkv.search.index import Index, Selection
from respkv.search.index.postings import no_check
from respkv.search.query.parser import parse_query


def new_index(declaration: str, **documents: Any) -> Index:
    """An index for the arguments of FT.CREATE after the name, with `documents` by key."""
    index = Index(parse_create(f"FT.CREATE index {declaration}".encode().split()))
    for key, content in documents.items():
        put(index, key, content)
    return index


def put(index: Index, key: str, content: Any) -> int:
    """Adds a document. The fields of a hash may be given as text."""
    if not index.definition.on_json:
        content = {name.encode(): each if type(each) is bytes else str(each).encode() for name, each in content.items()}
    return index.put(key.encode(), index.analyze(content, no_check))


def select(index: Index, query: str, **options: Any) -> Selection:
    return index.select(parse_query(query.encode(), {}, 2), index.numbers, no_check, **options)


def keys_of(index: Index, numbers: Any) -> list[str]:
    return [index.key_of(number).decode() for number in numbers]


def scores_of(index: Index, selection: Selection, count: int) -> dict[str, float]:
    """The scores of the best documents by key, best first."""
    best = index.first(selection.numbers, selection.by_score(no_check), count, no_check)
    scores = [selection.score(each, no_check) for each in selection.evidence(best, no_check)]
    return dict(sorted(zip(keys_of(index, best), scores, strict=True), key=lambda each: (-each[1], each[0])))


def first_keys(index: Index, numbers: Any, field: Any, count: int, descending: bool) -> set[str]:
    return set(keys_of(index, index.first(numbers, [index.order_by(field, descending)], count, no_check)))


def found(index: Index, query: str, **options: Any) -> str:
    """The keys that match, sorted and separated by spaces."""
    return " ".join(sorted(keys_of(index, select(index, query, **options).numbers)))
