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
from typing import Final

from respkv.keyspace.db import Db
from respkv.keyspace.system import DATABASES_MAX, PARTS_BUCKET, buckets_of, timed_key
from respkv.keyspace.usage import Frequency, Recency

KEY_BYTES: Final = 120
"""The memory overhead of a key, excluding its name."""
EXPIRY_BYTES: Final = 200
"""The memory overhead of an expiry."""
PART_BYTES: Final = 200
"""The index memory of one page of a large collection."""
_SAMPLE: Final = 200


def keys_bytes(db: Db, rng: random.Random) -> int:
    """An estimate of the memory that the keys of a shard use."""
    count = len(db.engine)
    if not count:
        return 0
    sample = random_keys(db, _SAMPLE, rng)
    names = count * sum(map(len, sample)) // max(1, len(sample))
    parts = db.engine.bucket_size(PARTS_BUCKET)
    return count * KEY_BYTES + names + db.engine.expiring_count * EXPIRY_BYTES + parts * PART_BYTES


def random_keys(db: Db, wanted: int, rng: random.Random) -> list[bytes]:
    """About `wanted` random keys, or all keys if there are fewer. Each database contributes in proportion to its size.
    Expired keys are included."""
    engine = db.engine
    if len(engine) <= wanted:
        return list(engine)
    found: list[bytes] = []
    for buckets in map(buckets_of, range(DATABASES_MAX)):
        if count := engine.key_count(buckets):
            found += engine.sample(buckets, -(-wanted * count // len(engine)), rng)
    return found


def victims(db: Db, policy: str, wanted: int, samples: int, rng: random.Random) -> list[bytes]:
    """Up to `wanted` keys that `policy` evicts first.

    Redis takes the best of `samples` candidates for each key. Taking the best `wanted` of `wanted * (samples + 1) / 2`
    candidates is as good on average, and cheaper.
    """
    volatile, _, criterion = policy.partition("-")
    pool = wanted if criterion == "random" else max(samples, wanted * (samples + 1) // 2)
    choose = random_volatile if volatile == "volatile" else random_keys
    candidates = list(dict.fromkeys(choose(db, pool, rng)))
    if criterion == "random" or len(candidates) <= wanted:
        return candidates[:wanted]
    scores = _scores(db, candidates, criterion)
    return [candidates[at] for at in sorted(range(len(candidates)), key=scores.__getitem__)[:wanted]]


def _scores(db: Db, keys: list[bytes], criterion: str) -> list[int]:
    """A score for each key. The key with the lowest score is evicted first."""
    usage = db.usage
    if criterion == "ttl":
        return [at_ms or 0 for at_ms in map(db.engine.expiry, keys)]
    if isinstance(usage, Frequency):
        return list(map(usage.count, keys))
    written = db.idle.used_ms_of(keys)
    if isinstance(usage, Recency) and usage:
        return list(map(max, map(usage.used_ms, keys), written))
    return written


def enough(db: Db, keys: list[bytes], wanted_bytes: int) -> list[bytes]:
    """The shortest prefix of `keys` whose eviction frees `wanted_bytes`, or all of `keys`."""
    expiry = db.engine.expiry
    for count, key in enumerate(keys, 1):
        wanted_bytes -= KEY_BYTES + len(key) + (EXPIRY_BYTES if expiry(key) else 0)
        if wanted_bytes <= 0:
            return keys[:count]
    return keys


def random_volatile(db: Db, wanted: int, rng: random.Random) -> list[bytes]:
    """Up to `wanted` random client keys that have an expiry."""
    engine = db.engine
    found = engine.expiring() if engine.expiring_count <= wanted else engine.deadlines.sample(wanted, rng)
    return [key for key in found if timed_key(key) is None]
