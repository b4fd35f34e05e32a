"""Keeps the rows of a request with WITHCURSOR, and divides them into replies."""

from __future__ import annotations

from array import array
from typing import Any

import msgspec

from respkv.keyspace.suspension import Check, map_in_chunks
from respkv.replies.reply import Reply
from respkv.search.aggregate.groups import PartialGroup
from respkv.search.aggregate.merge import final_rows, rows_reply
from respkv.search.aggregate.request import Request
from respkv.search.aggregate.shard import ShardResult
from respkv.search.aggregate.steps import Row
from respkv.search.index.scoring import Evidence, Statistics

_Items = list[msgspec.Raw]


def _decode(data: bytes, check: Check) -> ShardResult:
    """Decodes a shard result item by item, because it may be too large for one step."""

    def each(items: _Items, kind: Any) -> list[Any]:
        return map_in_chunks(msgspec.msgpack.Decoder(kind).decode, items, check)

    parts = msgspec.msgpack.decode(data, type=tuple[int, _Items, _Items, _Items, Statistics | None])
    total, rows, groups, evidence, statistics = parts
    return ShardResult(total, each(rows, Row), each(groups, PartialGroup), each(evidence, Evidence), statistics)


class Pages:
    """The rows, merged from the encoded `results` of the shards. They are kept in MessagePack, which is compact and
    serves both RESP versions.

    Attributes:
        position: the first row of the next page.
        count: the number of rows in a full page.
        idle_ms: the time for which the rows are kept without a read.
    """

    def __init__(self, request: Request, results: list[bytes], check: Check) -> None:
        assert request.cursor is not None
        self.position = 0
        self.count, self.idle_ms = request.cursor
        self._data, self._offsets = bytearray(), array("Q", [0])
        self._total, rows = final_rows(request, [_decode(result, check) for result in results], check)
        rows.reverse()
        while rows:  # this also frees them gradually
            self._data += msgspec.msgpack.encode(rows.pop())
            self._offsets.append(len(self._data))
            check()

    @property
    def size_bytes(self) -> int:
        return len(self._data) + len(self._offsets) * self._offsets.itemsize

    @property
    def is_last(self) -> bool:
        """Whether the next page ends the cursor. As in Redis, a full page never does."""
        return self.position + self.count >= len(self._offsets)

    def page(self, check: Check) -> Reply:
        """The next page. Only the first has the total of the aggregation, and a later one the number of its rows."""
        rows, offsets = [], self._offsets
        for at in range(self.position, min(self.position + self.count, len(offsets) - 1)):
            rows.append(msgspec.msgpack.decode(self._data[offsets[at] : offsets[at + 1]]))
            check()
        return rows_reply(len(rows) if self.position else self._total, rows, check)
