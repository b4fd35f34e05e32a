"""Checks the keydir against a model, with limits at which a few keys are packed, split and loaded in bulk."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from respkv.constants.tunables import Tunables
from respkv.storage.bitcask import loading
from respkv.storage.bitcask.bitcask import Bitcask
from respkv.storage.bitcask.chain import extended
from respkv.storage.bitcask.check import check
from respkv.storage.bitcask.hint import Hint
from respkv.storage.bitcask.keydir import NUMBER_SHIFT, Keydir, locate
from respkv.storage.bitcask.loading import KeydirLoader
from respkv.storage.bitcask.packed import PackedTable
from respkv.storage.bitcask.packed_leaf import SIGNATURE_MASK
from respkv.storage.bitcask.table import Positions, leaves_of
from respkv.storage.delta import expiry_of, flagged
from respkv.storage.engine import hash_of
from respkv.storage.record import CLEAR_FIELD, DELETING_TYPES, TOMBSTONE_FIELD, Record
from tests.support.casks import is_abandoned_maintenance, packed_count
from tests.support.engine_data import entry, frozen_contents, run
from tests.support.seeds import seeds

BUCKETS, GROUPS = 4, [range(2), range(2, 4)]
ALL = range(BUCKETS)


def tiny_tunables(rng: random.Random) -> Tunables:
    return Tunables(
        keydir_dict_keys_max=rng.choice((0, 6, 4096)),
        keydir_unpacked_keys_max=rng.choice((0, 20)),
        keydir_small_table_keys=rng.choice((0, 3)),
        keydir_packed_leaf_keys_max=rng.choice((1, 4, 30)),
        keydir_chunk_records=rng.choice((1, 50, 300, 1 << 18)),
        deadline_block_buckets=2,
        deadline_small_leaf_keys=rng.choice((0, 2)),
        deadline_front_keys_max=4,
        large_string_bytes=30,
        string_deltas_max=4,
        delta_cost_bytes=0,
        maintenance_slice_records=5,
    )


def some_keys(rng: random.Random) -> list[bytes]:
    """Returns keys of which some are prefixes of others, and some share a signature."""
    signature = hash(b"0") & SIGNATURE_MASK
    twins = (key for number in range(1 << 30) if hash(key := b"t%d" % number) & SIGNATURE_MASK == signature)
    return [b"", next(twins), next(twins), *(b"%d" % number for number in range(rng.choice((5, 40, 150))))]


def bucket_of(key: bytes) -> int:
    return int(key) % BUCKETS if key.isdigit() else 0


class Store:
    """A Bitcask, its model, and the scans and frozen views that are in progress."""

    def __init__(self, path: Path, rng: random.Random) -> None:
        self.path, self.rng, self.keys = path, rng, some_keys(rng)
        self.model: dict[bytes, Record] = {}
        self.now_ms = 100
        self.open()

    def open(self) -> None:
        self.cask = Bitcask(
            self.path,
            buckets=BUCKETS,
            bucket_of=bucket_of,
            groups=GROUPS,
            segment_bytes=4096,
            tunables=tiny_tunables(self.rng),
        )
        self.scanning: tuple[Iterator, set[bytes], Counter] | None = None
        self.frozen = None

    def reopen(self) -> None:
        self.freeze(again=False)
        entries = {key: self.cask.stored_bytes(key) for key in self.model}
        self.cask.close()
        self.open()
        assert {key: self.cask.stored_bytes(key) for key in self.model} == entries

    def write(self) -> None:
        rng, model = self.rng, self.model
        kinds = rng.choice((["put"], ["put"], ["delete"], ["expire"], ["patch"], ["put", "delete", "expire", "patch"]))
        with entry(self.cask) as batch:
            for key in rng.sample(self.keys, min(len(self.keys), rng.choice((1, 3, 40)))):
                kind, expire_ms = rng.choice(kinds), rng.choice((0, self.now_ms + rng.randrange(-5, 60)))
                if kind == "delete":
                    batch.delete(key)
                    model.pop(key, None)
                elif kind == "put" or key not in model:
                    model[key] = Record(1, expire_ms, rng.randbytes(40))
                    batch.put(key, model[key].value, expire_ms=expire_ms)
                elif kind == "expire":
                    batch.expire(key, expire_ms)
                    model[key] = model[key]._replace(expire_ms=expire_ms)
                else:
                    batch.patch(key).write(0, byte := rng.randbytes(1))
                    model[key] = model[key]._replace(value=byte + model[key].value[1:])

    def delete(self, keys: list[bytes]) -> None:
        with entry(self.cask) as batch:
            for key in keys:
                assert batch.delete(key)
                del self.model[key]

    def clear(self) -> None:
        key = self.rng.choice(self.keys)
        group = self.cask.group_of(key) if key else ALL
        with entry(self.cask) as batch:
            batch.clear(key)
        self.model = {key: record for key, record in self.model.items() if bucket_of(key) not in group}

    def expire(self) -> None:
        self.now_ms += self.rng.randrange(-3, 10)
        due = {key for key, record in self.model.items() if 0 < record.expire_ms <= self.now_ms}
        deadlines = self.cask.deadlines
        found = deadlines.due(self.now_ms, 5)
        assert (len(found), set(found) <= due) == (min(5, len(due)), True)
        assert sorted(key for keys in deadlines.due_in(ALL, self.now_ms) for key in keys) == sorted(due)
        self.delete(found)

    def evict(self) -> None:
        size, expiring = self.rng.randrange(1, 12), {key for key, record in self.model.items() if record.expire_ms}
        volatile, found = self.cask.deadlines.sample(size, self.rng), self.cask.sample(ALL, size, self.rng)
        assert len(set(volatile) & expiring) == len(volatile) == min(size, len(expiring))
        assert len(set(found)) == min(size, len(self.model))
        assert sorted(self.cask.key_at(ALL, position) for position in range(len(self.model))) == sorted(self.model)
        self.delete(found[:3])

    def scan(self) -> None:
        """Takes one step of a scan, between whose steps anything else may happen."""
        if self.scanning is None:
            self.scanning = self.cask.scan(ALL), set(self.model), Counter()
        parts, throughout, seen = self.scanning
        if (part := next(parts, None)) is not None:
            seen.update(list(part[1]))
            return
        assert {key: seen[key] for key in throughout} == dict.fromkeys(throughout, 1)
        self.scanning = None

    def resume_scan(self) -> None:
        """A cursor of SCAN is a bucket and a hash."""
        bucket, first_hash = self.rng.choice(ALL), self.rng.getrandbits(64)
        parts = [sorted(map(hash_of, keys)) for _, keys in self.cask.scan(range(bucket, bucket + 1), first_hash)]
        hashes = [each for part in parts for each in part if each >= first_hash]
        stored = [hash_of(key) for key in self.model if bucket_of(key) == bucket]
        assert hashes == sorted(each for each in stored if each >= first_hash)

    def freeze(self, *, again: bool = True) -> None:
        if self.frozen is not None:
            assert frozen_contents(self.frozen[0]) == self.frozen[1]
        self.frozen = (self.cask.freeze(ALL), dict(self.model)) if again else None

    def maintain(self) -> None:
        if self.rng.random() < 0.3:
            self.cask.reclaim()
        run(job for job, _ in zip(self.cask.maintain(), range(self.rng.randrange(30)), strict=False))

    def verify(self) -> None:
        cask, model = self.cask, self.model
        if self.scanning is not None:
            self.scanning[1].intersection_update(model)
        assert (sorted(cask), len(cask)) == (sorted(model), len(model))
        for key in self.rng.sample(self.keys, 8):
            assert (cask.get(key), cask.stored_expiry(key)) == (model.get(key), model[key][1] if key in model else None)
        assert cask.expires == {key: record.expire_ms for key, record in model.items() if record.expire_ms}
        assert cask.expiring_count_in(GROUPS[1]) == sum(bucket_of(key) in GROUPS[1] for key in cask.expires)
        assert packed_count(cask) == sum(len(table) for table in cask.buckets if isinstance(table, PackedTable))
        assert cask.measure_data() == sum(map(cask.stored_bytes, model))


STEPS = {
    Store.write: 30, Store.expire: 8, Store.evict: 4, Store.scan: 15, Store.resume_scan: 3, Store.freeze: 3,
    Store.maintain: 10, Store.reopen: 2, Store.clear: 0.5,
}  # fmt: skip


@pytest.mark.sample(2, release=40)
@pytest.mark.parametrize("seed", seeds(quick=4, total=200))
def test_a_bitcask_agrees_with_a_dict_however_its_keydir_is_packed(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    store = Store(tmp_path, rng)
    for step in rng.choices(list(STEPS), list(STEPS.values()), k=300):
        step(store)
        store.verify()
    store.freeze(again=False)
    assert {key: store.cask.get(key) for key in store.cask} == store.model
    store.cask.close()
    findings = check(tmp_path, buckets=BUCKETS, bucket_of=bucket_of, groups=GROUPS)
    assert [finding for finding in findings if not is_abandoned_maintenance(finding)] == []
    store.open()
    with store.cask:
        assert {key: store.cask.get(key) for key in store.cask} == store.model


def load(keydir: Keydir, files: list[list[tuple[bytes, int]]]) -> None:
    """Loads files of (key, field). Record n of a file is at offset n + 1."""
    loader = KeydirLoader(keydir, lambda: None)
    for number, rows in enumerate(files):
        hint = Hint()
        for row, (key, field) in enumerate(rows):
            hint.add(DELETING_TYPES.get(field, 1), field, key, 1 + row, 99)
        hint.apply(loader, number)
    loader.finish()


@pytest.mark.parametrize("seed", seeds(quick=10, total=300))
def test_loading_any_records_gives_the_keydir_of_applying_them_one_by_one(seed: int, monkeypatch) -> None:
    """Unlike a writer's, these include deltas without a base, and far more dead records than live ones."""
    if seed % 2:
        monkeypatch.setattr(loading, "_import_bulk_loader", lambda: None)
    rng = random.Random(seed)
    keys, weights = some_keys(rng), [10, 10, rng.choice((0, 3)), rng.choice((0, 0.02)), rng.choice((0, 10, 200))]

    def record() -> tuple[bytes, int]:
        delta = flagged(rng.choice((0, 77)), joined=rng.random() < 0.1, empty=rng.random() < 0.6)
        [field] = rng.choices((0, rng.randrange(1, 99), TOMBSTONE_FIELD, CLEAR_FIELD, delta), weights)
        return rng.choice(keys[field == CLEAR_FIELD :]), field

    files = [[record() for _ in range(rng.choice((0, 30, 2500)))] for _ in range(4)]
    keydir, entries, expiries = Keydir(BUCKETS, bucket_of, groups=GROUPS, tunables=tiny_tunables(rng)), {}, {}
    load(keydir, files)
    for number, rows in enumerate(files):
        for row, (key, field) in enumerate(rows):
            location = number << NUMBER_SHIFT | locate(0, 1 + row, 99)
            if field == CLEAR_FIELD:
                entries = {each: at for each, at in entries.items() if bucket_of(each) not in keydir.group_of(key)}
            elif field == TOMBSTONE_FIELD:
                entries.pop(key, None)
            elif field >= 0 or key in entries:
                entries[key] = location if field >= 0 else extended(entries[key], location, field)
                expiries[key] = expiry_of(field)
    expiries = {key: expiries[key] for key in entries if expiries[key]}
    assert {key: at for table in keydir.buckets for key, at in table.items()} == entries
    assert {key: at_ms for table in keydir.deadlines.tables for key, at_ms in table.items()} == expiries
    due = sorted(key for found in keydir.deadlines.due_in(ALL, 50) for key in found)
    assert (due, keydir.deadlines.count) == (sorted(key for key in expiries if expiries[key] <= 50), len(expiries))


