"""Checks Bitcask against a dictionary model.

After a power loss, the state must be that of a commit no older than the last sync.
"""

from __future__ import annotations

import contextlib
import os
import random
import shutil
import tempfile
from pathlib import Path

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from respkv.storage import delta as delta_format
from respkv.storage.batch import Batch, Patch
from respkv.storage.bitcask import chain
from respkv.storage.bitcask.bitcask import Bitcask
from respkv.storage.bitcask.check import check
from respkv.storage.cache import MEDIUM_BYTES_MAX
from respkv.storage.columns import SIZE_MASK
from respkv.storage.record import Columns, Record, encode_puts
from tests.support.casks import abandon, is_abandoned_maintenance
from tests.support.fault_disk import PowerLossDisk, ProcessDied
from tests.support.write_scenario import LARGE_BYTES, LAYOUT, State, WriteScenario, contents, open_cask

Shape = dict[bytes, list[int]]


def shape(cask: Bitcask) -> Shape:
    """Returns the sizes of the live records of each key."""
    return {key: [link & SIZE_MASK for link in chain.links(cask.buckets[cask.bucket_of(key)][key])] for key in cask}


# --- power loss at every call of a fixed scenario


def _begin(root: Path, seed: int = 0) -> WriteScenario:
    return WriteScenario(root, PowerLossDisk(root, random.Random(seed)))


def _lose_power(disk: PowerLossDisk) -> None:
    disk.close_all()
    disk.lose_power(keeps_some=disk.rng.random() < 0.75)


def _check_power_loss(scenario: WriteScenario) -> None:
    """Asserts that the log opens to an earlier state and works, even after more power losses during recovery."""
    disk = scenario.disk
    abandon(scenario.cask)
    _lose_power(disk)
    for _ in range(2):
        try:
            with disk.die_after(disk.rng.randint(0, 6)):
                abandon(open_cask(scenario.path, disk))
        except ProcessDied:
            _lose_power(disk)
    cask = open_cask(scenario.path, disk)
    assert cask.applied >= scenario.synced
    assert contents(cask) == scenario.states[cask.applied]
    cask.put(b"more", b"1")
    cask.merge()
    assert contents(cask) == scenario.states[cask.applied - 1] | {b"more": Record(1, 0, b"1")}
    cask.close()
    assert [one for one in check(scenario.path, **LAYOUT) if one.kind != "leftover"] == []
    shutil.rmtree(scenario.root)


@pytest.mark.sample(1)
@pytest.mark.parametrize("part", range(4))
def test_power_loss_at_any_call_recovers_a_committed_state(tmp_path: Path, part: int) -> None:
    whole = _begin(tmp_path / "whole")
    calls = whole.disk.record()
    whole.run()
    assert len(calls) > 150
    for at in range(part, len(calls), 4):
        scenario = _begin(tmp_path / str(at), seed=at)
        with pytest.raises(ProcessDied), scenario.disk.die_after(at):
            scenario.run()
        _check_power_loss(scenario)


def test_power_loss_while_the_first_file_is_created_leaves_a_log_that_opens(tmp_path: Path) -> None:
    """A torn header of the first file counts as corruption. One outcome per call, as above, would rarely produce it."""
    for seed in range(120):
        scenario = _begin(tmp_path / str(seed), seed)
        with pytest.raises(ProcessDied), scenario.disk.die_after(seed % 8):
            scenario.run()
        _check_power_loss(scenario)


@pytest.mark.sample(2)
@pytest.mark.parametrize("part", range(4))
def test_writes_dropped_by_a_failed_sync_are_durable_after_reopening(tmp_path: Path, part: int) -> None:
    whole = _begin(tmp_path / "whole")
    syncs = whole.disk.record("sync")
    whole.run()
    assert len(syncs) > 40
    for at in range(part, len(syncs), 4):
        scenario = _begin(tmp_path / str(at), seed=at)
        disk = scenario.disk
        disk.fail("sync", skip=at, times=1)
        with pytest.raises(OSError, match="Input/output error"):
            scenario.run()
        abandon(scenario.cask)
        cask = scenario.cask = open_cask(scenario.path, disk)
        assert contents(cask) == scenario.states[cask.applied]
        assert scenario.synced <= cask.applied == cask.synced
        scenario.synced = cask.synced
        with contextlib.suppress(ProcessDied), disk.die_after(disk.rng.randint(0, 12)):
            cask.merge()
        _check_power_loss(scenario)


# --- random scenarios


SHORT = [b"", b"a", b"b", b"key:1", b"key:2", b"key:3", b"long" * 20]
# From about this key size on, a location does not encode the record size.
KEYS = st.sampled_from([*SHORT, b"k" * 4074, b"k" * 4075])
VALUES = st.one_of(st.binary(max_size=40), st.integers(0, 5000).map(lambda size: b"v" * size))
EXPIRIES = st.sampled_from([0, 0, 0, 1, 1 << 40, delta_format.EXPIRY_MAX, delta_format.EXPIRY_MAX + 1, (1 << 63) - 1])
Change = tuple[list[tuple[float, bytes]], int]
CHANGES = st.tuples(st.lists(st.tuples(st.floats(0, 1.5), st.binary(max_size=20)), max_size=3), EXPIRIES)


