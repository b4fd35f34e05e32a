"""`Deadlines` finds exactly the due keys, and its memory and its work per call do not grow with writes or keys."""

from __future__ import annotations

import gc
import random
import tracemalloc
from collections.abc import Iterable

import pytest

from respkv.constants.tunables import Tunables
from respkv.storage.bitcask.deadlines import Deadlines
from respkv.storage.bitcask.keydir import Keydir
from respkv.storage.bitcask.table import leaves_of
from respkv.storage.engine import SCAN_KEYS_MAX
from tests.support.seeds import seeds

LAYOUTS = pytest.mark.parametrize("buckets", [1, 300], ids=["one hash tag", "many slots"])


def new(buckets: int, **tunables: int) -> tuple[Keydir, Deadlines]:
    keydir = Keydir(buckets, None, groups=[range(1)], tunables=Tunables(**tunables))
    return keydir, keydir.deadlines


def set_all(keydir: Keydir, items: Iterable[tuple[bytes, int]]) -> None:
    for key, at_ms in items:
        keydir.put(keydir.bucket_of(key), key, 99, at_ms)


def all_due(deadlines: Deadlines, now_ms: int) -> list[bytes]:
    return sorted(key for keys in deadlines.due_in(range(len(deadlines.tables)), now_ms) for key in keys)


@pytest.mark.parametrize("seed", seeds(quick=5, total=30))
def test_it_agrees_with_a_dict_under_random_writes_and_clock_changes(seed: int) -> None:
    """The limits are so small that leaves split, fronts overflow and searches stop early all the time."""
    rng = random.Random(seed)
    buckets, key_count = rng.choice([1, 3, 5]), rng.choice([10, 100])
    keydir, deadlines = new(
        buckets,
        deadline_block_buckets=2,
        deadline_small_leaf_keys=2,
        deadline_front_keys_max=4,
        keydir_dict_keys_max=8,
        keydir_packed_leaf_keys_max=8,
    )
    model, now_ms = dict[bytes, int](), 50
    for _ in range(1500):
        choice, key = rng.random(), b"%d" % rng.randrange(key_count)
        due = sorted(key for key, at_ms in model.items() if at_ms <= now_ms)
        if choice < 0.6:
            model[key] = max(1, now_ms + rng.randrange(-5, 100))
            set_all(keydir, [(key, model[key])])
        elif choice < 0.7:
            model.pop(key, None)
            keydir.delete(keydir.bucket_of(key), key)
        elif choice < 0.8:
            now_ms = max(0, now_ms + rng.randrange(-10, 20))
        elif choice < 0.9:
            limit = rng.randrange(1, 6)
            found = deadlines.due(now_ms, limit)
            assert (len(found), set(found) <= set(due)) == (min(limit, len(due)), True)
            set_all(keydir, [(key, 0) for key in found])
            model = {key: at_ms for key, at_ms in model.items() if key not in found}
        elif choice < 0.995:
            assert (all_due(deadlines, now_ms), deadlines.count) == (due, len(model))
        elif not keydir.bucket_of(key):
            keydir.clear(key)
            model = {key: at_ms for key, at_ms in model.items() if keydir.bucket_of(key)}


@pytest.mark.slow
@LAYOUTS
def test_renewing_jittered_ttls_takes_no_memory(buckets: int) -> None:
    (keydir, deadlines), rng = new(buckets), random.Random(1)

    def renew(rounds: range) -> int:
        for now_ms in rounds:
            set_all(keydir, ((b"%0200d" % key, now_ms + 5 + rng.randrange(10**8)) for key in range(1000)))
            deadlines.due(now_ms, 10)
        return tracemalloc.get_traced_memory()[0]

    tracemalloc.start()
    try:
        before = renew(range(3))
        assert renew(range(3, 30)) - before < 100_000
    finally:
        tracemalloc.stop()
    assert len(set(deadlines.sample(100, rng))) == 100


@LAYOUTS
def test_no_table_is_large_or_visited_by_the_garbage_collector(buckets: int) -> None:
    keydir, deadlines = new(buckets)
    set_all(keydir, ((b"%d" % key, 1000 + key) for key in range(30_000)))
    leaves = leaves_of(deadlines.tables)
    assert max(map(len, leaves)) <= SCAN_KEYS_MAX
    if not gc.is_tracked({b"": 0}):  # Python 3.14 tracks every dict
        assert not any(gc.is_tracked(leaf) for leaf in leaves if isinstance(leaf, dict))


@pytest.mark.slow
@LAYOUTS
def test_steady_expiry_examines_few_deadlines_per_key(buckets: int) -> None:
    keydir, deadlines = new(buckets)
    set_all(keydir, ((b"%d" % key, 1 + key) for key in range(60_000)))
    removed = 0
    for now_ms in range(20, 10_001, 20):
        found = deadlines.due(now_ms, 256)
        set_all(keydir, [(key, 0) for key in found])
        removed += len(found)
    assert removed == 10_000
    assert deadlines.work < 200 * removed


@LAYOUTS
def test_one_call_does_bounded_work_when_all_bounds_pass_at_once(buckets: int) -> None:
    keydir, deadlines = new(buckets, deadline_search_work=5000)
    keys, work_max = [b"%d" % key for key in range(60_000)], 6000 + 2 * SCAN_KEYS_MAX
    set_all(keydir, ((key, 100) for key in keys))
    set_all(keydir, ((key, 200 + number % 2) for number, key in enumerate(keys[1:])))
    for _ in range(100):
        before = deadlines.work
        found = deadlines.due(100, 1)
        assert deadlines.work - before < work_max
        if found:
            break
    assert found == keys[:1]
    before = deadlines.work
    assert deadlines.estimate_due(range(buckets), 200) == pytest.approx(30_000, rel=0.1)
    assert deadlines.work - before < work_max


def test_a_search_counts_the_packed_keys_without_a_deadline_as_work() -> None:
    keydir, deadlines = new(20, keydir_dict_keys_max=8, deadline_search_work=1000)
    for bucket in range(20):
        for number in range(500):
            keydir.put(bucket, b"%d:%d" % (bucket, number), 99, 0 if number else 5)
    assert 0 < len(deadlines.due(5, 20)) < 5
    assert deadlines.estimate_due(range(20), 5) == 20
    assert len(all_due(deadlines, 5)) == 20
    before = deadlines.work
    assert len(deadlines.due(5, 20)) == 20
    assert deadlines.work - before < 1000  # each leaf remembers its earliest keys


def test_remove_all_skips_keys_without_a_deadline_and_counts_a_repeated_key_once() -> None:
    deadlines = Deadlines(16)
    deadlines.set_all([0, 0, 12], [b"a", b"b", b"c"], [5, 5, 5])
    deadlines.remove_all([0, 0, 3, 12, 12], [b"a", b"a", b"absent", b"absent", b"c"])
    assert (deadlines.count, all_due(deadlines, 5)) == (1, [b"b"])


def test_a_search_visits_no_block_before_the_earliest_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    keydir, deadlines = new(300)
    set_all(keydir, [(b"renewed", 10), (b"other", 90), (b"renewed", 80)])
    assert all_due(deadlines, 50) == []  # this raises the outdated bound
    with monkeypatch.context() as patch:
        patch.delattr(deadlines, "_block_earliest_ms")
        assert all_due(deadlines, 79) == []
    assert all_due(deadlines, 80) == [b"renewed"]