@pytest.mark.parametrize("cleared", [b"", b"old"], ids=["all keys", "one group"])
def test_a_clear_removes_the_earlier_chunks_without_numpy(cleared: bytes, monkeypatch) -> None:
    monkeypatch.setattr(loading, "_import_bulk_loader", lambda: None)
    keydir = Keydir(1, None, groups=[range(1)], tunables=Tunables(keydir_chunk_records=1))
    load(keydir, [[(b"old", 5)], [(cleared, CLEAR_FIELD), (b"new", 0)]])
    assert (list(keydir), keydir.deadlines.count) == ([b"new"], 0)


@pytest.mark.parametrize("is_loaded", [False, True], ids=["maintenance", "start"])
def test_only_a_keydir_with_many_keys_is_packed(tmp_path: Path, is_loaded: bool) -> None:
    options = {"buckets": 4, "tunables": Tunables(keydir_unpacked_keys_max=200, keydir_chunk_records=50)}
    for count, expected in ((200, 0), (200, 0), (201, 201)):
        with Bitcask(tmp_path, **options) as cask:
            with entry(cask) as batch:
                for number in range(count):
                    batch.put(b"%d" % number, b"v")
            assert not packed_count(cask)
            if not is_loaded:
                run(cask.maintain())
                assert packed_count(cask) == expected
        with Bitcask(tmp_path, **options) as cask:
            assert packed_count(cask) == expected


