"""A local read counts a hit or a miss for its key, also where it does not look the key up again."""

from pathlib import Path
from unittest.mock import patch

import pytest

from respkv.commands.core.table import resolve
from tests.support.one_leader import Leader

READS = {
    "HSET k f v": "HGETALL k|HMGET k f|HMGET k f g|HKEYS k|HSCAN k 0|HTTL k FIELDS 1 f|HRANDFIELD k 1 WITHVALUES",
    "ZADD k 1 m": "ZRANGE k 0 -1|ZRANGE k 0 -1 WITHSCORES|ZRANGE k 5 6 WITHSCORES|ZMSCORE k m|ZRANK k m WITHSCORE",
    "SADD k m": "SMEMBERS k|SMISMEMBER k m|SRANDMEMBER k 2",
    "RPUSH k a": "LRANGE k 0 -1|LRANGE k 5 6|LPOS k a COUNT 0",
    "GEOADD k 1 1 m": "GEOHASH k m|GEOPOS k m",
    "SET k v": "BITFIELD_RO k GET u8 0|GETRANGE k 0 -1",
    "XADD k 1 f v": "XRANGE k - +|XRANGE k 2 +|XREAD STREAMS k 0|XREAD STREAMS k 1",
}


@pytest.mark.parametrize(("write", "reads"), READS.items())
def test_a_missing_key_is_a_miss_and_an_existing_one_a_hit(tmp_path: Path, write: str, reads: str) -> None:
    leader = Leader(tmp_path)
    lookups = leader.machine.lookups
    for expected in ((0, 1), (1, 0)):
        for line in reads.split("|"):
            args = line.encode().split()
            lookups.hits = lookups.misses = 0
            leader.machine.answer(resolve(args), args, [args[args.index(b"k")]], 0.0)
            assert (lookups.hits, lookups.misses) == expected, line
        leader(write)
    leader.engine.close()


@pytest.mark.parametrize("read", [b"HGET h missing", b"HEXISTS h missing", b"TYPE h"])
def test_a_key_that_the_command_has_found_is_not_looked_up_again(tmp_path: Path, read: bytes) -> None:
    leader, args = Leader(tmp_path), read.split()
    leader("HSET h f v", "SET other 1 PX 1000000")
    db, lookups = leader.machine.db, leader.machine.lookups
    with patch.object(db, "check_expiry_applied", side_effect=AssertionError):
        leader.machine.answer(resolve(args), args, args[1:2], 0.0)
    leader("DEL h")
    leader.machine.answer(resolve(args), args, args[1:2], 0.0)
    assert (lookups.hits, lookups.misses) == (1, 1)
    leader.engine.close()
