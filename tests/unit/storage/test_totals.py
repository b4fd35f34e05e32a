"""Totals over the keydir follow every kind of write, and visit only the buckets near those that have changed."""

from __future__ import annotations

import random
from sys import getsizeof

import pytest

from respkv.constants.tunables import Tunables
from respkv.storage.bitcask.keydir import Keydir
from respkv.storage.bitcask.totals import Spans, Total
from respkv.storage.record import TOMBSTONE_FIELD

BUCKETS = 1500
GROUPS = [range(1000), range(1003, BUCKETS)]


def bucket_of(key: bytes) -> int:
    return int(key.partition(b":")[0])


def write_at_random(keydir: Keydir, rng: random.Random) -> None:
    width = rng.choice((2, BUCKETS))
    keys = [b"%d:%d" % (rng.randrange(width), rng.randrange(9)) for _ in range(rng.choice((1, 20, 900)))]
    buckets, fields = list(map(bucket_of, keys)), [rng.choice((0, 5)) for _ in keys]
    writes = [
        lambda: keydir.put_all(buckets, keys, [99] * len(keys), fields),
        lambda: keydir.delete_all(buckets, keys),
        lambda: keydir.put(buckets[0], keys[0], 99, fields[0]),
        lambda: keydir.delete(buckets[0], keys[0]),
        lambda: keydir.load_bucket(buckets[0], keys[:1], [99], [rng.choice((5, TOMBSTONE_FIELD))]),
        lambda: keydir.clear(rng.choice((b"", b"0:", b"1400:"))),
    ]
    rng.choices(writes, (4, 2, 2, 2, 2, 1))[0]()


@pytest.mark.parametrize("dict_keys_max", [4, 100])
def test_totals_equal_a_count_of_all_tables(dict_keys_max: int) -> None:
    rng = random.Random(dict_keys_max)
    keydir = Keydir(BUCKETS, bucket_of, range(1000, 1003), GROUPS, Tunables(keydir_dict_keys_max=dict_keys_max))
    for _ in range(150):
        write_at_random(keydir, rng)
        some = rng.choice([*GROUPS, range(0), range(*sorted(rng.sample(range(BUCKETS + 1), 2)))])
        occupied = {bucket for part in keydir.key_counts.occupied(some, rng.choice((1, 50))) for bucket in part}
        assert set(filter(keydir.buckets.__getitem__, some)) <= occupied <= set(some)
        tables = keydir.buckets[some.start : some.stop]
        assert keydir.key_counts.over(some) == sum(map(len, tables))
        assert keydir.table_bytes.over(some) == sum(map(getsizeof, filter(None, tables)))
        assert keydir.expiry_counts.over(range(BUCKETS)) == keydir.deadlines.count


def test_every_position_is_located_in_its_part() -> None:
    sizes = [bucket % 3 * (not 100 < bucket <= 300) for bucket in range(600)]
    spans = Spans([0, 600])
    total, some = Total(spans, sizes, int), range(5, 590)
    spans.touch(range(600))
    for position in range(total.over(some)):
        part, within = total.locate(some.start, position)
        assert sum(sizes[: part.start]) + within == sum(sizes[: some.start]) + position
        assert within < sum(sizes[part.start : part.stop])


def test_a_query_after_a_write_measures_few_tables() -> None:
    measured: list[int] = []
    spans, sizes = Spans([0, 16384]), [1] * 16384
    total = Total(spans, sizes, lambda size: measured.append(size) or size)
    spans.touch(range(16384))
    assert total.over(range(16384)) == 16384
    measured.clear()
    sizes[77] = 2
    spans.touch([77])
    assert total.over(range(16384)) == total.over(range(16384)) == 16385
    assert len(measured) <= 128


def test_a_clear_replaces_only_the_tables_near_keys() -> None:
    keydir = Keydir(BUCKETS, bucket_of)
    keydir.put(7, b"7:", 99, 5)
    far = keydir.buckets[900]
    keydir.clear()
    assert not any(keydir.buckets)
    assert (keydir.deadlines.count, keydir.key_counts.over(range(BUCKETS))) == (0, 0)
    assert keydir.buckets[900] is far
