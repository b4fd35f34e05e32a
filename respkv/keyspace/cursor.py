"""SCAN cursors. A cursor is a position in an order of keys that is the same on all nodes and shards.

Keys are ordered by hash slot (by group of 16 slots in databases other than 0), and then by their *scan rank*, which is
the top 24 bits of the hash of the stored key. A cursor at the start of a slot is just the slot number.

| bits  | field    |
| ----- | -------- |
| 0-13  | slot     |
| 14-17 | database |
| 18-41 | rank     |

Cursors have at most 13 digits, so they survive Lua's `tostring` and JavaScript's numbers.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import Final, NamedTuple

from respkv.keyspace.hash_slot import SLOTS, slot_of
from respkv.keyspace.system import DATABASES_MAX, buckets_of, prefix_of
from respkv.storage.engine import hash_of

RANKS: Final = 1 << 24
RANK_SHIFT: Final = 40
"""A key's rank is its 64-bit hash shifted right by this many bits."""


class Cursor(NamedTuple):
    """The position at which a scan continues. Cursors of one database compare in scan order.

    `database` is set only if `rank` is not 0. `passed` then needs it to compute a key's rank, which depends on the
    database prefix.
    """

    slot: int
    rank: int = 0
    database: int = 0

    @classmethod
    def decode(cls, number: int) -> Cursor:
        """Decodes the cursor `number` that a client sent. Returns `END`, the end of the scan, for a number that SCAN
        cannot have produced."""
        rest, slot = divmod(number, SLOTS)
        rank, database = divmod(rest, DATABASES_MAX)
        return cls(slot, rank, database) if 0 < rank < RANKS or not rest else END

    @classmethod
    def returned(cls, text: bytes) -> Cursor:
        """Decodes the cursor of a shard's reply, in which 0 is the end of the scan."""
        return END if text == b"0" else cls.decode(int(text))

    def encode(self) -> int:
        """Returns the number for the client, which is 0 at the end of the scan."""
        return (self.rank * DATABASES_MAX + self.database) * SLOTS + self.slot % SLOTS

    def passed(self, keys: list[bytes]) -> list[bytes]:
        """Returns those `keys` of a SCAN reply, which is in bucket order, that come before this cursor."""
        first = bisect_left(keys, self.slot, key=slot_of)
        if not self.rank:
            return keys[:first]
        stop = bisect_left(keys, self.slot + slots_per_bucket(self.database), first, key=slot_of)
        prefix = prefix_of(self.database)
        return keys[:first] + [key for key in keys[first:stop] if hash_of(prefix + key) >> RANK_SHIFT < self.rank]


def slots_per_bucket(database: int) -> int:
    """The number of adjacent slots whose keys are mixed in scan order."""
    return SLOTS // len(buckets_of(database))


END: Final = Cursor(SLOTS)