def test_tables_that_are_cleared_during_the_packing_are_not_packed() -> None:
    keydir = Keydir(4, None, tunables=Tunables(keydir_unpacked_keys_max=10))
    for key in (b"%d" % number for number in range(4000)):
        keydir.put(keydir.bucket_of(key), key, 99, 0)
    packing = keydir.pack()
    next(packing)
    keydir.clear()
    list(packing)
    assert set(map(type, keydir.buckets)) == {dict}


def test_a_leaf_of_long_keys_stays_small() -> None:
    written, loaded = (Keydir(1, None, tunables=Tunables(keydir_dict_keys_max=9, keydir_chunk_records=1)) for _ in "12")
    keys = [b"%065000d" % number for number in range(80)]
    written.put_all([0] * 80, keys, [99] * 80)
    load(loaded, [[(key, 0) for key in keys]])
    for keydir in (written, loaded):
        assert sorted(keydir) == keys
        assert max(map(len, leaves_of(keydir.buckets))) <= 17


def test_every_packed_key_is_sampled_equally_often() -> None:
    keydir = Keydir(3, None, tunables=Tunables(keydir_dict_keys_max=5, keydir_packed_leaf_keys_max=16))
    keys, rng = [b"%d" % number for number in range(120)], random.Random(1)
    keydir.put_all([0] * 90 + [1] * 27 + [2] * 3, keys, [99] * 120, [5, 0] * 60)
    keydir.delete_all([0] * 20, keys[:20])
    for tables, stored in ((keydir.buckets, keys[20:]), (keydir.deadlines.tables, keys[20::2])):
        counts = Counter(key for _ in range(1000) for key in Positions(tables).sample(len(stored) // 5, rng))
        assert set(counts) == set(stored)
        assert 140 < min(counts.values()) < max(counts.values()) < 260