class BitcaskMachine(RuleBasedStateMachine):
    """Runs any sequence of commits, maintenance slices, power losses, reopens and snapshots."""

    def __init__(self) -> None:
        super().__init__()
        self.root = Path(tempfile.mkdtemp(prefix="bitcask-"))
        self.generation = 0
        self.model: State = {}
        self.states: dict[int, tuple[State, Shape]] = {0: ({}, {})}
        self._open(self.root / "0")

    def _open(self, root: Path) -> None:
        self.here = root
        self.disk = PowerLossDisk(root)
        self.cask = open_cask(root / "log", self.disk)

    def _committed(self) -> None:
        self.states[self.cask.applied] = dict(self.model), shape(self.cask)

    @initialize(number=st.integers(0, 40))
    def start_with_some_keys(self, number: int) -> None:
        for one in range(number):
            self.cask.put(b"start:%d" % one, b"x" * one)
            self.model[b"start:%d" % one] = Record(1, 0, b"x" * one)
            self._committed()
        self.cask.put(b"long" * 20, b"x" * 1000)
        self.model[b"long" * 20] = Record(1, 0, b"x" * 1000)
        self._committed()

    @rule(
        changes=st.lists(st.tuples(KEYS, st.none() | VALUES, EXPIRIES, st.sampled_from([1, 2])), max_size=6),
        clear_at=st.none() | st.integers(0, 30),
        clears=st.lists(st.sampled_from(SHORT), min_size=1, max_size=3),
        step=st.integers(1, 3),
    )
    def commit_a_batch(
        self,
        changes: list[tuple[bytes, bytes | None, int, int]],
        clear_at: int | None,
        clears: list[bytes],
        step: int,
    ) -> None:
        batch = self.cask.batch()
        for position, (key, value, expire_ms, kind) in enumerate(changes):
            if position == clear_at:
                for one in clears:
                    batch.clear(one)
                    group = self.cask.group_of(one) if one else range(7)
                    for gone in [key for key in self.model if self.cask.bucket_of(key) in group]:
                        del self.model[gone]
            if value is None:
                assert batch.delete(key) == (self.model.pop(key, None) is not None)
            else:
                batch.put(key, value, type=kind, expire_ms=expire_ms)
                self.model[key] = Record(kind, expire_ms, value)
            assert batch.get(key) == self.model.get(key)
            assert batch.expire_of(key) == (self.model[key].expire_ms if key in self.model else 0)
        assert batch.key_count() == len(self.model)
        assert set(batch) == set(self.model)
        index = self.cask.applied + step
        self.cask.commit(batch, index, index // 10, index * 7)
        self._committed()

    @precondition(lambda self: self._large_strings())
    @rule(data=st.data(), commits=st.lists(st.lists(CHANGES, max_size=2), min_size=1, max_size=6))
    def change_large_strings(self, data: st.DataObject, commits: list[list[Change]]) -> None:
        keys = data.draw(st.lists(st.sampled_from(self._large_strings()), min_size=2, max_size=2))
        for changes in commits:
            batch = self.cask.batch()
            for key, change in zip(keys, changes, strict=False):
                self._change(batch, key, *change)
            self.cask.commit(batch, self.cask.applied + 1, 1, 1)
            self._committed()

    @precondition(lambda self: self.model)
    @rule(
        data=st.data(), expiries=st.lists(EXPIRIES.filter(lambda at_ms: at_ms <= delta_format.EXPIRY_MAX), max_size=4)
    )
    def change_expiries(self, data: st.DataObject, expiries: list[int]) -> None:
        keys = data.draw(st.lists(st.sampled_from(sorted(self.model)), min_size=4, max_size=4))
        batch = self.cask.batch()
        for key, expire_ms in zip(keys, expiries, strict=False):
            batch.expire(key, expire_ms)
            self.model[key] = self.model[key]._replace(expire_ms=expire_ms)
            assert batch.get(key) == self.model[key]
        self.cask.commit(batch, self.cask.applied + 1, 1, 1)
        self._committed()

    def _large_strings(self) -> list[bytes]:
        return [key for key, one in self.model.items() if one.type == 1 and len(one.value) >= LARGE_BYTES]

    def _change(self, batch: Batch, key: bytes, pieces: list[tuple[float, bytes]], expire_ms: int) -> None:
        """Partially updates a value. The offsets in `pieces` are fractions of its length."""
        state = batch.changes.get(key)
        patch = state if isinstance(state, Patch) else batch.patch(key)
        value = bytearray(self.model[key].value)
        patch.expire_ms = expire_ms
        for share, data in pieces:
            offset = int(share * len(value))
            patch.write(offset, data)
            value.extend(bytes(max(0, offset + len(data) - len(value))))
            value[offset : offset + len(data)] = data
        self.model[key] = Record(1, expire_ms, bytes(value))
        assert patch.length == len(value)
        if len(value) % 2:
            assert batch.get(key) == self.model[key]

    @rule(pairs=st.lists(st.tuples(KEYS, VALUES), max_size=8))
    def append_plain_puts(self, pairs: list[tuple[bytes, bytes]]) -> None:
        keys, values = [key for key, _value in pairs], [value for _key, value in pairs]
        sizes, records = encode_puts(keys, values)
        index = self.cask.applied + 1
        slots = [self.cask.bucket_of(key) for key in keys]
        self.cask.append(index, index // 10, index * 7, Columns(slots, keys, sizes, records))
        self.model |= {key: Record(1, 0, value) for key, value in pairs}
        self._committed()

    @rule(steps=st.integers(1, 60), count=st.booleans(), reclaim=st.booleans())
    def maintain(self, steps: int, count: bool, reclaim: bool) -> None:
        if count:
            self.cask._maintenance.expect_dead()
        if reclaim:
            self.cask.reclaim()
        work = self.cask.maintain()
        for _ in range(steps):
            task = next(work, None)
            if task is not None:
                task()

    @rule()
    def merge(self) -> None:
        self.cask.merge()
        assert all(file.sealed and file.hinted for file in self.cask.files[:-1])

    @rule()
    def flush(self) -> None:
        self.cask.flush()
        assert self.cask.synced == self.cask.applied

    @rule(rng=st.randoms(use_true_random=False), calls=st.integers(0, 8))
    def lose_power(self, rng: random.Random, calls: int) -> None:
        synced = self.cask.synced
        with contextlib.suppress(ProcessDied), self.disk.die_after(calls):
            self.cask.merge()
        synced = max(synced, self.cask.synced)
        abandon(self.cask)
        self.disk.rng = rng
        _lose_power(self.disk)
        self._open(self.here)
        assert synced <= self.cask.applied
        self.model = dict(self.states[self.cask.applied][0])
        assert shape(self.cask) == self.states[self.cask.applied][1]
        self.states = {index: state for index, state in self.states.items() if index <= self.cask.applied}
        assert self.cask.synced == self.cask.applied

    @rule()
    def reopen(self) -> None:
        before = self.cask.applied, self.cask.applied_term, self.cask.clock_ms, shape(self.cask)
        self.cask.close()
        assert [one for one in check(self.here / "log", **LAYOUT) if not is_abandoned_maintenance(one)] == []
        self._open(self.here)
        assert (self.cask.applied, self.cask.applied_term, self.cask.clock_ms, shape(self.cask)) == before

    @precondition(lambda self: self.cask.applied > 0)
    @rule(later=st.integers(0, 3))
    def move_to_another_directory(self, later: int) -> None:
        with self.cask.snapshot() as snapshot:
            for number in range(later):
                self.cask.put(b"later:%d" % number, b"x" * 900)
            self.cask.merge()
            self.cask.close()
            self.generation += 1
            root = self.root / str(self.generation)
            (root / "incoming").mkdir(parents=True)
            for file in snapshot.files:
                (root / "incoming" / file.name).write_bytes(os.pread(file.fd, file.length, 0))
        shutil.rmtree(self.here)
        open_cask(root / "log", PowerLossDisk(root)).close()
        Bitcask.install(root / "log", root / "incoming", PowerLossDisk(root))
        self._open(root)
        self.states = {index: state for index, state in self.states.items() if index <= self.cask.applied}

    @invariant()
    def matches_the_model(self) -> None:
        assert contents(self.cask) == self.model
        assert len(self.cask) == len(self.model)
        assert sorted(self.cask.keys_in(3)) == sorted(key for key in self.model if self.cask.bucket_of(key) == 3)
        for key, one in self.model.items():
            bucket = self.cask.bucket_of(key)
            plain = one.type == 1 and not one.expire_ms
            is_changed = self.cask.buckets[bucket][key] >= chain.CHAIN_MIN
            if len(one.value) <= MEDIUM_BYTES_MAX:  # updates can grow a string beyond the shortcut's limit
                assert self.cask.get_plain(bucket, key) == (one.value if plain else False)
                assert self.cask.get_plain(bucket, key, lambda: 0) == (one.value if one.type == 1 else False)
            long = (one.type, one.expire_ms, len(one.value)) if len(one.value) >= LARGE_BYTES else None
            assert self.cask.measure(key, bucket) == long
            assert self.cask.find(key) in ((one.value if plain else one), long)
            reading = self.cask.read_long(key, bucket, 1000)
            if reading is not None:
                assert (reading.type, reading.expire_ms, reading.value_bytes) == long
                assert b"".join(reading) == one.value
            elif len(one.value) >= 1000:
                assert one.type != 1 if is_changed else len(one.value) + len(key) + 21 < 4095

    def teardown(self) -> None:
        abandon(self.cask)
        shutil.rmtree(self.root)


BitcaskMachine.TestCase.settings = settings(
    max_examples=60 if settings.default.max_examples == 100 else settings.default.max_examples,
    stateful_step_count=25,
    deadline=None,
)
test_bitcask_is_a_dictionary_that_survives = BitcaskMachine.TestCase
