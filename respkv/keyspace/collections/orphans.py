"""Finds orphans: the pages of large collections that no longer exist.

Deleting, overwriting or expiring a collection removes only its root, whatever its size. The leader later finds the
remaining pages and removes them in separate entries, a few at a time (`respkv.shard.replica.gc`).

All page keys are scanned at startup and whenever a collection has disappeared. Otherwise only one *name part* per
collection is checked: part 0, which holds the collection's key.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from respkv.keyspace.collections.pages import decode
from respkv.keyspace.collections.values import CollectionOwner
from respkv.keyspace.system import PARTS_BUCKET, is_name, part_of
from respkv.keyspace.values import PARTED
from respkv.storage.engine import Engine

PARTS_MAX: Final = 256
"""The maximum number of orphans that `Orphans.find` yields at once."""
_KEYS_PER_STEP: Final = 5000  # keys examined per step
_READS_PER_STEP: Final = 10  # roots read per step
_Seen = tuple[int, bytes, int]  # the name part's stamp, the collection's key, and its root's base stamp
_UNSEEN: Final[_Seen] = (-1, b"", -1)


class Orphans:
    """Finds the orphaned pages in one storage engine.

    A collection's name part is removed last, so it exists as long as any other page does. The caller adds the name
    parts of new large collections to `new_names`.
    """

    def __init__(self, engine: Engine, new_names: set[bytes]) -> None:
        self._engine = engine
        self._new_names = new_names
        self._seen: dict[bytes, _Seen] = {}  # by name part
        self._has_names = False
        self._clean_at = -1  # the last applied index at which there were no orphans

    def find(self) -> Iterator[list[bytes]]:
        """Yields lists, possibly empty, of the stored keys of orphans. Each step takes at most about a millisecond.
        Raises `Damaged`."""
        applied = self._engine.applied
        if applied == self._clean_at:
            return
        if not self._has_names:
            for parts in self._all_parts():
                self._seen.update(dict.fromkeys(filter(is_name, parts), _UNSEEN))
                yield []
            self._has_names = True
        self._seen.update(dict.fromkeys(self._new_names, _UNSEEN))
        self._new_names.clear()
        gone: list[bytes] = []
        reads = 0
        for count, (name, before) in enumerate(list(self._seen.items()), 1):
            stamp = self._engine.stamp(name)
            if stamp is None:  # all pages of the collection were removed
                del self._seen[name]
                continue
            seen = self._owner(name, stamp, before)
            if seen is None:
                gone.append(name)
            else:
                self._seen[name] = seen
            reads += seen is not before
            if reads == _READS_PER_STEP or count % _KEYS_PER_STEP == 0:
                reads = 0
                yield []
        if gone:
            yield from self._parts_of(gone)
        else:
            self._clean_at = applied

    def _owner(self, name: bytes, stamp: int, seen: _Seen) -> _Seen | None:
        """Checks the collection whose name part is `name`. Returns an update of `seen`, the result of the previous
        check, or None if the collection no longer exists."""
        engine = self._engine
        if seen[0] != stamp:
            record = engine.get(name, PARTS_BUCKET)
            assert record is not None
            seen = (stamp, record.value, -1)
        _, key, seen_base_stamp = seen
        base_stamp = engine.base_stamp(key)
        if base_stamp is None:
            return None
        if base_stamp == seen_base_stamp:
            return seen
        base = engine.base(key, engine.bucket_of(key))
        if base is None or not base.type & PARTED or decode(base.value)[0] != part_of(name)[0]:
            return None
        return stamp, key, base_stamp

    def _all_parts(self) -> Iterator[list[bytes]]:
        parts = self._engine.keys_in(PARTS_BUCKET)
        for start in range(0, len(parts), _KEYS_PER_STEP):
            yield parts[start : start + _KEYS_PER_STEP]

    def _parts_of(self, names: list[bytes]) -> Iterator[list[bytes]]:
        """Yields all pages of the collections with these name parts, and the name parts last."""
        gone = {part_of(name)[0] for name in names}
        for parts in self._all_parts():
            yield from _in_batches([key for key in parts if part_of(key)[0] in gone and not is_name(key)])
            yield []
        yield from _in_batches(names)


def _in_batches(keys: list[bytes]) -> Iterator[list[bytes]]:
    for start in range(0, len(keys), PARTS_MAX):
        yield keys[start : start + PARTS_MAX]


def remove_orphans(db: CollectionOwner, keys: list[bytes]) -> int:
    """Deletes the given pages and returns how many of them existed."""
    return sum(map(db.written.delete, keys))
