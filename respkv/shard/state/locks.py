"""The keys of a shard whose applied values may be outdated, so that their reads must wait.

- A shard that has prepared a cross-shard transaction stores an intent. Other shards may have applied their part
  already, so its keys are locked until the round is settled. A flush or a handover of slots locks all keys.
- A follower may have acknowledged the entries that its leader has vouched for
  (`respkv.shard.pipeline.leading.vouching`), so their keys are locked until the leader has applied them. A read
  `skips_vouched` once those are applied that were vouched for when it arrived. Later ones are concurrent with it.

A read that names no keys waits for every lock. `ChangeInFlight` tells the caller to repeat it later.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from respkv.keyspace.system import INTENT_KEY, RECORDS_BUCKET, SLOT_RECORD_KEY
from respkv.keyspace.values import ChangeInFlight
from respkv.shard.protocol.cross_shard import Intent, decode_intent
from respkv.shard.protocol.operations import keys_of, uses_only_named_keys
from respkv.storage.batch import CLEAR_FIELD
from respkv.storage.engine import Reader
from respkv.storage.errors import Damaged
from respkv.system.clock import Clock


class Locks:
    """Tracks the intent in the shard's storage engine, the vouched entries, and the keys that they lock.

    `on_change` is called after `are_held` has changed.

    Attributes:
        are_held: whether any key may be locked. Only then must a read call `check` or `check_keys`.
        has_intent: whether an intent is stored.
        vouched: the index of the last entry that is vouched for and not yet applied, or 0.
    """

    def __init__(self, engine: Reader, clock: Clock, on_change: Callable[[], None]) -> None:
        self.are_held = self.has_intent = engine.has(INTENT_KEY, RECORDS_BUCKET)
        self.vouched = 0
        self._vouched_keys: dict[bytes, int] = {}  # with the last such entry that writes each
        self._on_change = on_change
        self._engine = engine
        self._now = clock.now
        self._changed_at = clock.now()
        self._intent: Intent | None = None  # loaded on first use, which followers never make
        self._keys: frozenset[bytes] | None = None

    def refresh(self) -> None:
        """Must be called after a Raft log entry has stored or removed the intent."""
        self.has_intent = self._engine.has(INTENT_KEY, RECORDS_BUCKET)
        self._intent = self._keys = None
        self._changed_at = self._now()
        self._update()

    def vouch(self, index: int, keys: Sequence[bytes]) -> None:
        """Locks the stored `keys` until the entry `index`, which writes them, is applied."""
        self.vouched = index
        self._vouched_keys.update(dict.fromkeys(keys, index))
        self._update()

    def release_vouched(self, applied: int) -> None:
        """Unlocks the keys of the entries up to `applied`."""
        if applied < self.vouched:
            self._vouched_keys = {key: index for key, index in self._vouched_keys.items() if index > applied}
        else:
            self.vouched, self._vouched_keys = 0, {}
            self._update()

    def _update(self) -> None:
        if self.are_held != (self.has_intent or self.vouched > 0):
            self.are_held = not self.are_held
            self._on_change()

    @property
    def held_s(self) -> float:
        """The time since this replica applied or loaded the stored intent, or 0 if there is none."""
        return self._now() - self._changed_at if self.has_intent else 0.0

    @property
    def intent(self) -> Intent:
        """The stored intent. Requires `has_intent`. Raises `Damaged` if its record is corrupt."""
        if self._intent is None:
            record = self._engine.get(INTENT_KEY, RECORDS_BUCKET)
            assert record is not None
            self._intent = decode_intent(record.value)
        return self._intent

    @property
    def is_intent_unreadable(self) -> bool:
        try:
            _ = self.has_intent and self.intent
        except Damaged:  # the engine has reported it to the replica, which repairs it
            return True
        return False

    def covers(self, key: bytes) -> bool:
        """Whether the stored key `key` is locked."""
        return key in self._vouched_keys or (self.has_intent and self._intent_covers(key))

    def _intent_covers(self, key: bytes) -> bool:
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

    def check_keys(self, keys: Iterable[bytes], *, skips_vouched: bool = False) -> None:
        """Raises `ChangeInFlight` if a read of the stored keys `keys` must wait."""
        if (self.has_intent or not skips_vouched) and any(map(self.covers, keys)):
            raise ChangeInFlight

    def check(self, args: list[bytes], *, skips_vouched: bool = False) -> None:
        """Raises `ChangeInFlight` if the read `args` must wait. Requires `are_held`."""
        if self.has_intent or not skips_vouched:
            if not uses_only_named_keys(args):
                raise ChangeInFlight
            self.check_keys(keys_of(args))
