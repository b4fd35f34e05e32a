"""Deep pages of FT.SEARCH: they equal slices of the whole order, and load little else."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any

import msgspec
import pytest
from pyroaring import BitMap

from respkv.constants.tunables import Tunables
from respkv.replies.reply import RespError
from respkv.search import searching
from respkv.search.excerpt import Excerpt
from respkv.search.index.scoring import Statistics
from respkv.search.view import View
from tests.support.searching import Shards, keys_of

SCHEMA = "t TEXT n NUMERIC g TAG"
RNG = Random(0)
HASHES = {
    b"%d" % key: {b"t": b" ".join(RNG.choices([b"red", b"fox", b"far"], k=RNG.randrange(1, 9)))}
    | ({b"n": b"%d" % RNG.randrange(50), b"g": b"%d" % RNG.randrange(3)} if key % 7 else {})
    for key in range(900)
}


class Excerpts(Shards):
    """Takes the passes of a node that knows excerpts. `visible(passes, shard, key)` stands in for writes."""

    visible: Callable[[int, int, bytes], bool] = staticmethod(lambda *_: True)

    def _answer(self, args: list[bytes]) -> Any:
        passes, self.passes = [Excerpt()] * len(self._indexes), 0
        while True:
            self.passes, self.results = self.passes + 1, []
            for shard, (index, each) in enumerate(zip(self._indexes, passes, strict=True)):
                numbers = BitMap(n for n in index.numbers if self.visible(self.passes, shard, index.key_of(n)))
                view = View(index, numbers, self._content, self._check, len(passes) == 1, may_repeat=True)
                result = msgspec.msgpack.encode(searching.run(searching.parse(args, each), view))
                self.results.append(msgspec.msgpack.decode(result, type=searching.ShardResult))
            try:
                return searching.reply(searching.parse(args, passes[0]), self.results)
            except searching.Undecided as undecided:
                passes = undecided.passes


def order_of(query: str, hashes: Any = HASHES) -> list[str]:
    return keys_of(Shards(SCHEMA, hashes)(f"{query} NOCONTENT LIMIT 0 900")).split()


@pytest.mark.parametrize("shards", [1, 3])
@pytest.mark.parametrize("query", ["*", "red|fox", "* SORTBY n DESC", "* SORTBY g", "* SORTBY t"])
def test_a_deep_page_is_a_slice_of_the_whole_order(shards: int, query: str) -> None:
    search, order = Excerpts(SCHEMA, HASHES, shards), order_of(query)
    for offset, count in [(200, 1), (555, 30), (len(order) - 5, 10), (len(order), 10)]:
        assert keys_of(search(f"{query} LIMIT {offset} {count}")).split() == order[offset : offset + count]
        assert search.passes <= 4
        assert search.reads <= count + 8 * shards or "SORTBY t" in query


def test_a_page_is_found_if_the_shards_hold_separate_parts_of_the_order() -> None:
    search = Excerpts(SCHEMA, HASHES, 3)
    search._indexes = [Shards(SCHEMA, HASHES)._indexes[0]] * 3
    search.visible = lambda _, shard, key: shard == (key > b"2") + (key > b"7")
    for offset in (200, 660, 700):
        assert keys_of(search(f"* LIMIT {offset} 20")).split() == order_of("*")[offset : offset + 20]
        assert search.passes == 3


@pytest.mark.parametrize("moment", [2, 3])
def test_a_page_that_writes_move_between_the_passes_is_found_again(moment: int) -> None:
    search = Excerpts(SCHEMA, HASHES, 3)
    search.visible = lambda passes, shard, key: passes < moment or shard > 0 or key > b"5"
    kept = {key: each for key, each in HASHES.items() if key > b"5" or search._indexes[0].number_of(key) is None}
    assert keys_of(search("* LIMIT 400 10")).split() == order_of("*", kept)[400:410]
    assert search.passes == moment + 3


def test_a_page_that_is_too_long_is_refused() -> None:
    results = [searching.ShardResult(100_000, [], Statistics(), None, step=0)] * 2
    request = searching.parse(
        b"FT.SEARCH idx * LIMIT 500 100001".split(), Excerpt(), Tunables(search_results_max=10**6)
    )
    with pytest.raises(RespError, match="100000 documents in one page"):
        searching.reply(request, results)
