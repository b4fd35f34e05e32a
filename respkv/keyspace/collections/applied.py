"""The applied collections of a shard, for who goes through many of them in slices, whatever runs meanwhile.

They are read from the data files. So commands keep the pages that they have in memory, and what a run has changed but
no entry has applied yet is not seen.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from respkv.keyspace.collections.encodings import Encodings
from respkv.keyspace.collections.kinds import VALUES
from respkv.keyspace.collections.lists import ListValue
from respkv.keyspace.collections.memory import Pages
from respkv.keyspace.collections.streams import StreamValue
from respkv.keyspace.collections.values import Collection, Mapping
from respkv.keyspace.values import PARTED
from respkv.storage.engine import Engine

MEMORY_BYTES: Final = 8 << 20


class Applied:
    """Those of one `Bitcask`, expired ones included."""

    def __init__(self, engine: Engine) -> None:
        self.pages = Pages(engine, MEMORY_BYTES)
        self.encodings = Encodings()  # the defaults, so that the order of items does not depend on a node's settings

    def find(self, key: bytes) -> Collection | None:
        """What is stored under `key`, to be read before anything else is applied; None if it is no collection. Raises
        `Damaged`."""
        root = self.pages.applied(key)
        if root is None:
            return None
        return VALUES[root.type & ~PARTED](self, key, root)  # type: ignore[arg-type]  # reads need no `Db`

    def slices(self, key: bytes, count: int) -> Iterator[list[Any]]:
        """Its items, or pairs (of sets, too), or encoded rows of a stream, about `count` at a time.

        What is written between two slices may be among them or not.
        """
        position: Any = 0
        while True:
            value = self.find(key)
            if isinstance(value, ListValue):
                items = value.slice(position, position + count)
                position += len(items)
                yield items
                if position >= len(value):
                    return
            elif isinstance(value, Mapping):
                position, pairs = value.scan(position, count)
                yield pairs
                if not position:
                    return
            elif isinstance(value, StreamValue):
                position, rows = value.encoded(position, count)
                yield rows
                if not position:
                    return
            else:
                return
