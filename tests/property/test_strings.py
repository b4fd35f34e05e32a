"""Checks partial updates of large strings against a plain bytes model.

They must match within and between transactions, after merges and restarts, and on a replica that only appends records.
"""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from respkv.constants.tunables import Tunables
from respkv.keyspace.db import NO_EXPIRY, Db
from respkv.keyspace.system import LAYOUT
from respkv.storage.bitcask.bitcask import Bitcask
from respkv.storage.record import encode_puts

KEYS = (b"a", b"b", b"c")
SIZES = (0, 1, 1023, 1024, 4095, 9000, 20_000)

Held = dict[bytes, tuple[bytes, int]]
"""Keys to values and when they expire."""


class Strings:
    """A leader and a follower. `truth` models the applied state, and `seen` the view of the open transaction."""

    def __init__(self, directory: Path, rng: Random) -> None:
        self.directory = directory
        self.rng = rng
        self.now_ms = 1000
        self.truth: Held = {}
        self.seen: Held = {}
        self.leader, self.follower = self.open("leader"), self.open("follower")

    def open(self, name: str) -> Db:
        sizes = {"segment_bytes": 200_000, "cache_bytes": 10_000}
        tunables = Tunables(string_deltas_max=6, delta_cost_bytes=50)  # so that a few changes reach every code path
        db = Db(Bitcask(self.directory / name, **LAYOUT, **sizes, merge_dead_ratio=0.1, tunables=tunables))
        db.now_ms = self.now_ms
        return db

    def run_iteration(self) -> None:
        """Runs one transaction, usually a short one, and then random events between transactions."""
        self.leader.begin()
        self.seen = self.truth.copy()
        for _ in range(self.rng.choice((1, 1, 2, 6))):
            changes = (self.write_part, self.expire, self.put, self.copy, self.remove)
            self.rng.choices(changes, (30, 6, 2, 1, 1))[0](self.rng.choice(KEYS))
            self.check(self.leader, self.seen)
        ran = self.leader.end()
        if self.rng.random() < 0.9:
            columns = ran.batch.columns()
            self.leader.append(self.leader.wait_for_engine().applied + 1, 1, self.now_ms, columns, ran)
            self.follower.append(self.follower.wait_for_engine().applied + 1, 1, self.now_ms, columns)
            self.truth = self.seen
        self.check(self.leader, self.truth)
        self.rng.choices((lambda: None, self.pass_time, self.merge, self.restart), (20, 2, 2, 2))[0]()
        self.check(self.leader, self.truth)
        self.check(self.follower, self.truth)

    # -- changes

    def write_part(self, key: bytes) -> None:
        old, expire_ms = self.seen.get(key, (b"", NO_EXPIRY))
        offset = self.rng.choice((len(old), self.rng.randrange(len(old) + 1), self.rng.choice(SIZES)))
        data = self.rng.randbytes(self.rng.choice((0, 1, 1, 8, 60, 3000)))
        value = old[:offset].ljust(offset, b"\0") + data + old[offset + len(data) :]
        assert self.leader.write_part(key, offset, data) == len(value)
        self.seen[key] = value, expire_ms

    def expire(self, key: bytes) -> None:
        at_ms = self.rng.choice((NO_EXPIRY, self.now_ms, self.now_ms + 50, self.now_ms + 500, 1 << 62))
        self.leader.set_expiry(key, at_ms)
        if key in self.seen:
            self.seen[key] = self.seen[key][0], at_ms
            if at_ms == self.now_ms:
                del self.seen[key]

    def put(self, key: bytes) -> None:
        value = self.rng.randbytes(self.rng.choice(SIZES))
        if self.rng.randrange(2):
            self.leader.put_encoded([key], *encode_puts([key], [value]))
            self.seen[key] = value, NO_EXPIRY
        else:
            self.leader.set_string(key, value, self.now_ms + 100)
            self.seen[key] = value, self.now_ms + 100

    def copy(self, key: bytes) -> None:
        record = self.leader.lookup(KEYS[0])
        if record is not None:
            self.leader.set_record(key, record)
            self.seen[key] = self.seen[KEYS[0]]

    def remove(self, key: bytes) -> None:
        if self.rng.randrange(3):
            assert self.leader.delete(key) is (self.seen.pop(key, None) is not None)
        else:
            self.leader.flush_all()
            self.seen.clear()

    # -- between transactions

    def pass_time(self) -> None:
        self.now_ms += 60
        self.leader.now_ms = self.follower.now_ms = self.now_ms
        self.truth = {key: held for key, held in self.truth.items() if not 0 < held[1] <= self.now_ms}

    def merge(self) -> None:
        self.rng.choice((self.leader, self.follower)).wait_for_engine().merge()

    def restart(self) -> None:
        self.close()
        self.leader, self.follower = self.open("leader"), self.open("follower")

    def close(self) -> None:
        self.leader.wait_for_engine().close()
        self.follower.wait_for_engine().close()

    def check(self, db: Db, truth: Held) -> None:
        for key in KEYS:
            value, expire_ms = truth.get(key, (b"", NO_EXPIRY))
            start = self.rng.randrange(len(value) + 1)
            assert db.string_part(key, start, start + 500) == value[start : start + 500]
            assert (db.string_length(key), db.expire_at_ms(key)) == (len(value) if key in truth else None, expire_ms)
            if self.rng.randrange(4) == 0:  # otherwise a changed value need not be fully in memory
                assert db.string(key) == (value if key in truth else None)


@pytest.mark.sample(2)
@pytest.mark.parametrize("seed", range(8))
def test_strings_match_a_plain_bytes_model(tmp_path: Path, seed: int) -> None:
    strings = Strings(tmp_path, Random(seed))
    for _ in range(150):
        strings.run_iteration()
    strings.close()
