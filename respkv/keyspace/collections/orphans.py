"""Finds *orphans*: the pages that a large collection leaves behind when it is *dropped*.

Deleting, overwriting or expiring a collection removes only its root page, whatever its size. The leader later removes
the other pages in separate Raft log entries (`respkv.shard.replica.gc`). The name page goes last, so that a scan can
always find what is left. A collection id is never used again, so a delayed removal is harmless.

The pages that a slot migration is staging are not orphans, even if their root is missing.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from functools import partial
from typing import Final

from respkv.keyspace.collections.pages import decode
from respkv.keyspace.collections.values import CollectionOwner
from respkv.keyspace.prefetch import WINDOW, Prefetch, without_waiting
from respkv.keyspace.slots import load_slot_record, slot_of_stored
from respkv.keyspace.system import PAGES_BUCKET, is_name, page_key, parse_page_key
from respkv.keyspace.values import TREE_FLAG, ColdRead
from respkv.storage.engine import Reader
from respkv.storage.errors import Damaged
from respkv.storage.fetching import Fetch

PAGES_MAX: Final = 256
"""The maximum number of orphans that a scan yields at once."""
CHECKS_PER_STEP: Final = 64


class Orphans:
    """Scans one storage engine for orphans. Its memory does not grow with the number of collections."""

    def __init__(self, engine: Reader) -> None:
        self._engine = engine
        self._importing: tuple[int, frozenset[int]] = (-1, frozenset())  # an applied index, and its staged slots
        self._awaited: Fetch | None = None  # for the cold read that has ended the last step
        self._prefetch: Fetch | None = None

    def find_without_waiting(self) -> Iterator[list[bytes] | Fetch]:
        """Works like `find`, but yields the fetch of a cold read. Continue when that is done."""
        steps = self.find()
        while (keys := without_waiting(self._engine.fetcher, lambda: next(steps, None))) is not None:
            awaited, self._awaited = self._awaited, None
            yield awaited or keys

    def find(self) -> Iterator[list[bytes]]:
        """Yields lists, possibly empty, of the stored keys of orphans. Each takes a few milliseconds at most to find,
        and must be removed before any later one. Raises `Damaged` if the pages cannot be listed."""
        dropped: list[bytes] = []
        for pages in self._all_pages():
            for ids in in_batches([parse_page_key(key)[0] for key in pages if is_name(key)], CHECKS_PER_STEP):
                dropped += yield from self._visit_all(ids)
                yield []
            if len(dropped) >= self._engine.tunables.orphan_scan_collections_max:
                yield from self._pages_of(dropped)
                dropped = []
            yield []
        if dropped:
            yield from self._pages_of(dropped)

    def _visit_all(self, ids: list[bytes]) -> Generator[list[bytes], None, list[bytes]]:
        """Returns the ids for which `_visit` is true. A cold read ends the step, and prefetches for the next ids."""
        found, at = [], 0
        while at < len(ids):
            try:
                if self._visit(ids[at]):
                    found.append(ids[at])
                at += 1
            except ColdRead as cold:
                self._awaited = cold.fetch
                if self._prefetch is None or self._prefetch.is_done:
                    lookups = [partial(self._look_up, each) for each in ids[at : at + WINDOW]]
                    self._prefetch = Prefetch(self._engine.fetcher, lookups)
                yield []
        return found

    def _look_up(self, collection_id: bytes) -> None:
        self._was_dropped(collection_id)

    def _visit(self, collection_id: bytes) -> bool:
        """Checks one collection, and returns whether it has orphans that only a scan can list."""
        return self._was_dropped(collection_id)

    def _was_dropped(self, collection_id: bytes) -> bool:
        """Whether the collection was dropped. It is assumed to exist while its name page or root is unreadable."""
        try:
            key = self._key_of(collection_id)
            return key is not None and self._id_at(key) != collection_id and not self._is_staged(key)
        except Damaged:  # the engine has reported it to the replica
            return False

    def _key_of(self, collection_id: bytes) -> bytes | None:
        name = self._engine.get(page_key(collection_id, 0), PAGES_BUCKET)
        return None if name is None else name.value

    def _id_at(self, key: bytes) -> bytes | None:
        """The id of the large collection that is stored under `key`, if any."""
        base = self._engine.base(key, self._engine.bucket_of(key))
        return decode(base.value)[0] if base is not None and base.type & TREE_FLAG else None

    def _is_staged(self, key: bytes) -> bool:
        """Whether a migration is staging the slot of `key`. It may still write a root for the pages that name `key`."""
        if self._importing[0] != self._engine.applied:
            self._importing = self._engine.applied, load_slot_record(self._engine).importing
        return slot_of_stored(key) in self._importing[1]

    def _all_pages(self) -> Iterator[list[bytes]]:
        for _, pages in self._engine.scan(range(PAGES_BUCKET, PAGES_BUCKET + 1)):
            yield list(pages)

    def _pages_of(self, ids: list[bytes]) -> Iterator[list[bytes]]:
        """Yields all pages of these collections, and the name pages last."""
        wanted = set(ids)
        for pages in self._all_pages():
            yield from in_batches([key for key in pages if parse_page_key(key)[0] in wanted and not is_name(key)])
            yield []
        for batch in in_batches(ids):
            yield [page_key(each, 0) for each in batch]


def in_batches(items: list[bytes], size: int = PAGES_MAX) -> Iterator[list[bytes]]:
    return (items[start : start + size] for start in range(0, len(items), size))


def remove_orphans(db: CollectionOwner, keys: list[bytes]) -> int:
    """Deletes the given pages and returns how many of them existed."""
    return sum(map(db.written.delete, keys))
