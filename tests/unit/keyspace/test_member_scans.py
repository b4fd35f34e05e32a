"""A scan of a collection returns every member that stays, also if its cursor is no longer at the start of a page."""

from __future__ import annotations

import pytest

from tests.support.one_shard import OneShard

MEMBERS = [b"member%d" % number for number in range(5000)]


@pytest.mark.parametrize("kept", [3, 100])
def test_a_scan_continues_inside_a_page_after_pages_have_merged(shard: OneShard, kept: int) -> None:
    shard([b"SADD", b"k", *MEMBERS])
    cursor, found = shard("SSCAN k 0 COUNT 1500")
    assert cursor != b"0"
    shard([b"SREM", b"k", *MEMBERS[kept:]])
    while cursor != b"0":
        cursor, more = shard([b"SSCAN", b"k", cursor])
        found += more
    assert sorted(set(MEMBERS[:kept]).intersection(found)) == sorted(MEMBERS[:kept])
    assert len(found) == len(set(found))


def test_a_scan_continues_in_a_collection_that_was_replaced_by_a_small_one(shard: OneShard) -> None:
    shard([b"SADD", b"k", *MEMBERS])
    cursor, first = shard("SSCAN k 0 COUNT 1500")
    shard([b"SADD", b"small", *MEMBERS[:50]])
    shard("RENAME small k")
    cursor, rest = shard([b"SSCAN", b"k", cursor])
    assert (cursor, set(rest)) == (b"0", set(MEMBERS[:50]).difference(first))
