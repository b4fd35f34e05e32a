"""Commands that use a small part of a large value do not load or visit the rest."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from respkv.keyspace.collections.streams import StreamValue
from tests.support.one_shard import OneShard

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
    visited: list[bytes] = []
    rows = StreamValue._rows

    def counted(self: StreamValue, order: int, *bounds: bytes) -> Iterator[tuple[bytes, object]]:
        for key, row in rows(self, order, *bounds):
            visited.append(key)
            yield key, row

    monkeypatch.setattr(StreamValue, "_rows", counted)
    assert shard("XTRIM s MAXLEN 1 ACKED") == 2
    assert len(visited) < 10


def test_xinfo_stream_counts_groups_without_listing_them(shard: OneShard, monkeypatch: pytest.MonkeyPatch) -> None:
    for line in ("XADD s 1 f v", "XGROUP CREATE s g 0", "XGROUP CREATE s h 0", "XREADGROUP GROUP g c STREAMS s >"):
        shard(line)
    monkeypatch.setattr(StreamValue, "groups", None)
    assert shard("XINFO STREAM s")[b"groups"] == 2
