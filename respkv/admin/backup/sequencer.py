"""Gives the entries of all shards archive times, so that the entries before any time form a consistent state.

Shard clocks differ, so cutting each log at one timestamp could split a cross-shard transaction. The archive time of an
entry is its timestamp, raised as in a Lamport clock until it is later than that of everything the entry depends on:

1. It is later than the shard's previous entry, and than any time at which the shard had no further entry (`_stamp`).
2. A decision is later than the intents of its round (`_after_intents`).
3. An entry that applies an intent is later than the decision of its round (`_after_decision`).

An entry is held, with all later ones of its shard, until what it depends on has been read. Two rules complete this:

4. A time can be restored only when every shard that owns slots has passed it (`until_us`).
5. A restore applies a remaining intent if, and only if, it includes the decision (`replay.Replay._settle`).

This module does no I/O.
"""

from __future__ import annotations

from collections import defaultdict, deque
from copy import deepcopy
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

import msgspec

from respkv.admin.backup.objects import Block, Cursor, Flush, LogEntry, LogHeader
from respkv.cluster.topology import Topology
from respkv.fileio.checksum import crc32
from respkv.keyspace import system
from respkv.keyspace.system import CLUSTER_MAP, DATABASES_MAX, INTENT_KEY, RECORDS_BUCKET, client_key, system_key
from respkv.raft.chunking import LAST, PIECE
from respkv.shard.protocol.backup import LogPage, SnapshotInfo
from respkv.shard.protocol.cross_shard import COORDINATOR_SHARD, decode_intent
from respkv.shard.protocol.entry import entry_at, rows_of, written
from respkv.storage.record import CLEAR_FIELD, TOMBSTONE_FIELD, Columns

if TYPE_CHECKING:  # a restore need not import PySyncObj
    from respkv.raft.log import Entry

STEP_BACK_MS_MAX: Final = 10_000
"""If a shard's time of day goes back further, its entries would long get misleading times, so the timeline ends."""
_MAP_KEY: Final = system_key(CLUSTER_MAP)


class Gap(Exception):
    """The timeline cannot be continued. The message says why."""


class _Map(msgspec.Struct):
    """The fields of the cluster map that matter here."""

    topology: Topology
    cluster: str = ""


@dataclass(slots=True)
class _Held:
    """A Raft entry that has no archive time yet.

    Attributes:
        time_us: its timestamp as a time of day.
        columns: its records; None if it is the first entry of a term or a Raft configuration.
        prepares: the round whose intent it stores.
        applies_intent: it removes an intent, and has writes.
        decisions: on shard 0, the decisions that it writes, by shard. A FLUSHALL also writes the old ones again.
        topology: on shard 0, that of the cluster map that it writes.
    """

    raft_entry: Entry
    time_us: int = 0
    clock_ms: int = 0
    columns: Columns | None = None
    prepares: int | None = None
    applies_intent: bool = False
    decisions: dict[int, int] = field(default_factory=dict)
    topology: Topology | None = None


@dataclass(slots=True)
class _Shard:
    """What has been read of one shard beyond its `cursor`.

    Attributes:
        tail: the last entry that was read and is not a chunk, followed by the chunks after it.
        complete_us: the time up to which nothing follows `held`.
        now_ms: the time of day of the last complete page.
    """

    cursor: Cursor
    held: deque[_Held] = field(default_factory=deque)
    tail: list[Entry] = field(default_factory=list)
    complete_us: int = 0
    now_ms: int = 0


def first_header(snapshots: dict[int, SnapshotInfo]) -> LogHeader:
    """Returns the state from which a timeline begins, given a cut."""
    cursors = {
        shard: Cursor(index=info.index, term=info.term, time_us=1000 * info.now_ms, ahead_ms=info.ahead_ms)
        for shard, info in snapshots.items()
    }
    return LogHeader(history=snapshots[COORDINATOR_SHARD].history, until_us=0, cursors=cursors)


