"""Collections that Redis keeps as a listpack or an intset are listed and scanned in Redis's order."""

from __future__ import annotations

import random

import pytest

from tests.compat.targets import Target

READS = (
    "SMEMBERS s", "SSCAN s 0", "SSCAN s 0 MATCH *1* COUNT 1", "SRANDMEMBER s 999", "SINTER s t", "SUNION s t",
    "SDIFF s t", "ZSCAN z 0", "ZSCAN z 0 MATCH *1* COUNT 1", "ZRANDMEMBER z 999", "HGETALL h", "HKEYS h", "HVALS h",
    "HSCAN h 0 COUNT 1", "HRANDFIELD h 999", "SPOP s 999",
)  # fmt: skip


@pytest.mark.parametrize("count", [2, 30, 128])
def test_order_matches_redis(redis: Target, ours: Target, count: int) -> None:
    rng, lines = random.Random(count), []
    for number in rng.sample(range(-999, 999), count):
        lines += [f"SADD s {number}", f"SADD t {number // 2}", f"ZADD z {rng.randrange(9)} m{number}"]
        lines += [f"HSET h f{number} {number}"]
    script = [line.encode().split() for line in (*lines, *READS)]
    redis.reset()
    ours.reset()
    for args, own, theirs in zip(script, ours.run(script), redis.run(script), strict=True):
        assert own == theirs, args
