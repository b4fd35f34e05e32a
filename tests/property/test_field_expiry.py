"""Checks hash field expiry against a plain Python model.

Random changes run while time advances, in transactions that are applied or discarded, with merges, restarts, and pages
small enough to make the trees deep.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from respkv.commands.keys.keys import expire_keys
from respkv.constants.tunables import Tunables
from respkv.keyspace.collections.hashes import HashValue
from respkv.keyspace.db import Db
from respkv.keyspace.system import TIMERS_BUCKET
from respkv.keyspace.values import ReadNeedsLog
from tests.support.engines import open_test_engine, random_page_limits

KEYS = [b"a", b"b", b"c"]
Model = dict[bytes, dict[bytes, tuple[bytes, int]]]
"""Of each hash the fields, with their values and when they expire (0: never)."""


class World:
    def __init__(self, path: Path, rng: random.Random, tunables: Tunables) -> None:
        self.tunables = tunables
        self.path = path
        self.rng = rng
        self.model: Model = {}
        self.index = 0
        self.now_ms = 1_700_000_000_000
        self.open()

    def open(self) -> None:
        self.engine = open_test_engine(
            self.path, tunables=self.tunables, segment_bytes=self.rng.choice((30_000, 1 << 20))
        )
        self.db = Db(self.engine)

    @contextmanager
    def run(self) -> Iterator[None]:
        """Opens a transaction. One in ten is discarded."""
        self.forget_expired()
        before = {key: dict(fields) for key, fields in self.model.items()}
        self.db.now_ms = self.now_ms
        self.db.begin()
        yield
        self.model = {key: fields for key, fields in self.model.items() if fields}
        changes = self.db.end()
        columns = changes.batch.columns()
        if self.rng.random() < 0.1:
            self.model = before
            self.db.pages.forget()
            return
        self.index += 1
        self.db.append(self.index, 1, self.now_ms, columns, changes)

    def forget_expired(self) -> None:
        for fields in self.model.values():
            for name in [name for name, (_, at_ms) in fields.items() if 0 < at_ms <= self.now_ms]:
                del fields[name]
        self.model = {key: fields for key, fields in self.model.items() if fields}

    def change(self, name: bytes) -> None:
        rng, db, key = self.rng, self.db, self.rng.choice(KEYS)
        value, fields = db.changing(HashValue, key, whole=rng.random() < 0.5), self.model.setdefault(key, {})
        at_ms = self.now_ms + rng.choice((1, 50, 1000, 60_000))
        text, before = name * rng.randrange(5), fields.get(name)
        action = rng.random()
        if action < 0.3:
            assert value.put(name, text) == (before is None)
            fields[name] = text, 0
        elif action < 0.4:
            value.replace(name, text)
            fields[name] = text, before[1] if before else 0
        elif action < 0.75 and before:
            at_ms = rng.choice((0, at_ms, at_ms))
            value.expire(name, at_ms)
            fields[name] = before[0], at_ms
        elif action < 0.98:
            assert value.pop(name) == (before and before[0])
            fields.pop(name, None)
        elif db.exists(key):
            self.change_all(key)

    def change_all(self, key: bytes) -> None:
        rng, db, other = self.rng, self.db, self.rng.choice(KEYS)
        if rng.random() < 0.2:
            db.delete(key)
            self.model[key] = {}
        elif rng.random() < 0.1:
            db.set_string(key, b"x")
            db.delete(key)
            self.model[key] = {}
        elif other != key and rng.random() < 0.5:
            db.rename(key, other)
            self.model[other] = self.model.pop(key)
        elif other != key:
            db.copy(key, other)
            self.model[other] = dict(self.model[key])

    def ring(self) -> None:
        """Runs active field expiry, as the leader does about ten times per second."""
        due = self.db.wait_for_engine().deadlines.due(self.now_ms, 100)
        if due:
            with self.run():
                expire_keys(self.db, due)

    def check(self) -> None:
        self.forget_expired()
        for key in KEYS:
            expected = self.model.get(key, {})
            value = self.db.collection(HashValue, key)
            assert (0 if value is None else len(value)) == len(expected)
            if value is not None:
                assert dict(value.items()) == {name: text for name, (text, _) in expected.items()}
                assert {name: value.expire_at_ms(name) for name in expected} == {
                    name: at_ms for name, (_, at_ms) in expected.items()
                }
                assert dict(value.expiries()) == {name: at_ms for name, (_, at_ms) in expected.items() if at_ms}

    def check_single_fields(self) -> None:
        """Checks that live fields are readable while expired ones await removal."""
        for key, fields in self.model.items():
            value = self.db.collection(HashValue, key, whole=False)
            assert value is not None
            assert {name: value.get(name) for name in fields} == {name: text for name, (text, _) in fields.items()}


@pytest.mark.sample(2)
@pytest.mark.parametrize("seed", range(12))
def test_fields_exist_until_they_expire(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    tunables = Tunables(**random_page_limits(rng), expiry_step_fields=rng.choice((100, 30_000)))
    world, width = World(tmp_path, rng, tunables), rng.choice((20, 300))
    slow_reads = 0
    for _ in range(800):
        world.now_ms += rng.choice((0, 0, 1, 10, 100, 3000))
        with world.run():
            for _ in range(rng.choice((1, 1, 3, 30))):
                world.change(b"%d" % rng.randrange(width))
            if rng.random() < 0.1:
                world.check()
        if rng.random() < 0.3:
            world.ring()
        world.now_ms += rng.choice((0, 1, 100))
        world.db.now_ms = world.now_ms
        try:
            world.check()
        except ReadNeedsLog:
            slow_reads += 1
            world.check_single_fields()
        if rng.random() < 0.02:
            world.engine.merge()
        if rng.random() < 0.02:
            world.engine.close()
            world.open()
    assert 0 < slow_reads < 700
    with world.run():
        world.check()
    world.now_ms += 100_000
    while world.db.wait_for_engine().deadlines.due(world.now_ms, 1):
        world.ring()
    assert not world.engine.buckets[TIMERS_BUCKET]
    world.db.now_ms = world.now_ms
    world.check()
    world.engine.close()
