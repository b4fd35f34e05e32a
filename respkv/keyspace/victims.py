"""Which keys to evict from a shard: the least used of a sample, as in Redis (`evict.c`).

| `maxmemory-policy` | candidates | first to go |
| --- | --- | --- |
| `allkeys-random`, `volatile-random` | all keys, those with an expiry | any |
| `allkeys-lru`, `volatile-lru` | the same | what was not read or written for the longest time |
| `allkeys-lfu`, `volatile-lfu` | the same | what was used least often |
| `volatile-ttl` | those with an expiry | what expires next |
"""

from __future__ import annotations

import random
from typing import Final

from respkv.keyspace.db import Db
from respkv.keyspace.system import DATABASES_MAX, PARTS_BUCKET, buckets_of, timed_key
from respkv.keyspace.usage import Frequency, Recency

KEY_BYTES: Final = 120
"""Memory for a key beside its own bytes."""
EXPIRY_BYTES: Final = 200
"""Memory for an expiry."""
PART_BYTES: Final = 200
"""Memory for what the keydir has of a part of a large collection."""
_SAMPLE: Final = 200


def keys_bytes(db: Db, rng: random.Random) -> int:
    """About what the keys of a shard take in memory."""
    count = len(db.engine)
    if not count:
        return 0
    sample = random_keys(db, _SAMPLE, rng)
    names = count * sum(map(len, sample)) // max(1, len(sample))
    parts = db.engine.bucket_size(PARTS_BUCKET)
    return count * KEY_BYTES + names + db.engine.expiring_count * EXPIRY_BYTES + parts * PART_BYTES


def random_keys(db: Db, wanted: int, rng: random.Random) -> list[bytes]:
    """About `wanted` keys from random buckets, expired ones included, of each database its share; or all if there are
    fewer."""
    engine = db.engine
    if len(engine) <= wanted:
        return list(engine)
    found: list[bytes] = []
    for buckets in map(buckets_of, range(DATABASES_MAX)):
        if count := engine.key_count(buckets):
            found += engine.sample(buckets, -(-wanted * count // len(engine)), rng)
    return found


def victims(db: Db, policy: str, wanted: int, samples: int, rng: random.Random) -> list[bytes]:
    """At most `wanted` keys that the policy evicts first.

    For many keys at once, the lowest of `(samples + 1) / 2` times as many are on average as good as the least used of
    `samples` for each, and cheaper.
    """
    volatile, _, how = policy.partition("-")
    pool = wanted if how == "random" else max(samples, wanted * (samples + 1) // 2)
    choose = random_volatile if volatile == "volatile" else random_keys
    candidates = list(dict.fromkeys(choose(db, pool, rng)))
    if how == "random" or len(candidates) <= wanted:
        return candidates[:wanted]
    worths = _worths(db, candidates, how)
    return [candidates[at] for at in sorted(range(len(candidates)), key=worths.__getitem__)[:wanted]]


def _worths(db: Db, keys: list[bytes], how: str) -> list[int]:
    """For each key a number: the lowest goes first."""
    usage = db.usage
    if how == "ttl":
        return [at_ms or 0 for at_ms in map(db.engine.expiry, keys)]
    if isinstance(usage, Frequency):
        return list(map(usage.count, keys))
    written = db.idle.used_ms_of(keys)
    if isinstance(usage, Recency) and usage:
        return list(map(max, map(usage.used_ms, keys), written))
    return written


def enough(db: Db, keys: list[bytes], wanted_bytes: int) -> list[bytes]:
    """The first of `keys` that together take so much memory, or all."""
    expiry = db.engine.expiry
    for count, key in enumerate(keys, 1):
        wanted_bytes -= KEY_BYTES + len(key) + (EXPIRY_BYTES if expiry(key) else 0)
        if wanted_bytes <= 0:
            return keys[:count]
    return keys


def random_volatile(db: Db, wanted: int, rng: random.Random) -> list[bytes]:
    """`random_keys` of those that have an expiry."""
    engine = db.engine
    found = engine.expiring() if engine.expiring_count <= wanted else engine.deadlines.sample(wanted, rng)
    return [key for key in found if timed_key(key) is None]
