"""Parts of large collections that are gone.

DEL, SET over it, or an expiry removes the root of a collection alone, whatever its size. The leader finds what is left
of it afterwards, and removes that by entries of their own, a few parts at a time (`respkv.shard.replica.gc`).

All parts are gone over at the start and when something is gone. Otherwise collections are known by their names.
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
"""So many are found at once."""
_LOOKS: Final = 5000  # keys that are looked at in one go
_READS: Final = 10  # and roots that are read
_Seen = tuple[int, bytes, int]  # where the name of a collection is, the name, and where its root's base is
_UNSEEN: Final[_Seen] = (-1, b"", -1)


class Orphans:
    """Those in one `Bitcask`.

    Part 0 of a collection has the name of its key. It is removed last: as long as anything is left there is a name.
    `new_names` gets those of the collections that become large from now on.
    """

    def __init__(self, engine: Engine, new_names: set[bytes]) -> None:
        self._engine = engine
        self._new_names = new_names
        self._seen: dict[bytes, _Seen] = {}  # by the names of collections
        self._has_names = False
        self._none_at = -1  # the last entry behind which there were none

    def find(self) -> Iterator[list[bytes]]:
        """Their keys, some at a time or none. Each step takes about a millisecond at the most. Raises `Damaged`."""
        applied = self._engine.applied
        if applied == self._none_at:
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
            if stamp is None:  # no part of it is left
                del self._seen[name]
                continue
            seen = self._owner(name, stamp, before)
            if seen is None:
                gone.append(name)
            else:
                self._seen[name] = seen
            reads += seen is not before
            if reads == _READS or count % _LOOKS == 0:
                reads = 0
                yield []
        if gone:
            yield from self._parts_of(gone)
        else:
            self._none_at = applied

    def _owner(self, name: bytes, stamp: int, seen: _Seen) -> _Seen | None:
        """What is to be known of the collection with this name, which is there; None if the collection is gone. `seen`:
        what was known."""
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
        for start in range(0, len(parts), _LOOKS):
            yield parts[start : start + _LOOKS]

    def _parts_of(self, names: list[bytes]) -> Iterator[list[bytes]]:
        """All parts of the collections with these names, the names last."""
        gone = {part_of(name)[0] for name in names}
        for parts in self._all_parts():
            yield from _some([key for key in parts if part_of(key)[0] in gone and not is_name(key)])
            yield []
        yield from _some(names)


def _some(keys: list[bytes]) -> Iterator[list[bytes]]:
    for start in range(0, len(keys), PARTS_MAX):
        yield keys[start : start + PARTS_MAX]


def remove_orphans(db: CollectionOwner, keys: list[bytes]) -> int:
    """Returns how many were there."""
    return sum(map(db.written.delete, keys))
