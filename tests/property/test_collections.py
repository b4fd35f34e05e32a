"""Checks collections of every type against a plain Python model.

Random changes run in transactions that are applied or discarded, with merges, restarts, little memory, and pages small
enough to make the trees deep.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from respkv.constants.tunables import Tunables
from respkv.fileio.checksum import crc32
from respkv.keyspace.collections import page_cache
from respkv.keyspace.collections.field_pages import Fields
from respkv.keyspace.collections.hashes import HashValue
from respkv.keyspace.collections.lists import ListValue
from respkv.keyspace.collections.orphans import Orphans, remove_orphans
from respkv.keyspace.collections.sets import SetValue
from respkv.keyspace.collections.sorted_sets import SortedSetValue
from respkv.keyspace.collections.tree import Root, TreeNode
from respkv.keyspace.db import Db
from respkv.keyspace.system import PAGES_BUCKET, parse_page_key
from tests.support.engines import open_test_engine, random_page_limits
from tests.support.one_shard import writing

KINDS = {b"h": HashValue, b"l": ListValue, b"s": SetValue, b"z": SortedSetValue}


class World:
    """A `Db` and its model. The first letter of each key gives its type."""

    def __init__(self, path: Path, rng: random.Random, tunables: Tunables) -> None:
        self.tunables = tunables
        self.path = path
        self.rng = rng
        self.model: dict[bytes, Any] = {}
        self.index = 0
        self.open()

    def open(self) -> None:
        file_bytes = self.rng.choice((30_000, 1 << 20))
        self.engine = open_test_engine(self.path, tunables=self.tunables, segment_bytes=file_bytes)
        self.db = Db(self.engine)
        self.db.now_ms = 1_700_000_000_000
        self.db.pages.limit(self.rng.choice((1 << 10, 1 << 14, 1 << 28)))

    @contextmanager
    def run(self) -> Iterator[None]:
        """Opens a transaction. One in ten is discarded."""
        before = {key: value.copy() for key, value in self.model.items()}
        self.db.begin()
        yield
        changes = self.db.end()
        columns = changes.batch.columns()
        if self.rng.random() < 0.1:
            self.model = before
            self.db.pages.forget()
            return
        self.index += 1
        self.db.append(self.index, 1, self.db.now_ms, columns, changes)

    def change(self, text: bytes, number: int) -> None:
        rng, db = self.rng, self.db
        letter = rng.choice((b"h", b"l", b"s", b"z"))
        key = letter + b"%d" % rng.randrange(2)
        if rng.random() < 0.05:
            assert db.set_expiry(key, rng.choice((0, db.now_ms + 1))) == (key in self.model)
        value = db.changing(KINDS[letter], key)
        if rng.random() < 0.2:
            return
        if rng.random() < 0.003:
            assert db.delete(key) == (self.model.pop(key, None) is not None)
        elif isinstance(value, ListValue):
            self._change_list(key, value, text)
        elif isinstance(value, SetValue):
            members = self.model.setdefault(key, set())
            if rng.random() < 0.6:
                assert value.add(text) == (text not in members)
                members.add(text)
            else:
                assert value.pop(text) == (True if text in members else None)
                members.discard(text)
        else:
            fields = self.model.setdefault(key, {})
            new: Any = float(number % 7) if letter == b"z" else text * (number % 5)
            if rng.random() < 0.6:
                assert value.put(text, new) == (text not in fields)
                fields[text] = new
            else:
                assert value.pop(text) == fields.pop(text, None)
        if not self.model.get(key, True):
            del self.model[key]

    def _change_list(self, key: bytes, value: ListValue, text: bytes) -> None:
        rng, items = self.rng, self.model.setdefault(key, [])
        if rng.random() < 0.02:
            positions = [position for position in reversed(range(len(items))) if rng.random() < 0.1]
            value.remove(positions)
            for position in positions:
                del items[position]
            return
        if rng.random() < 0.005:
            start, stop = sorted((rng.randrange(len(items) + 1), rng.randrange(len(items) + 1)))
            value.keep(start, stop)
            items[:] = items[start:stop]
            return
        start = rng.choice((0, len(items), rng.randrange(len(items) + 1)))
        removed = rng.choice((0, 0, 0, 1, len(items) // 2)) if rng.random() < 0.5 else 0
        new = [text] * rng.choice((0, 1, 1, 2, 9))
        removed = min(removed, len(items) - start)
        if new or removed:
            value.splice(start, removed, new)
            items[start : start + removed] = new

    def check(self) -> None:
        db = self.db
        assert sorted(db.keys) == sorted(self.model)
        for key, expected in self.model.items():
            value = db.collection(KINDS[key[:1]], key)
            assert value is not None
            assert len(value) == len(expected)
            at = self.rng.randrange(len(expected))
            if isinstance(value, ListValue):
                assert list(value) == expected
                assert value.slice(at, at + 9) == expected[at : at + 9]
                same = [position for position, item in enumerate(expected) if item == expected[at]]
                assert list(value.find(expected[at], at + 1)) == [position for position in same if position <= at]
                found = value.find(expected[at], len(expected) - at, backwards=True)
                assert list(found) == [position for position in reversed(same) if position >= at]
            elif isinstance(value, SetValue):
                assert sorted(value.fields()) == sorted(expected)
                assert value.pick(self.rng) in expected
            else:
                assert dict(value.items()) == expected
                assert {field for field, _ in walk(value)} == set(expected)
            if isinstance(value, SortedSetValue):
                order = sorted((score, member) for member, score in expected.items())
                assert value.slice(at, at + 9) == [(member, score) for score, member in order[at : at + 9]]
                assert value.position(order[at]) == at

    def sweep(self) -> None:
        """Removes the leftover parts of deleted collections."""
        for found in Orphans(self.db.wait_for_engine()).find():
            self.db.begin()
            remove_orphans(self.db, found)
            changes = self.db.end()
            self.index += 1
            self.db.append(self.index, 1, self.db.now_ms, changes.batch.columns(), changes)

    def count_parts(self) -> int:
        """Returns the expected number of records in addition to those of the keys."""
        count = 0
        for root in map(self.db.pages.applied, self.model):
            if isinstance(root, Root):
                count += 1 + sum(self._below(root, top, order) for order, top in enumerate(root.tops))
        return count

    def _below(self, root: Root, node: TreeNode, order: int) -> int:
        if not node.height:
            return len(node)
        children = [self.db.pages.child(root, order, node, at) for at in range(len(node))]
        return len(node) + sum(self._below(root, child, order) for child in children if isinstance(child, TreeNode))


def walk(value: HashValue | SortedSetValue) -> list[tuple[bytes, Any]]:
    cursor, found = value.scan(0, 3)
    while cursor:
        cursor, more = value.scan(cursor, 3)
        found += more
    return found


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(12))
def test_collections_match_the_model(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    world, width = World(tmp_path, rng, Tunables(**random_page_limits(rng))), rng.choice((20, 300, 2000))
    for step in range(1500):
        with world.run():
            for _ in range(rng.choice((1, 1, 3, 30))):
                world.change(b"%d" % rng.randrange(width), step)
        if rng.random() < 0.05:
            world.check()
        if rng.random() < 0.01:
            world.engine.merge()
        if rng.random() < 0.01:
            world.engine.close()
            world.open()
    world.check()
    world.sweep()
    assert len(world.engine.buckets[PAGES_BUCKET]) == world.count_parts()
    world.engine.close()


def test_part_numbers_are_never_reused(tmp_path: Path) -> None:
    """A part deep in the tree splits while the item count stays the same, so nothing else in the root changes."""
    world = World(tmp_path, random.Random(1), Tunables(page_items_max=4, root_page_bytes_max=600))
    fields = {b"%d" % number: b"v" for number in range(300)}
    with writing(world.db):
        world.db.set_collection(HashValue, b"h", fields)
    last = 0
    for number in range(300, 600):
        with writing(world.db):
            value = world.db.changing(HashValue, b"h")
            root, new = value.root, b"%d" % number
            assert isinstance(root, Root)
            path, page = value._descend(0, crc32(new))
            pages_beside = [world.db.pages.child(root, 0, path[-1][0], at) for at in range(len(path[-1][0]))]
            other = next((each for each in pages_beside if each is not page and len(each) > 2), None)
            if len(path) > 1 and len(page) == 4 and isinstance(other, Fields):
                gone = next(iter(other.data))
                assert value.pop(gone) == fields.pop(gone)
                fields[new] = b"v"
                assert value.put(new, b"v")
        world.db.pages = page_cache.PageCache(world.engine)
        root = world.db.changing(HashValue, b"h").root
        assert isinstance(root, Root)
        last = max(last, *(parse_page_key(key)[1] for key in world.engine.buckets[PAGES_BUCKET]))
        assert root.last == last
    assert dict(world.db.changing(HashValue, b"h").items()) == fields
    world.engine.close()
