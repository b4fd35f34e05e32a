"""The cost of a write or a build does not grow with the number of other indexes."""

from __future__ import annotations

from itertools import combinations, product
from unittest.mock import patch

import pytest

from respkv.search.key_scan import Listing
from respkv.search.prefixes import PrefixTable
from tests.support.one_shard import OneShard

STRINGS = [bytes(each) for length in range(3) for each in product(b"\0ab\xff", repeat=length)]


def test_the_table_finds_each_covering_item_once() -> None:
    prefixes = dict(enumerate(combinations(STRINGS, 2)))
    table = PrefixTable(prefixes)
    for key in map(b"".join, product(STRINGS, STRINGS[:5])):
        assert table.covering(key) == [item for item, own in prefixes.items() if key.startswith(own)]


def test_an_index_that_waits_for_its_file_gets_the_keys_behind_a_shared_listing(shard: OneShard) -> None:
    for name in "ab":
        shard(f"FT.CREATE {name} PREFIX 1 {name} SCHEMA color TAG")
    _, loading = map(shard.indexes.indexer_of, list(shard.indexes.indexers))
    loading.is_loading = True
    shard("FT.SEARCH a *")
    shard("HSET b1 color red")
    shard("FT.SEARCH b *")
    assert len(loading.index) == 1


def test_a_later_index_does_not_join_a_listing_whose_first_step_has_failed(shard: OneShard) -> None:
    shard("HSET key color red")
    shard("FT.CREATE a SCHEMA color TAG")
    with patch.object(Listing, "_rest", side_effect=OSError("no read")), pytest.raises(OSError, match="no read"):
        shard.indexes.advance()
    shard("FT.CREATE b SCHEMA color TAG")
    shard.indexes.advance()
    assert [len(indexer.index) for indexer in shard.indexes.started] == [1, 1]
