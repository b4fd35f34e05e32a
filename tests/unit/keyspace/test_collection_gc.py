"""Tests garbage collection of the pages that a dropped large collection leaves behind."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from unittest.mock import patch

import pytest

from respkv.commands.core.table import resolve
from respkv.constants.tunables import Tunables
from respkv.keyspace.collections.missing_pages import missing_pages
from respkv.keyspace.collections.orphans import CHECKS_PER_STEP, PAGES_MAX, Orphans, remove_orphans
from respkv.keyspace.system import PAGES_BUCKET, is_name, parse_page_key
from respkv.replies.reply import RespError
from respkv.storage.errors import Damaged
from tests.support.engines import compact
from tests.support.one_shard import OneShard

ITEMS = " 1 2 3 4 5 6 7 8 9"


@pytest.fixture(params=["bitcask", "rocksdb"])
def shard(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[OneShard]:
    shard = OneShard(tmp_path, request.param, Tunables(page_items_max=4))
    yield shard
    shard.engine.close()


def pages(shard: OneShard) -> int:
    return shard.engine.bucket_size(PAGES_BUCKET)


def sweep(shard: OneShard, steps: int | None = None) -> None:
    for found in filter(None, islice(shard.db.track_drops().find(), steps)):
        with shard.batch():
            remove_orphans(shard.db, found)


def run_together(shard: OneShard, *commands: str, database: int = 0) -> None:
    with shard.batch():
        for args in (command.encode().split() for command in commands):
            with suppress(RespError):
                resolve(args).fn(shard.db.database(database), args, shard.context)


def assert_exact_pages(shard: OneShard) -> None:
    keys = shard.engine.keys_in(PAGES_BUCKET)
    assert {parse_page_key(key)[0] for key in keys} == {parse_page_key(key)[0] for key in keys if is_name(key)}
    assert not any(Orphans(shard.engine).find())
    assert not any(missing_pages(shard.engine))
    assert shard.db.track_drops().pending_size() == (0, 0)


def test_every_way_to_drop_a_collection_is_noted_without_a_scan(shard: OneShard) -> None:
    ways = (
        "DEL a", "SET a 1", "MSET x 1 a 1", "PEXPIREAT a 1", "SPOP a 9", "RENAME small a", "RENAME b a",
        "COPY b a REPLACE", "SUNIONSTORE a small", "SUNIONSTORE a b", "SORT a STORE a", "DEL a;XADD a 1 f v",
        "RENAME a c;DEL c", "SADD a 10 11 12 13 14;DEL a",
    )  # fmt: skip
    for number, way in enumerate(ways):
        run_together(shard, "SADD small 1", "SADD a" + ITEMS, "SADD b" + ITEMS, database=number)
        sweep(shard)
        with patch.object(shard.engine, "scan", side_effect=AssertionError(way)):
            run_together(shard, *way.split(";"), database=number)
            sweep(shard)
        assert_exact_pages(shard)


def test_writes_merges_and_other_databases_cause_no_work(shard: OneShard) -> None:
    run_together(shard, *(f"XADD s{number} * f v" for number in range(20)))
    sweep(shard)
    for _ in range(50):
        run_together(shard, "SET k v", "XADD s1 * f v", "EXPIRE s2 100", "HSET h f v", "DEL h")
    run_together(shard, "SET k v", "FLUSHDB", database=1)
    compact(shard.engine)
    assert list(shard.db.track_drops().find()) == []


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.campaign) for seed in range(1, 12))])
def test_random_writes_between_the_steps_leak_and_lose_no_page(shard: OneShard, seed: int) -> None:
    rng = random.Random(seed)
    forms = ["RPUSH {}" + ITEMS] * 8 + ["RENAME {} {}", "DEL {}", "MOVE {} 0", "MOVE {} 1", "LPOP {} 7"] * 2
    forms += ["SET {} v", "XADD {} * f v", "COPY {} {} REPLACE", "FLUSHDB"]
    for _ in range(15):
        for _ in range(12):
            commands = [form.format(*rng.sample("abcd", 2)) for form in rng.choices(forms, k=rng.randint(1, 4))]
            run_together(shard, *commands, database=rng.randrange(2))
            if rng.random() < 0.05:
                shard.db.stop_tracking_drops()
            sweep(shard, rng.choice((0, 0, 1, 2, 5)))
        sweep(shard)
        assert_exact_pages(shard)


def test_the_next_leader_completes_an_interrupted_removal(shard: OneShard) -> None:
    shard("RPUSH a" + " x" * 5 * PAGES_MAX)
    sweep(shard)
    before = pages(shard)
    shard("DEL a")
    sweep(shard, steps=1)
    assert 0 < pages(shard) < before
    shard.db.stop_tracking_drops()
    sweep(shard)
    assert pages(shard) == 0


def test_an_unreadable_collection_keeps_its_pages_until_it_is_deleted(shard: OneShard) -> None:
    shard("RPUSH a" + ITEMS)
    before, corruption = pages(shard), Damaged(shard.engine.path, 0, "bad record")
    with patch.object(shard.engine, "base", side_effect=corruption):
        sweep(shard)
    assert pages(shard) == before
    with patch.object(shard.engine, "versions", side_effect=corruption):
        shard("DEL a")
    sweep(shard)
    assert pages(shard) == 0


def test_the_steps_grow_to_keep_up_with_writes(shard: OneShard) -> None:
    steps, count = shard.db.track_drops().find(), 3 * CHECKS_PER_STEP
    for _ in range(4):
        run_together(shard, *(f"XADD s{number} * f v" for number in range(count)))
        run_together(shard, *(f"DEL s{number}" for number in range(count)))
        found = next(steps)
        with shard.batch():
            remove_orphans(shard.db, found)
    assert pages(shard) == 0
