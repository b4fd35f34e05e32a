"""The locks of a shard that has prepared a cross-shard transaction and does not know its outcome yet.

Such a shard stores an intent. Other shards may have applied their part already, so a read of a key in the intent must
wait until the round is settled. An intent that flushes a database or hands over slots locks all keys.

`ChangeInFlight` tells the caller to repeat a read later.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from respkv.keyspace.system import INTENT_KEY, RECORDS_BUCKET, SLOT_RECORD_KEY
from respkv.keyspace.values import ChangeInFlight
from respkv.shard.protocol.cross_shard import Intent, decode_intent
from respkv.shard.protocol.operations import keys_of, uses_only_named_keys
from respkv.storage.batch import CLEAR_FIELD
from respkv.storage.engine import Reader
from respkv.storage.errors import Damaged
from respkv.system.clock import Clock


class Locks:
    """Tracks the intent in the shard's storage engine, and the keys that it locks.

    `on_change` is called after `are_held` has changed.

    Attributes:
        are_held: whether an intent is stored.
    """

    def __init__(self, engine: Reader, clock: Clock, on_change: Callable[[], None]) -> None:
        self.are_held = engine.has(INTENT_KEY, RECORDS_BUCKET)
        self._on_change = on_change
        self._engine = engine
        self._now = clock.now
        self._changed_at = clock.now()
        self._intent: Intent | None = None  # loaded on first use, which followers never make
        self._keys: frozenset[bytes] | None = None

    def refresh(self) -> None:
        """Must be called after a Raft log entry has stored or removed the intent."""
        self.are_held = self._engine.has(INTENT_KEY, RECORDS_BUCKET)
        self._intent = self._keys = None
        self._changed_at = self._now()
        self._on_change()

    @property
    def held_s(self) -> float:
        """The time since this replica applied or loaded the stored intent, or 0 if there is none."""
        return self._now() - self._changed_at if self.are_held else 0.0

    @property
    def intent(self) -> Intent:
        """The stored intent. Requires `are_held`. Raises `Damaged` if its record is corrupt."""
        if self._intent is None:
            record = self._engine.get(INTENT_KEY, RECORDS_BUCKET)
            assert record is not None
            self._intent = decode_intent(record.value)
        return self._intent

    @property
    def is_intent_unreadable(self) -> bool:
        try:
            _ = self.are_held and self.intent
        except Damaged:  # the engine has reported it to the replica, which repairs it
            return True
        return False

    def covers(self, key: bytes) -> bool:
        """Whether the intent may change the stored key `key`. Requires `are_held`."""
        if self.is_intent_unreadable:
            return True
        writes = self.intent.writes
        if self._keys is None:
            self._keys = frozenset(writes.keys)
        return key in self._keys or writes.fields[:1] == [CLEAR_FIELD] or self._is_handover(self._keys)

    @staticmethod
    def _is_handover(written: frozenset[bytes]) -> bool:
        """Whether the intent changes the shard's slots, whose new owner may be accepting writes already."""
        return SLOT_RECORD_KEY in written

    def check_keys(self, keys: Iterable[bytes]) -> None:
        """Raises `ChangeInFlight` if a read of the stored keys `keys` must wait. Requires `are_held`."""
        if any(map(self.covers, keys)):
            raise ChangeInFlight

    def check(self, args: list[bytes]) -> None:
        """Raises `ChangeInFlight` if the read `args` must wait. Requires `are_held`."""
        if not uses_only_named_keys(args):
            raise ChangeInFlight
        self.check_keys(keys_of(args))
