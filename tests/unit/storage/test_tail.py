"""The tail cache serves recent writes from memory and always agrees with the files."""

from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from respkv.storage import Bitcask
from respkv.storage.bitcask.keydir import locate
from respkv.storage.bitcask.tail import Tail
from respkv.storage.record import encode_puts
from tests.support.fault_disk import FaultDisk

SIZE = 4096


@pytest.fixture
def disk() -> FaultDisk:
    return FaultDisk()


@pytest.fixture
def cask(tmp_path: Path, disk: FaultDisk) -> Iterator[Bitcask]:
    """A Bitcask with a one-page tail cache and a small read cache."""
    with Bitcask(tmp_path, buckets=1, segment_bytes=20_000, disk=disk, cache_bytes=3 * SIZE) as cask:
        yield cask


def put(cask: Bitcask, *pairs: tuple[bytes, bytes]) -> None:
    keys, values = [key for key, _ in pairs], [value for _, value in pairs]
    sizes, records = encode_puts(keys, values)
    cask.append_puts(cask.applied + 1, 1, 1, [0] * len(keys), keys, sizes, records)


def reads_of(cask: Bitcask, disk: FaultDisk, key: bytes, value: bytes) -> int:
    """Returns the number of disk reads needed to get `key` with an empty read cache."""
    cask.cache.clear()
    reads = disk.record("read")
    assert cask.get_plain(0, key) == value
    return len(reads)


def test_recent_writes_are_read_from_memory(cask: Bitcask, disk: FaultDisk) -> None:
    put(cask, (b"a", b"1"), (b"b", b"2"))
    batch = cask.batch()
    batch.put(b"c", b"3")
    cask.commit(batch, cask.applied + 1, 1, 1)
    assert [reads_of(cask, disk, *pair) for pair in [(b"a", b"1"), (b"b", b"2"), (b"c", b"3")]] == [0, 0, 0]


def test_old_writes_are_read_from_the_file(cask: Bitcask, disk: FaultDisk) -> None:
    put(cask, (b"old", b"1"))
    for number in range(10):
        put(cask, (b"%d" % number, b"x" * 500))
    assert reads_of(cask, disk, b"old", b"1") == 1
    assert reads_of(cask, disk, b"0", b"x" * 500) == 1
    assert [reads_of(cask, disk, b"%d" % number, b"x" * 500) for number in (7, 8, 9)] == [0, 0, 0]


def test_a_new_file_begins_a_new_tail(cask: Bitcask, disk: FaultDisk) -> None:
    put(cask, (b"old", b"1"))
    files = len(cask.files)
    while len(cask.files) == files:
        put(cask, (b"new", b"x" * 1000))
    assert reads_of(cask, disk, b"old", b"1") == 1
    assert reads_of(cask, disk, b"new", b"x" * 1000) == 0


def test_large_batches_bypass_the_tail_cache(cask: Bitcask, disk: FaultDisk) -> None:
    put(cask, (b"before", b"1"))
    put(cask, *((b"%d" % number, b"x" * 1000) for number in range(5)))
    assert [reads_of(cask, disk, *pair) for pair in [(b"before", b"1"), (b"4", b"x" * 1000)]] == [1, 1]
    put(cask, (b"between", b"2"))
    assert reads_of(cask, disk, b"between", b"2") == 0
    batch = cask.batch()
    batch.put(b"sliced", b"y" * 1000)
    for task in cask.commit_in_slices(batch, cask.applied + 1, 1, 1):
        task()
    assert [reads_of(cask, disk, *pair) for pair in [(b"between", b"2"), (b"sliced", b"y" * 1000)]] == [1, 1]
    put(cask, (b"after", b"3"))
    assert reads_of(cask, disk, b"after", b"3") == 0


def test_nothing_is_in_memory_without_a_cache_or_after_opening(tmp_path: Path, disk: FaultDisk) -> None:
    with Bitcask(tmp_path, buckets=1, disk=disk) as cask:
        put(cask, (b"a", b"1"))
        assert reads_of(cask, disk, b"a", b"1") == 1
    with Bitcask(tmp_path, buckets=1, disk=disk, cache_bytes=3 * SIZE) as cask:
        assert reads_of(cask, disk, b"a", b"1") == 1


@pytest.mark.parametrize("seed", range(20))
def test_every_read_is_what_was_written(tmp_path: Path, seed: int) -> None:
    model: dict[bytes, bytes] = {}
    random, sizes = Random(seed), {"segment_bytes": 30_000, "cache_bytes": 3 * SIZE}
    with Bitcask(tmp_path, buckets=1, disk=FaultDisk(), **sizes, merge_dead_ratio=0.2) as cask:
        for _ in range(80):
            for key in [b"%d" % random.randrange(20) for _ in range(random.randint(1, 8))]:
                model[key] = random.randbytes(random.choice((0, 10, 300, 900)))
                put(cask, (key, model[key]))
            if random.random() < 0.1:
                cask.merge()
            cask.cache.clear()
            assert {key: cask.get_plain(0, key) for key in model} == model


def test_a_record_that_wraps_around_the_ring_gives_a_short_slice() -> None:
    tail = Tail(SIZE)
    tail.append(3, SIZE - 10, b"a" * 4 + b"b" * 12)
    assert (tail.least, tail.end) == (locate(3, SIZE - 10, 0), locate(4, 0, 0))
    at = SIZE - 6 & tail.mask
    assert tail.ring[at : at + 12] == b"b" * 6
    assert tail.ring[:6] == b"b" * 6
