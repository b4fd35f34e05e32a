"""Selects the keys to evict from a shard: the least valuable keys of a random sample, as Redis does.

| `maxmemory-policy` | candidates | evicted first |
| --- | --- | --- |
| `allkeys-random`, `volatile-random` | all keys, or those with an expiry | any key |
| `allkeys-lru`, `volatile-lru` | all keys, or those with an expiry | the least recently read or written |
| `allkeys-lfu`, `volatile-lfu` | all keys, or those with an expiry | the least frequently used |
| `volatile-ttl` | keys with an expiry | the key that expires next |
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator
from itertools import repeat
from typing import Final

from respkv.keyspace.collections.dropped import DropTracker
from respkv.keyspace.collections.tree import collection_id_and_last
from respkv.keyspace.db import Db
from respkv.keyspace.prefetch import without_waiting
from respkv.keyspace.system import DATABASES_MAX, PAGES_BUCKET, TIMERS_BUCKET, buckets_of, page_key, timed_key
from respkv.keyspace.usage import Frequency, Recency
from respkv.keyspace.values import ColdRead
from respkv.storage.errors import Damaged
from respkv.storage.record import DELETING_TYPES, Columns

EMPTY_BYTES: Final = 1000
"""The usage that is counted for an empty keyspace, so that a smaller `maxmemory` is always exceeded."""
KEY_BYTES: Final = 30
"""The memory overhead of a key in a packed key index, excluding its name."""
EXPIRY_BYTES: Final = 30
"""The same for an expiry."""
PAGE_BYTES: Final = 200
"""The memory that the key index needs for one page of a large collection. Each page is stored under an internal key of
its own."""
_TIMERS_SAMPLED_MAX: Final = 10_000
_TIME_BITS: Final = 44
_PAGES_SAMPLED_MAX: Final = 16
_ROOT_BYTES_MAX: Final = 1 << 20  # a larger record is rarely a root, and reading it would stall the event loop


def keys_bytes(db: Db, rng: random.Random) -> int:
    """An estimate of the memory that the keys of a shard use, or of the engine's buffers if the keys are on disk.

    All keys count as packed. Which of them are depends on the replica's history, and a restart or a snapshot must not
    change how many fit. `ReplicaStore` limits the number of the others.
    """
    engine = db.wait_for_engine()
    if not engine.has_keys_in_memory:
        return engine.index_bytes()
    count = len(engine)
    if not count:
        return 0
    now_ms = max(db.now_ms, engine.clock_ms)
    lengths = db.key_lengths.get(
        count, now_ms, engine.written_bytes, lambda size: list(map(len, random_keys(db, size, rng)))
    )
    names = count * sum(lengths) // max(1, len(lengths))
    pages = engine.bucket_size(PAGES_BUCKET)
    return count * KEY_BYTES + engine.expiring_count * EXPIRY_BYTES + names + pages * PAGE_BYTES


def growth(db: Db, entries: Iterable[Columns]) -> tuple[int, int]:
    """Estimates how much the `entries` in flight add to `keys_bytes` and to the live records.

    If one of the keys is cold or corrupt, the entries count only once they are applied.
    """
    last: dict[bytes, tuple[int, int]] = {}
    for columns in entries:
        last.update(zip(columns.keys, zip(columns.sizes, columns.fields or repeat(0), strict=False), strict=True))
    engine, memory_bytes, data_bytes = db.wait_for_engine(), 0, 0
    try:
        stored = without_waiting(engine.fetcher, lambda: list(map(engine.stored_bytes, last)))
    except (ColdRead, Damaged):
        return 0, 0
    for (key, (size, field)), stored_bytes in zip(last.items(), stored, strict=True):
        is_kept = field not in DELETING_TYPES
        memory_bytes += (is_kept - bool(stored_bytes)) * (KEY_BYTES + len(key))
        data_bytes += size if is_kept and field < 0 else is_kept * size - stored_bytes  # a delta replaces nothing
    return max(0, memory_bytes) if engine.has_keys_in_memory else 0, max(0, data_bytes)


def random_keys(db: Db, sample_size: int, rng: random.Random) -> list[bytes]:
    """About `sample_size` random keys, or all keys if there are fewer.

    Each database contributes in proportion to its size. Expired keys are included.
    """
    engine = db.wait_for_engine()
    if len(engine) <= sample_size:
        return list(engine)
    found: list[bytes] = []
    for buckets in map(buckets_of, range(DATABASES_MAX)):
        if count := engine.key_count(buckets):
            found += engine.sample(buckets, -(-sample_size * count // len(engine)), rng)
    return found


def candidate_count(db: Db, policy: str) -> int:
    """The number of keys that `policy` may evict, including hidden ones."""
    engine = db.wait_for_engine()
    return engine.expiring_count - engine.bucket_size(TIMERS_BUCKET) if policy.startswith("volatile") else len(engine)


def victims(
    db: Db, policy: str, count: int, samples: int, rng: random.Random, now_ms: int = 0, score_max: int | None = None
) -> list[bytes]:
    """The `count` keys that `policy` evicts first among `samples` times as many, except those above `score_max`.

    That limit refers to the `sampled_scores` of the time `now_ms`.
    """
    if policy.endswith("random"):
        return _candidates(db, policy, count, rng)[:count]
    candidates = _candidates(db, policy, count * samples, rng)
    scores = _scores(db, candidates, policy, now_ms)
    first = sorted(range(len(candidates)), key=scores.__getitem__)[:count]
    return [candidates[at] for at in first if score_max is None or scores[at] <= score_max]


def sampled_scores(db: Db, policy: str, sample_size: int, rng: random.Random, now_ms: int) -> list[int]:
    """The scores of up to `sample_size` random candidates of a policy that is not random. The lowest goes first.

    They are relative to the shard's time `now_ms`, so that those of different shards can be compared.
    """
    return _scores(db, _candidates(db, policy, sample_size, rng)[:sample_size], policy, now_ms)


def _candidates(db: Db, policy: str, sample_size: int, rng: random.Random) -> list[bytes]:
    choose = random_volatile if policy.startswith("volatile") else random_keys
    found = db.hidden.exclude(list(dict.fromkeys(choose(db, sample_size, rng))))
    rng.shuffle(found)  # they are grouped by database
    return found


def _scores(db: Db, keys: list[bytes], policy: str, now_ms: int) -> list[int]:
    usage = db.usage
    if policy.endswith("ttl"):
        return [(at_ms or 0) - now_ms for at_ms in map(db.wait_for_engine().expiry, keys)]
    written = zip(keys, db.idle.used_ms_of(keys), strict=True)
    if isinstance(usage, Frequency):  # of keys with equal counters, the newest has had the least time to be used
        return [(usage.count(key, at_ms) << _TIME_BITS) + at_ms - now_ms for key, at_ms in written]
    if isinstance(usage, Recency):  # a record is exact, whereas a merge makes the estimated write times later
        return [(usage.used_ms(key) or at_ms) - now_ms for key, at_ms in written]
    return [at_ms - now_ms for _, at_ms in written]


def enough(db: Db, keys: list[bytes], memory_bytes: int, data_bytes: int = 0) -> list[bytes]:
    """The shortest prefix of `keys` whose eviction frees `memory_bytes` of memory and `data_bytes` of stored data, or
    all of `keys`. The pages of large collections count if `db` tracks drops. Raises `Damaged` if a data file cannot be
    read."""
    engine, drops = db.wait_for_engine(), db.drops
    for count, key in enumerate(keys, 1):
        pages, pages_bytes = (0, 0) if drops is None else drops.size_of(key)
        memory_bytes -= KEY_BYTES + len(key) + (EXPIRY_BYTES if engine.expiry(key) else 0) + pages * PAGE_BYTES
        if data_bytes > 0:
            data_bytes -= engine.stored_bytes(key) + pages_bytes
        if memory_bytes <= 0 and data_bytes <= 0:
            return keys[:count]
    return keys


def volatile_bytes(db: Db, sample_size: int, rng: random.Random) -> Iterator[tuple[float, float]]:
    """Yields amounts of memory and of stored data that add up to what evicting all keys with an expiry would free.

    If there are more than `sample_size` such keys, it is twice their estimate, so that it is rarely too low. Unlike
    `enough`, it also works on a follower. Raises `ColdRead` and `Damaged`.
    """
    keys, count = random_volatile(db, sample_size, rng), candidate_count(db, "volatile")
    scale, fetcher = 2 * count / len(keys) if 0 < len(keys) < count else 1, db.wait_for_engine().fetcher
    for key in keys:
        memory_bytes, data_bytes = without_waiting(fetcher, _estimated_bytes, db, key)
        yield scale * memory_bytes, scale * data_bytes


def _estimated_bytes(db: Db, key: bytes) -> tuple[float, float]:
    """The memory and the stored data of a key that has an expiry, including the pages of a large collection."""
    engine = db.wait_for_engine()
    memory_bytes, data_bytes = KEY_BYTES + len(key) + EXPIRY_BYTES, engine.stored_bytes(key)
    may_be_root = engine.bucket_size(PAGES_BUCKET) and data_bytes <= _ROOT_BYTES_MAX
    records = engine.versions(key, engine.bucket_of(key)) if may_be_root else []
    if not records or records[0].type not in DropTracker.types:
        return memory_bytes, data_bytes
    collection_id, last = collection_id_and_last(records)
    stride = 1 + last // _PAGES_SAMPLED_MAX
    pages = [engine.stored_bytes(page_key(collection_id, number)) for number in range(last, -1, -stride)]
    return memory_bytes + stride * PAGE_BYTES * sum(map(bool, pages)), data_bytes + stride * sum(pages)


def random_volatile(db: Db, sample_size: int, rng: random.Random) -> list[bytes]:
    """Up to `sample_size` random client keys that have an expiry."""
    engine = db.wait_for_engine()
    timers = engine.bucket_size(TIMERS_BUCKET)
    if engine.expiring_count <= timers:
        return []
    # The internal keys that time hash field expiries are sampled too, so the sample is enlarged by their share.
    enlarged = -(-sample_size * engine.expiring_count // (engine.expiring_count - timers))
    found = engine.deadlines.sample(min(enlarged, sample_size + _TIMERS_SAMPLED_MAX), rng)
    return [key for key in found if timed_key(key) is None][:sample_size]
