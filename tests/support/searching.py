"""Runs FT.SEARCH on hashes that are divided among real indexes, as if each were a shard."""

from __future__ import annotations

import struct
from typing import Any

from respkv.constants.tunables import DEFAULT_TUNABLES
from respkv.replies.reply import ByProtocol, Simple
from respkv.search import searching
from tests.support import aggregation


class Shards(aggregation.Shards):
    """`passes` is the number that the last request took."""

    module = searching
    tunables = DEFAULT_TUNABLES
    passes = 0

    def _answer(self, args: list[bytes]) -> Any:
        self.passes = 1
        try:
            return super()._answer(args, None, self.tunables)
        except searching.Undecided as undecided:
            self.passes = 2
            return super()._answer(args, undecided.passes[0], self.tunables)


def vector(*components: float) -> bytes:
    return struct.pack(f"<{len(components)}f", *components)


def keys_of(reply: Any) -> str:
    """The keys of a reply in order, separated by spaces."""
    assert isinstance(reply, ByProtocol), reply
    return " ".join(result[Simple(b"id")].decode() for result in reply.resp3[Simple(b"results")])
