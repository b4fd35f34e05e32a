"""Orders the entries of an archive's log into moments. This module does no I/O.

An entry that applies an intent is later than the decision, so readers that took each entry at its own time would see
part of a transaction. A moment therefore has an intent's writes together with the decision, as a restore does (rule 5
in `sequencer`), and the entry that applies them is left out.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

from respkv.admin.backup.objects import Block, LogEntry, LogHeader
from respkv.keyspace.slots import SlotRecord, decode_slot_record, slot_of_stored
from respkv.keyspace.system import INTENT_KEY, RECORDS_BUCKET, SLOT_RECORD_KEY
from respkv.shard.protocol.cross_shard import Intent, decode_intent
from respkv.shard.protocol.entry import columns_of, rows_of
from respkv.storage.record import CLEAR_FIELD, TOMBSTONE_FIELD, Columns


@dataclass
class ShardState:
    """What the meaning of a shard's next entries depends on.

    Attributes:
        index: that of the last entry that was read.
        intent: the one that awaits its decision.
        intent_us, slots_us: the archive times at which `intent` and `slots` were written; 0 if they are unknown.
        removed_us: if the shard has been removed, no later entry concerns it. Its last ones may never be archived.
    """

    index: int = 0
    intent: Intent | None = None
    slots: SlotRecord = field(default_factory=SlotRecord)
    intent_us: int = 0
    slots_us: int = 0
    removed_us: float = inf


class ShardWrites(NamedTuple):
    """The records of one shard in a moment. `hidden` has the slots that are hidden before or after them."""

    shard: int
    columns: Columns
    hidden: frozenset[int]
    is_handover: bool
    is_intent: bool = False

    @property
    def cleared(self) -> list[bytes]:
        """The keys of its clear records, which come first."""
        return self.columns.keys[: self.columns.fields.count(CLEAR_FIELD)]

    def is_visible(self, key: bytes) -> bool:
        """Whether the record of the stored `key` is a change for clients, and not part of a migration."""
        return not self.hidden or slot_of_stored(key) not in self.hidden


class Moment(NamedTuple):
    """The writes with the archive time `time_us`.

    A reader of the entries from `origin_us` on finds this moment and all later ones without a base copy.
    `shard_count` may include shards that are added or removed in the log objects around it.
    """

    time_us: int
    origin_us: int
    writes: list[ShardWrites]
    shard_count: int = 1


class Moments:
    """Continues after the `states` of the shards, by number. A shard without one has no intent and no hidden slots."""

    def __init__(self, states: dict[int, ShardState]) -> None:
        self._states = defaultdict(ShardState, states)
        self._waiting: defaultdict[int, list[tuple[int, LogEntry]]] = defaultdict(list)  # by archive time

    def add(self, header: LogHeader, blocks: list[Block]) -> Iterator[Moment]:
        """Adds the next log object, which may repeat entries, and yields the moments before its `until_us`.

        Their times increase, except for those of a shard without slots, whose keys are all hidden.
        """
        for block in blocks:
            state = self._states[block.shard]
            for entry in block.entries():
                if entry.index > state.index:
                    state.index, state.removed_us = entry.index, inf
                    self._waiting[entry.time_us].append((block.shard, entry))
        last_us = max(self._waiting, default=0)
        for shard in self._states.keys() | header.cursors.keys():
            state = self._states[shard]
            state.removed_us = inf if shard in header.cursors else min(state.removed_us, last_us)
        for time_us in sorted(each for each in self._waiting if each < header.until_us):
            states = [state for state in self._states.values() if time_us <= state.removed_us]
            origin_us = self.origin_us(time_us)
            writes: list[ShardWrites] = []
            for shard, entry in self._waiting.pop(time_us):
                self._add_writes(writes, shard, time_us, columns_of([entry.writes]))
            if writes:
                yield Moment(time_us, origin_us, sorted(writes, key=lambda each: each.shard), len(states))

    def origin_us(self, time_us: int) -> int:
        """Returns `Moment.origin_us` for a time between the last moment that was yielded and the next."""
        return min([time_us, *_origins_us([state for state in self._states.values() if time_us <= state.removed_us])])

    def _add_writes(
        self, writes: list[ShardWrites], shard: int, written_us: int, columns: Columns, *, is_intent: bool = False
    ) -> None:
        """Adds the records that the log has at `written_us`, and the intents that they commit."""
        state = self._states[shard]
        before, has_internal = state.slots, bool(columns.fields) and RECORDS_BUCKET in columns.buckets
        rows = {row.key: row for row in rows_of(columns) if row.bucket == RECORDS_BUCKET} if has_internal else {}
        if (row := rows.get(INTENT_KEY)) is not None:
            state.intent = None if row.field == TOMBSTONE_FIELD else decode_intent(row.value)
            state.intent_us = written_us
            return
        for key, row in rows.items():
            if key == SLOT_RECORD_KEY:
                state.slots, state.slots_us = decode_slot_record(row.value), written_us
            elif key.startswith(INTENT_KEY):  # a decision; a FLUSHALL writes the old ones again
                participant = self._states[number := int(key.removeprefix(INTENT_KEY))]
                if (intent := participant.intent) is not None and intent.round == int(row.value):
                    participant.intent = None
                    self._add_writes(writes, number, participant.intent_us, columns_of([intent.writes]), is_intent=True)
        if columns.keys:
            hidden = before.hidden if state.slots is before else before.hidden | state.slots.hidden
            writes.append(ShardWrites(shard, columns, hidden, before.epoch != state.slots.epoch, is_intent))


def _origins_us(states: list[ShardState]) -> Iterator[int]:
    for state in states:
        if state.intent is not None:
            yield state.intent_us
        if state.slots.importing or state.slots.dropping:
            yield state.slots_us
