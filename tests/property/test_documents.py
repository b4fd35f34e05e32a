"""`DocumentValue` equals a model under random writes, discarded transactions, merges and reopening."""

from __future__ import annotations

from collections.abc import Iterator
from copy import deepcopy
from pathlib import Path
from random import Random
from typing import Any

import pytest

from respkv.documents.codec import serialize
from respkv.documents.paths import Location
from respkv.keyspace.collections.applied import Applied
from respkv.keyspace.collections.documents import DocumentValue
from respkv.keyspace.db import Db
from respkv.storage.delta import JOINED
from tests.support.engines import compact
from tests.support.one_shard import NOW_MS, OneShard

KEYS = (b"a", b"b")
STRINGS = ("", "a", "b", 'quote"', "line\nbreak", "é😀", "[1,", "\0")
SCALARS = (None, True, False, 0, -7, (1 << 64) - 1, 1.0, -0.0, 1e15, 1e-7, *STRINGS)
EXPIRIES = (0, NOW_MS + 1000, NOW_MS + 2000)

Model = dict[bytes, list[Any]]
"""The document and the expiry of each key."""


def random_value(rng: Random, depth: int = 2) -> Any:
    kind, count = rng.randrange(3) if depth else 0, rng.randrange(4)
    if kind == 1:
        return [random_value(rng, depth - 1) for _ in range(count)]
    return {rng.choice(STRINGS): random_value(rng, depth - 1) for _ in range(count)} if kind else rng.choice(SCALARS)


def places(parent: Any, step: Any, location: Location) -> Iterator[tuple[Any, Any, Location]]:
    """Yields the parent, last step and location of `parent[step]` and of all values in it."""
    yield parent, step, location
    value = parent[step]
    for child in value if type(value) is dict else range(len(value)) if type(value) is list else ():
        yield from places(value, child, (*location, child))


def change(rng: Random, document: DocumentValue, entry: list[Any], keeps_padding: bool) -> None:
    candidates = [each for each in places(entry, 0, ()) if not (keeps_padding and each[2] in ((), ("padding",)))]
    parent, step, location = rng.choice(candidates or [(entry[0], "a", ("a",))])
    old, new, action = parent[step] if candidates else None, random_value(rng), rng.randrange(5) if candidates else 0
    if action == 1 and location:
        document.remove(location)
        del parent[step]
    elif action and type(old) is list:
        start, items = rng.randint(0, len(old)), [new][: rng.randrange(2)]
        removed = rng.randint(0, len(old) - start)
        document.splice(location, start, removed, deepcopy(items))
        old[start : start + removed] = items
    elif action and type(old) is dict:
        name = rng.choice(STRINGS)
        document.put((*location, name), deepcopy(new))
        old[name] = new
    elif action and type(old) is str:
        text = rng.choice(STRINGS)
        document.append(location, text)
        parent[step] += text
    else:
        document.put(location, deepcopy(new))
        parent[step] = new


def write(rng: Random, db: Db, model: Model, rewrite_share: float) -> None:
    """Makes one write. All but about `rewrite_share` of the writes are small, so that long chains form."""
    key, other = rng.sample(KEYS, 2)
    action = rng.randrange(6) if rng.random() < rewrite_share else None
    if key not in model or action == 0:
        value = {"padding": "x" * rng.choice((0, 300, 5000) if rewrite_share > 0.1 else (90_000,)), "a": [{}, ""]}
        model[key] = [value, rng.choice(EXPIRIES)]
        db.set_collection(DocumentValue, key, *model[key])
    elif action == 1:
        db.rename(key, other)
        model[other] = model.pop(key)
    elif action == 2:
        db.copy(key, other)
        model[other] = deepcopy(model[key])
    elif action == 3:
        db.delete(key)
        del model[key]
    elif action == 4 or rng.random() < 0.1:
        model[key][1] = rng.choice((*EXPIRIES, 1 << 62) if action else EXPIRIES)  # no delta can hold the last
        db.set_expiry(key, model[key][1])
    else:
        is_padded = type(model[key][0]) is dict and "padding" in model[key][0]
        change(rng, db.collection(DocumentValue, key), model[key], is_padded and action is None)


def assert_equal(rng: Random, document: Any, entry: list[Any] | None) -> None:
    assert (document is None) == (entry is None)
    if entry is not None:
        text = serialize(entry[0])
        assert document.size_bytes == len(text)
        assert (document.text() if rng.randrange(2) else serialize(document.content())) == text


@pytest.mark.sample(3)
@pytest.mark.parametrize("engine", ["bitcask", "rocksdb"])
@pytest.mark.parametrize(("seed", "rewrite_share"), [(1, 0.5), (2, 0.15), (3, 0.001)])
def test_documents_equal_a_model(tmp_path: Path, engine: str, seed: int, rewrite_share: float) -> None:
    if engine == "rocksdb":
        pytest.importorskip("rocksdict")
    rng, model, shard, joined_count = Random(seed), Model(), OneShard(tmp_path, engine), 0
    for _ in range(700):
        db, draft = shard.db, deepcopy(model)
        db.begin()
        for _ in range(rng.choice((1, 1, 4))):
            write(rng, db, draft, rewrite_share)
            if rng.random() < 0.1:
                assert_equal(rng, db.collection(DocumentValue, KEYS[0]), draft.get(KEYS[0]))
        changes, event = db.end(), rng.randrange(100)
        if event < 10:
            db.discard_transaction()
        if event >= 5:  # from 5 to 9, the entry is applied as on a follower
            columns, model = changes.batch.columns(), draft
            joined_count += any(field < 0 and ~field & JOINED for field in columns.fields)
            db.append(db.wait_for_engine().applied + 1, 1, db.now_ms, columns, changes if event >= 10 else None)
        if event == 97:
            compact(shard.engine)
        elif event == 98:
            shard.engine.close()
            shard = OneShard(tmp_path, engine)
        elif event in (95, 96):
            db.pages.limit(rng.choice((0, 1 << 30)))
        for key in KEYS:
            if rng.random() < 0.15:
                assert_equal(rng, Applied(shard.engine).find(key), model.get(key))
            if rng.random() < 0.2:
                assert_equal(rng, shard.db.collection(DocumentValue, key), model.get(key))
                assert key not in model or shard.db.expire_at_ms(key) == model[key][1]
    shard.engine.close()
    assert joined_count or rewrite_share > 0.1
