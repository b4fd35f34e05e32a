"""`live_keys` yields what DUMP and PEXPIRETIME reply, however a value is stored."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from respkv.admin.transfer import dumping
from respkv.admin.transfer.dumping import live_keys
from respkv.constants.tunables import Tunables
from tests.support.one_shard import NOW_MS, OneShard

WORD = "w" * 100  # three of them make a page large enough for deltas
WRITES = f"""
SET plain text
SET number -12 PX 5000
SET renewed text PX 1; PEXPIRE renewed 7000
SET appended {WORD * 50}; APPEND appended more
SET huge {WORD * 20_000} PX 6000
HSET hash a 1 b two; HPEXPIRE hash 8000 FIELDS 1 a
HSET changed a {WORD} b {WORD} c {WORD}; HSET changed d 4; HDEL changed a; PEXPIRE changed 9000
RPUSH list {WORD} {WORD} {WORD}; PEXPIRE list 1000; RPUSH list 5; LPOP list; PERSIST list
SADD set a{WORD} b{WORD} c{WORD}; PEXPIRE set 2000; SADD set 7
ZADD scores 1.5 a{WORD} 2 b{WORD} 3 c{WORD}; ZINCRBY scores 4 a{WORD}
SADD tree {" ".join(map(str, range(100)))}; PEXPIRE tree 3000
XADD stream 1-1 a b; XADD stream 2-1 a c
JSON.SET document $ [1,2]; JSON.ARRAPPEND document $ 3
BF.ADD filter a; BF.ADD filter b
""".strip().splitlines()


@pytest.fixture(params=["bitcask", "rocksdb"])
def shard(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[OneShard]:
    shard = OneShard(tmp_path, request.param, Tunables(page_items_max=8))
    for line in WRITES:
        for command in line.split("; "):
            assert not isinstance(shard(command), Exception)
    yield shard
    shard.engine.close()


def test_each_key_has_its_current_value_and_expiry(shard: OneShard) -> None:
    names = [line.split()[1] for line in WRITES]
    expected = [(name.encode(), max(0, shard(f"PEXPIRETIME {name}")), shard(f"DUMP {name}")) for name in names]
    shard("SET expired text PX 10")
    assert sorted((key.name, key.expire_ms, key.payload) for key in live_keys(shard.db, NOW_MS + 10)) == sorted(
        expected
    )


def test_only_the_selected_keys_are_read(shard: OneShard) -> None:
    assert shard("MOVE changed 2") == shard("MOVE tree 2") == shard("MOVE plain 2") == shard("MOVE set 3") == 1
    found = live_keys(shard.db, NOW_MS, [2], lambda name: name != b"plain")
    assert sorted((key.database, key.name) for key in found) == [(2, b"changed"), (2, b"tree")]


@pytest.mark.parametrize("shard", ["bitcask"], indirect=True)
def test_small_values_are_read_in_bulk(shard: OneShard, monkeypatch: pytest.MonkeyPatch) -> None:
    encode_key, alone = dumping.encode_key, set()
    monkeypatch.setattr(dumping, "encode_key", lambda db, name: alone.add(name) or encode_key(db, name))
    assert len(list(live_keys(shard.db, NOW_MS))) == len(WRITES)
    assert alone.isdisjoint(b"plain number renewed hash changed list set scores".split())