class Sequencer:
    """Continues a timeline after the log object with `header`.

    Attributes:
        size_bytes: the size of the records that `take` would return, before compression.
    """

    def __init__(self, header: LogHeader) -> None:
        self.history = header.history
        self.size_bytes = 0
        self._shards = {
            number: _Shard(deepcopy(cursor), now_ms=cursor.time_us // 1000) for number, cursor in header.cursors.items()
        }
        self._entries: defaultdict[int, list[LogEntry]] = defaultdict(list)
        self._flushes: list[Flush] = []

    @property
    def shards(self) -> list[int]:
        return sorted(self._shards)

    def is_held(self, number: int) -> bool:
        """Whether a shard has held entries. It must not be read meanwhile, which bounds the memory."""
        return bool(self._shards[number].held)

    def is_needed(self, number: int) -> bool:
        """Whether `until_us` depends on reading the shard."""
        return self._shards[number].cursor.owns_slots or bool(self.waiting_for(number))

    def wanted_index(self, number: int) -> int:
        """Returns the index from which to read a shard: that of the last entry read."""
        shard = self._shards[number]
        return shard.tail[-1][1] if shard.tail else shard.cursor.index

    def waiting_for(self, number: int) -> list[_Held]:
        """Returns the held entries that lack an entry of the shard `number`."""
        return [
            shard.held[0]
            for other, shard in self._shards.items()
            if shard.held and number in self._lacking(other, shard.held[0])
        ]

    @property
    def until_us(self) -> int:
        return min(shard.cursor.time_us for shard in self._shards.values() if shard.cursor.owns_slots)

    @property
    def latest_us(self) -> int:
        """No entry that has an archive time so far has a later one."""
        return max(shard.cursor.time_us for shard in self._shards.values())

    def take(self) -> tuple[LogHeader, list[Block]]:
        """Returns the next log object."""
        cursors = {number: deepcopy(shard.cursor) for number, shard in self._shards.items()}
        header = LogHeader(history=self.history, until_us=self.until_us, cursors=cursors, flushes=tuple(self._flushes))
        blocks = [Block.of(number, entries) for number, entries in self._entries.items()]
        self._entries, self._flushes, self.size_bytes = defaultdict(list), [], 0
        return header, blocks

    # -- reading

    def add(self, number: int, page: LogPage) -> None:
        """Adds the page that a shard has returned for `wanted_index`. Raises `Gap`."""
        shard, waiting = self._shards[number], self.waiting_for(number)
        if not _continues(shard, page):
            raise Gap(f"the log of shard {number} differs from what is archived")
        shard.tail = shard.tail or page.entries[:1]
        for entry in page.entries[1:]:
            shard.tail.append(entry)
            if entry[0][0] != PIECE:
                shard.held.append(held := self._inspect(number, shard.tail, page.ahead_ms))
                shard.tail = [entry]
                if held.topology is not None:
                    self._add_shards(held.topology)
        if page.is_complete:
            if page.now_ms < shard.now_ms - STEP_BACK_MS_MAX:
                raise Gap(f"the clock of shard {number} has gone back by {(shard.now_ms - page.now_ms) // 1000} s")
            shard.now_ms, shard.complete_us = page.now_ms, 1000 * page.now_ms
            shard.cursor.ahead_ms = page.ahead_ms
        while sum(self._release(each) for each in self.shards):
            pass
        # What an entry depends on was committed before it, so a later read to the end of that log must find it.
        is_absent = (
            page.is_complete and not shard.held and any(a is b for a in waiting for b in self.waiting_for(number))
        )
        if is_absent or self._is_deadlocked():
            raise Gap("the logs of the shards disagree about a cross-shard transaction")

    def _is_deadlocked(self) -> bool:
        held = self._shards[COORDINATOR_SHARD].held
        return bool(held) and any(self._shards[each].held for each in self._lacking(COORDINATOR_SHARD, held[0]))

    def _inspect(self, number: int, tail: list[Entry], ahead_ms: int) -> _Held:
        """Decodes the last entry of `tail`."""
        command, index, _ = tail[-1]
        if command[0] not in (0, LAST):
            return _Held(tail[-1])
        if (found := entry_at(tail, index)) is None:
            raise Gap(f"entry {index} of shard {number} has an unknown format")
        clock_ms, columns = found
        held = _Held(tail[-1], 1000 * (clock_ms - ahead_ms), clock_ms, columns)
        if not columns.fields or RECORDS_BUCKET not in columns.buckets:
            return held
        for row in rows_of(columns):
            if row.key == INTENT_KEY and row.field == TOMBSTONE_FIELD:
                held.applies_intent = len(columns.keys) > 1
            elif row.key == INTENT_KEY:
                held.prepares = decode_intent(row.value).round
            elif number == COORDINATOR_SHARD and row.key.startswith(INTENT_KEY):
                held.decisions[int(row.key.removeprefix(INTENT_KEY))] = int(row.value)
            elif number == COORDINATOR_SHARD and row.key == _MAP_KEY:
                cluster_map = msgspec.msgpack.decode(system.unpack(row.value).content, type=_Map)
                if cluster_map.cluster == self.history:  # a recovery leaves an obsolete map in shard 0
                    held.topology = cluster_map.topology
        return held

    # -- the rules

    def _new_decisions(self, held: _Held) -> list[tuple[int, Cursor, int]]:
        """Returns the shard, its cursor and the round, for each decision of `held` that is not archived already."""
        cursors = ((each, self._shards[each].cursor) for each in held.decisions if each in self._shards)
        return [(each, at, held.decisions[each]) for each, at in cursors if at.decision != held.decisions[each]]

    def _lacking(self, number: int, held: _Held) -> list[int]:
        """Returns the shards with an entry that `held` depends on and that has no archive time yet."""
        cursor = self._shards[number].cursor
        if held.applies_intent:
            return [] if cursor.intent is not None and cursor.decision == cursor.intent else [COORDINATOR_SHARD]
        return [each for each, at, round_id in self._new_decisions(held) if round_id not in at.undecided]

    def _after_intents(self, held: _Held) -> int:
        return max((at.undecided[round_id] for _, at, round_id in self._new_decisions(held)), default=0) + 1

    @staticmethod
    def _after_decision(cursor: Cursor) -> int:
        return cursor.decided_us + 1

    def _stamp(self, cursor: Cursor, held: _Held) -> int:
        time_us = max(held.time_us, cursor.time_us + 1)
        if held.decisions:
            time_us = max(time_us, self._after_intents(held))
        if held.applies_intent:
            time_us = max(time_us, self._after_decision(cursor))
        return time_us

    def _release(self, number: int) -> int:
        """Archives a shard's held entries up to the first that must wait, and returns their number."""
        shard, count = self._shards.get(number), 0
        if shard is None:  # it has just been removed
            return 0
        cursor = shard.cursor
        while shard.held:
            held = shard.held[0]
            if (held.decisions or held.applies_intent) and self._lacking(number, held):
                return count
            shard.held.popleft()
            count += 1
            command, cursor.index, cursor.term = held.raft_entry
            cursor.checksum = crc32(command)
            if held.columns is not None:
                cursor.time_us, cursor.written = self._stamp(cursor, held), (cursor.index, cursor.checksum)
                self._archive(number, cursor, held, held.columns)
        cursor.time_us = max(cursor.time_us, shard.complete_us)
        return count

    def _archive(self, number: int, cursor: Cursor, held: _Held, columns: Columns) -> None:
        time_us = cursor.time_us
        if columns.keys:
            self._entries[number].append(LogEntry(cursor.index, time_us, held.clock_ms, written(columns)))
            self.size_bytes += len(columns.records)
        if not columns.fields:
            return
        if held.prepares is not None:
            cursor.intent, cursor.undecided[held.prepares] = held.prepares, time_us
        for _, participant, round_id in self._new_decisions(held):
            rounds = list(participant.undecided)
            for earlier in rounds[: rounds.index(round_id) + 1]:  # those before it were aborted
                del participant.undecided[earlier]
            participant.decision, participant.decided_us = round_id, time_us
        if held.topology is not None:
            self._follow(held.topology, time_us)
        if columns.fields[0] == CLEAR_FIELD and not held.applies_intent:
            self._flushes.append(Flush(time_us, flushed_databases(columns)))

    def _add_shards(self, topology: Topology) -> None:
        """Starts to read the new shards of a cluster map, from the beginning of their logs.

        The map may be that of a shard's first handover, whose decision must then wait for that shard. One that has
        lost all its slots before the timeline began is left out, because its intents have no decisions in the timeline.
        """
        for each in topology.shards:
            if each.id not in self._shards and not each.is_removed and (each.tokens or not each.slot_epoch):
                self._shards[each.id] = _Shard(Cursor(index=1, term=0, time_us=0, owns_slots=False))

    def _follow(self, topology: Topology, time_us: int) -> None:
        """Notes which shards own slots in a cluster map that was written at `time_us`, and which are removed."""
        for each in topology.shards:
            if each.is_removed:
                self._shards.pop(each.id, None)
            elif each.id in self._shards:
                cursor = self._shards[each.id].cursor
                if each.tokens and not cursor.owns_slots:
                    cursor.time_us = max(cursor.time_us, time_us)
                cursor.owns_slots = bool(each.tokens)


def _continues(shard: _Shard, page: LogPage) -> bool:
    """Whether `page` begins with the last entry that was read."""
    if shard.tail and shard.tail[-1][1] != shard.cursor.index:  # a chunk
        return bool(page.entries) and page.entries[0][2] == shard.tail[-1][2]
    return begins_at(page, shard.cursor)


def begins_at(page: LogPage, cursor: Cursor) -> bool:
    """Whether `page` begins with the entry at `cursor`. After a restore of directories, terms can repeat."""
    if not page.entries:
        return False
    command, index, term = page.entries[0]
    return term == cursor.term and (index == page.base_index or cursor.checksum in (None, crc32(command)))


def flushed_databases(columns: Columns) -> tuple[int, ...] | None:
    """Returns the databases of the flush in `columns`, or None for a FLUSHALL."""
    cleared = columns.keys[: columns.fields.count(CLEAR_FIELD)]
    databases = sorted({client_key(key)[0] for key in cleared if key})
    is_flushall = b"" in cleared and not any(key.endswith(system.FLUSHDB_MARK) for key in cleared)
    return None if is_flushall or len(databases) == DATABASES_MAX else tuple(databases)
