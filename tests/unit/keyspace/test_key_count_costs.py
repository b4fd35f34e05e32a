"""No step on the event loop does work in proportion to the number of keys.

Work is counted in executed lines of Python. A call into C, such as a dict resize, is bounded by the size of one table
(`tests/unit/storage/test_deadlines.py`, which also covers the search for expired keys).
"""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest

from respkv.keyspace.victims import keys_bytes, victims
from tests.support.line_counts import lines_of
from tests.support.one_shard import OneShard

FEW, MANY = 5000, 30_000


def fill(shard: OneShard, numbers: range, prefix: bytes) -> None:
    engine = shard.engine
    batch = engine.batch()
    for number in numbers:
        batch.put(b"%b%d" % (prefix, number), b"v", expire_ms=(1 << 50) + number)
    engine.commit(batch, engine.applied + 1, engine.applied_term, engine.clock_ms)


@pytest.mark.slow
@pytest.mark.parametrize("prefix", [b"key:", b"{tag}:"])
def test_six_times_the_keys_do_not_double_the_work_of_any_step(shard: OneShard, prefix: bytes) -> None:
    rng = random.Random(1)
    steps: dict[str, Callable[[], object]] = {
        "SET": lambda: shard([b"SET", prefix, b"v", b"EX", b"1000"]),
        "DBSIZE": lambda: shard("DBSIZE"),
        "RANDOMKEY": lambda: shard("RANDOMKEY"),
        "SCAN": lambda: shard("SCAN 0"),
        "INFO keyspace": lambda: (shard.db.keys.estimate_count(), shard.db.keys.expiry_figures()),
        "INFO memory": lambda: keys_bytes(shard.db, rng),
        "eviction": lambda: victims(shard.db, "volatile-lru", 100, 5, rng),
        "FLUSHALL": lambda: shard("FLUSHALL"),
    }
    work = {}
    for count in (FEW, MANY):
        assert shard("DBSIZE") == 0  # the first count after FLUSHALL visits all buckets
        fill(shard, range(count), prefix)
        work[count] = {name: lines_of(step) for name, step in steps.items()}
    assert {name: lines for name, lines in work[MANY].items() if lines > 2 * work[FEW][name] + 1000} == {}


def test_renewed_ttls_leave_every_key_a_candidate_for_volatile_eviction(shard: OneShard) -> None:
    for number in range(20):
        shard(f"SET {number} v EX 1000")
    for seconds in range(1000, 1400):
        shard(f"EXPIRE {seconds % 20} {seconds}")
    assert len(victims(shard.db, "volatile-lru", 20, 5, random.Random(1))) == 20
