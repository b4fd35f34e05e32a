"""Commands that use a small part of a large value do not load or visit the rest."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from respkv.constants.tunables import Tunables
from respkv.keyspace.collections.sets import SetValue
from respkv.keyspace.collections.streams import StreamValue
from tests.support.one_shard import OneShard
from tests.support.seeds import seeds
from tests.support.stream_rows import count_rows

LENGTH = 1 << 20


def test_queries_of_a_large_bitmap_do_not_load_it_again(shard: OneShard, monkeypatch: pytest.MonkeyPatch) -> None:
    shard([b"SET", b"k", b"\x0f" + bytes(LENGTH - 2) + b"\x01"])
    assert shard("GETBIT k 0") == 0
    monkeypatch.setattr(shard.engine, "get", None)
    assert [shard(f"BITCOUNT k {span}") for span in ("0 9", "5 20 BIT", "-1 -1")] == [4, 3, 1]
    assert [shard(f"BITPOS k {query}") for query in ("1", "1 1", "1 1 9", "0 4 9 BIT")] == [4, 8 * LENGTH - 1, -1, 8]
    assert shard("OBJECT ENCODING k") == b"raw"


def test_trimming_acknowledged_entries_does_not_visit_unread_ones(
    shard: OneShard, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(1, 101):
        shard(f"XADD s {number} f v")
    for line in ("XGROUP CREATE s g 0", "XGROUP CREATE s h $", "XREADGROUP GROUP g c COUNT 3 STREAMS s >"):
        shard(line)
    assert shard("XACK s g 1 3") == 2
    visited = count_rows(monkeypatch)
    assert shard("XTRIM s MAXLEN 1 ACKED") == 2
    assert len(visited) < 10


def test_xinfo_stream_counts_groups_without_listing_them(shard: OneShard, monkeypatch: pytest.MonkeyPatch) -> None:
    for line in ("XADD s 1 f v", "XGROUP CREATE s g 0", "XGROUP CREATE s h 0", "XREADGROUP GROUP g c STREAMS s >"):
        shard(line)
    monkeypatch.setattr(StreamValue, "groups", None)
    assert shard("XINFO STREAM s")[b"groups"] == 2


@pytest.mark.parametrize("pending", [100, 200], ids=["scanned", "indexed"])
def test_xinfo_stream_full_does_not_scan_for_each_consumer(
    shard: OneShard, monkeypatch: pytest.MonkeyPatch, pending: int
) -> None:
    shard("XGROUP CREATE s g 0 MKSTREAM")
    for number in range(pending):
        shard(f"XADD s {number + 1} f v")
        shard(f"XREADGROUP GROUP g c{number % 25} STREAMS s >")
        shard(f"XGROUP CREATECONSUMER s g idle{number % 25}")
    assert shard("XNACK s g FAIL IDS 1 1") == 1
    visited = count_rows(monkeypatch)
    for count in (3, 0):
        visited.clear()
        [group] = shard(f"XINFO STREAM s FULL COUNT {count}")[b"groups"]
        assert len(visited) < 6 * pending
        assert len(group[b"consumers"]) == 50
        for consumer in group[b"consumers"]:
            own = [each[0] for each in shard(b"XPENDING s g - + 999 " + consumer[b"name"])]
            assert consumer[b"pel-count"] == len(own)
            assert [each[0] for each in consumer[b"pending"]] == own[: count or None]


def test_trimming_does_not_look_up_each_pending_entry_in_every_group(
    shard: OneShard, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(1, 101):
        shard(f"XADD s {number} f v")
    for line in (*[f"XGROUP CREATE s g{number} $" for number in range(20)], "XGROUP CREATE s stuck 0"):
        shard(line)
    shard("XREADGROUP GROUP stuck c STREAMS s >")
    assert shard("XACK s stuck 50 90") == 2
    visited = count_rows(monkeypatch)
    assert shard("XTRIM s MAXLEN 1 ACKED") == 2
    assert len(visited) < 300
    shard("XGROUP CREATE s behind 0")
    visited.clear()
    assert shard("XDELEX s ACKED IDS 3 1 2 3") == [2, 2, 2]
    assert len(visited) == 3  # the first group decides


@pytest.mark.parametrize("seed", seeds(quick=1, total=8))
def test_trimming_removes_the_oldest_entries_that_no_group_needs(tmp_path: Path, seed: int) -> None:
    rng, shard = random.Random(seed), OneShard(tmp_path, tunables=Tunables(page_items_max=8))
    entries: list[int] = []
    pending: dict[str, set[int]] = {name: set() for name in "abc"}
    for name in pending:
        shard(f"XGROUP CREATE s {name} 0 MKSTREAM")
    for first in range(1, 200, 10):
        added = range(first, first + 10)
        entries += added
        for number in added:
            shard(f"XADD s {number} f v")
        for name, own in pending.items():
            shard(f"XREADGROUP GROUP {name} c STREAMS s >")
            own.update(added)
            done = rng.sample(sorted(own), rng.randint(1, len(own)))
            shard(f"XACK s {name} " + " ".join(map(str, done)))
            own.difference_update(done)
        shard(f"XDEL s {entries.pop(rng.randrange(len(entries)))}")  # it may stay pending
        unneeded = sorted(set(entries).difference(*pending.values()))
        if rng.random() < 0.5:
            excess = rng.randrange(len(entries))
            option, removed = f"MAXLEN {len(entries) - excess}", unneeded[:excess]
        else:
            least = rng.choice(entries)
            option, removed = f"MINID {least}", [each for each in unneeded if each < least]
        assert shard(f"XTRIM s {option} ACKED") == len(removed)
        entries = [each for each in entries if each not in removed]
        assert [each[0] for each in shard("XRANGE s - +")] == [b"%d-0" % each for each in entries]
    shard.engine.close()


def test_sintercard_stops_soon_after_its_limit(shard: OneShard, monkeypatch: pytest.MonkeyPatch) -> None:
    for key in "ab":
        shard(f"SADD {key} " + " ".join(map(str, range(500))))
    looked_up: list[bytes] = []
    get = SetValue.get
    monkeypatch.setattr(SetValue, "get", lambda value, member: looked_up.append(member) or get(value, member))
    assert shard("SINTERCARD 2 a b LIMIT 3") == 3
    assert len(looked_up) < 20
    assert [shard(f"SINTERCARD 2 a b LIMIT {limit}") for limit in (0, 17, 499, 501, 9999)] == [500, 17, 499, 500, 500]
