"""Checks a stream against a plain Python model under random changes, merges and restarts, with deep page trees."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from respkv.constants.tunables import Tunables
from respkv.keyspace.collections.streams import ID_MAX, Consumer, Pending, StreamValue
from respkv.keyspace.db import Db
from tests.support.engines import open_test_engine, random_page_limits
from tests.support.one_shard import writing

KEY = b"s"


def entry_id(number: int) -> bytes:
    return number.to_bytes(16, "big")


class World:
    """A stream and its model: `entries` maps ids to fields, and `pending` maps ids to consumers."""

    def __init__(self, path: Path, rng: random.Random, tunables: Tunables) -> None:
        self.tunables = tunables
        self.path, self.rng = path, rng
        self.entries: dict[bytes, list[bytes]] = {}
        self.pending: dict[bytes, bytes] = {}
        self.last = 0
        self.open()
        with writing(self.db):
            self.db.changing(StreamValue, KEY).make_group(b"g", entry_id(0), 0)

    def open(self) -> None:
        self.engine = open_test_engine(
            self.path, tunables=self.tunables, segment_bytes=self.rng.choice((30_000, 1 << 20))
        )
        self.db = Db(self.engine)
        self.db.pages.limit(self.rng.choice((1 << 14, 1 << 28)))

    @property
    def stream(self) -> StreamValue:
        stream = self.db.collection(StreamValue, KEY)
        assert stream is not None
        return stream

    def change(self) -> None:
        rng, stream = self.rng, self.stream
        group = stream.group(b"g")
        assert group is not None
        chance = rng.random()
        any_id = entry_id(rng.randrange(self.last + 2))
        if chance < 0.6:
            self.last += rng.randrange(1, 4)
            fields = [b"f", b"%d" % self.last * rng.randrange(5)]
            stream.add(entry_id(self.last), fields)
            self.entries[entry_id(self.last)] = fields
        elif chance < 0.75:
            assert stream.delete(any_id) == (self.entries.pop(any_id, None) is not None)
        elif chance < 0.76:
            count = rng.randrange(len(self.entries) // 2 + 2)
            assert stream.trim(count) == min(count, len(self.entries))
            for found in sorted(self.entries)[:count]:
                del self.entries[found]
        elif chance < 0.9:
            name = b"c%d" % rng.randrange(3)
            stream.set_consumer(group, Consumer(name, 1, 2))
            stream.set_pending(group, Pending(any_id, name, self.last, 1))
            self.pending[any_id] = name
        else:
            assert stream.acknowledge(group, any_id) == (self.pending.pop(any_id, None) is not None)

    def check(self) -> None:
        rng, stream = self.rng, self.stream
        group = stream.group(b"g")
        assert group is not None
        ids = sorted(self.entries)
        assert len(stream) == len(ids)
        assert stream.last_id == entry_id(self.last)
        assert [(each.id, each.fields) for each in stream.entries()] == [(each, self.entries[each]) for each in ids]
        start, end = sorted(entry_id(rng.randrange(self.last + 2)) for _ in range(2))
        between = [each for each in ids if start <= each <= end]
        assert [each.id for each in stream.entries(start, end)] == between
        assert [each.id for each in stream.entries_backwards(start, end)] == between[::-1]
        assert stream.count_before(start) == sum(each < start for each in ids)
        assert [(each.id, each.consumer) for each in stream.pending(group)] == sorted(self.pending.items())
        assert list(stream.groups()) == [group]


@pytest.mark.sample(2)
@pytest.mark.parametrize("seed", range(6))
def test_a_stream_matches_the_model(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    world = World(tmp_path, rng, Tunables(**random_page_limits(rng)))
    for _ in range(400):
        with writing(world.db):
            for _ in range(rng.choice((1, 1, 3, 30))):
                world.change()
        if rng.random() < 0.05:
            world.check()
        if rng.random() < 0.01:
            world.engine.merge()
        if rng.random() < 0.01:
            world.engine.close()
            world.open()
    world.check()
    with writing(world.db):
        group = world.stream.group(b"g")
        assert group is not None
        pending = [each for each, consumer in world.pending.items() if consumer == b"c1"]
        assert world.stream.delete_consumer(group, b"c1") == len(pending)
        world.stream.delete_group(group)
        assert world.stream.trim(1 << 60) == len(world.entries)
        assert not list(world.stream.pending(group, end=ID_MAX))
    assert list(world.stream.entries()) == [] == list(world.stream.groups())
    world.engine.close()
