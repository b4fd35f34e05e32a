"""One shard's Raft log in memory, as PySyncObj reads and writes it, and how much of it is durable.

The log is a list of `(command, index, term)`. Its first element is the log base, which is entry 1 of term 0 in an empty
log. Every change is buffered as a journal record, and the journal writes those of all shards once per loop iteration.
`durable` is the highest index whose record has been synced. A truncation also lowers the indexes that syncs in flight
will mark as durable.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from enum import IntEnum
from typing import NamedTuple

from pysyncobj.journal import Journal as PySyncObjJournal

from respkv.raft.segment import BASE, ENTRY, LOST, MISSING, RECORD, RESTORED, STATE, TOMBSTONE, TRUNCATE, VOTER_STATUS

Entry = tuple[bytes, int, int]

NO_OP = b"\x01"
PLACEHOLDER = b"\x11\xff\xff\xff\xff"
"""The command of a missing entry. It ends a large command whose chunks cannot exist, so every reader rejects it."""
ENTRY_OVERHEAD_BYTES = 176
"""An entry's memory besides its command: a list slot, a tuple, two integers and the header of a bytes object."""
_JOINED_ENTRIES = 1000
_UNKNOWN = -1
_pack = RECORD.pack


def take_entries(entries: list[Entry], position: int, stop: int, message_bytes: int) -> tuple[list[Entry], int]:
    """Returns the entries for one message, from `position` to at most `stop` (exclusive), and their size in bytes."""
    end, size = position, 0
    while end < stop and (size < message_bytes or end == position):
        size += len(entries[end][0]) + 32
        end += 1
    return entries[position:end], size


class VoterStatus(IntEnum):
    """Whether a replica may vote and acknowledge entries, given any durable state it has lost (`respkv.raft.rejoin`).

    The values are stored on disk.
    """

    VOTER = 0
    LEARNER = 1  # has lost entries: accepts and acknowledges new ones, but neither votes nor campaigns
    STRANGER = 2  # has also lost its term and vote: does nothing until it knows an upper bound on the term
    NEW = 3  # has an empty directory: does nothing until the others have said whether they knew it before


class Tombstone(NamedTuple):
    """The Raft state that a node keeps after its replica of a shard was removed.

    Attributes:
        removed_at: the log index of a configuration that excludes the replica. A leader's request to recreate the
            replica is outdated unless it carries a higher index.
        term, voted_for: kept so that a later replica of the shard never votes twice in one term.
        voter_status: the `VoterStatus` with which a later replica of the shard on this node starts.
    """

    removed_at: int
    term: int
    voted_for: str | None
    voter_status: VoterStatus

    def record(self, shard: int) -> list[bytes]:
        """Returns the tombstone as a journal record: the header, then one byte of voter status and the vote."""
        payload = bytes([self.voter_status]) + (self.voted_for or "").encode()
        return [_pack(TOMBSTONE, shard, self.removed_at, self.term, len(payload)), payload]

    @classmethod
    def from_record(cls, index: int, term: int, payload: bytes) -> Tombstone:
        """Decodes a journal record. Raises ValueError."""
        if not payload:
            raise ValueError("a tombstone without a voter status")
        return cls(index, term, payload[1:].decode() or None, VoterStatus(payload[0]))


class ShardLog(list[Entry], PySyncObjJournal):  # type: ignore[misc]
    """The log of one shard on this node. The node's journal creates and owns it.

    Args:
        records: the journal's write buffer, to which every change is appended.
        dirty: called with this log at its first change since the journal last wrote a frame.

    Attributes:
        bytes: the total size of the commands.
        state_durable: whether the current term, vote and voter status, and all restored entries, are durable.
        durable_base: the index of the newest base whose record has been synced.
        missing: the indexes of the missing entries (`respkv.raft.salvage`).
    """

    def __init__(self, shard: int, records: list[bytes], dirty: Callable[[ShardLog], None]) -> None:
        super().__init__([(NO_OP, 1, 0)])
        self.shard = shard
        self.term = 0
        self.voted_for: str | None = None
        self.voter_status = VoterStatus.VOTER
        self.bytes = 0
        self.durable = 1
        self.state_durable = True
        self._state_sequence = 0
        self._records = records
        self._dirty = dirty
        self._clean = True
        self._written: deque[tuple[int, int]] = deque()
        self.durable_base = 1
        self._bases: deque[tuple[int, int]] = deque()
        self.missing: set[int] = set()

    # -- called by PySyncObj

    def add(self, command: bytes, idx: int, term: int) -> None:
        self.append((command, idx, term))
        self.bytes += len(command)
        self._note(_pack(ENTRY, self.shard, idx, term, len(command)), command)

    def clear(self) -> None:
        raise AssertionError("the log is replaced by reset(), never cleared")

    def deleteEntriesFrom(self, entryFrom: int) -> None:  # noqa: N802,N803 - the library's names
        self.truncate(self[0][1] + entryFrom)

    def deleteEntriesTo(self, entryTo: int) -> None:  # noqa: N802,N803 - the library's names
        raise AssertionError("the library's log compaction is off")

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:  # noqa: N802,N803 - the library's names
        """Does nothing: the commit index is not stored, and is learned again from a leader."""

    def getRaftCommitIndex(self) -> int:  # noqa: N802 - the library's name
        return self[0][1]

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:  # noqa: N802,N803 - the library's names
        self.term = term
        self.voted_for = votedForNodeId
        vote = (votedForNodeId or "").encode()
        self._note(_pack(STATE, self.shard, 0, term, len(vote)), vote)
        self.state_durable = False
        self._state_sequence = -1

    def getCurrentTerm(self) -> int:  # noqa: N802 - the library's name
        return self.term

    def getVotedForNodeId(self) -> str | None:  # noqa: N802 - the library's name
        return self.voted_for

    def _destroy(self) -> None:
        """Does nothing: the journal outlives its users, and the node closes it."""

    # -- called by the rest of respkv.raft

    @property
    def last_index(self) -> int:
        return self[-1][1]

    @property
    def base_index(self) -> int:
        return self[0][1]

    @property
    def memory_bytes(self) -> int:
        return self.bytes + ENTRY_OVERHEAD_BYTES * (len(self) - 1)

    def term_at(self, index: int) -> int | None:
        """Returns the term of entry `index`, or None if it is not in the log."""
        position = index - self[0][1]
        return self[position][2] if 0 <= position < len(self) else None

    def lacks_any_to(self, index: int) -> bool:
        """Returns whether an entry at or below `index` is missing."""
        return any(each <= index for each in self.missing)

    def truncate(self, index: int) -> None:
        """Drops the entries from `index` on."""
        position = index - self[0][1]
        if position <= 0:
            raise AssertionError(f"shard {self.shard}: truncation at {index} would cut the base {self[0][1]}")
        if position >= len(self):
            return
        self._cut(index)
        self.durable = min(self.durable, index - 1)
        self._written = deque((sequence, min(last, index - 1)) for sequence, last in self._written)
        self._note(_pack(TRUNCATE, self.shard, index, 0, 0))

    def trim(self, index: int) -> None:
        """Drops the entries up to `index`, which becomes the base. The state machine must have them on disk."""
        if self[0][1] < index <= self[-1][1]:
            self._drop_to(index)
            self._note(_pack(BASE, self.shard, index, self[0][2], 0))

    def reset(self, index: int, term: int) -> None:
        """Replaces the whole log with the base (`index`, `term`), after a snapshot up to there was installed."""
        if len(self) > 1:
            self._note(_pack(TRUNCATE, self.shard, self[0][1] + 1, 0, 0))
        self._empty(index, term)
        self.durable = index
        self._written.clear()
        self._note(_pack(BASE, self.shard, index, term, 0))

    def lose(self) -> None:
        """Empties the log after the state machine's data was lost. The term and vote are kept."""
        self._empty(1, 0)
        self.durable = self.durable_base = 1
        self._written.clear()
        self._bases.clear()
        self._note(_pack(LOST, self.shard, 0, 0, 0))

    def restore(self, command: bytes, index: int, term: int) -> bool:
        """Gives the missing entry with this index and term its command. Returns False if there is no such entry.

        `durable` may already include the entry, so acknowledgements are held back as they are for a new term.
        """
        if not self._fill(command, index, term):
            return False
        self._note(_pack(RESTORED, self.shard, index, term, len(command)), command)
        self.state_durable = False
        self._state_sequence = -1
        return True

    def set_voter_status(self, voter_status: VoterStatus) -> None:
        """Changes the voter status. As with a vote, no message that reflects it is sent before it is durable."""
        self.voter_status = voter_status
        self._note(_pack(VOTER_STATUS, self.shard, voter_status, 0, 0))
        self.state_durable = False
        self._state_sequence = -1

    def checkpoint(self) -> list[bytes]:
        """Returns records of the current base, term, vote and voter status."""
        vote = (self.voted_for or "").encode()
        voter_status = [_pack(VOTER_STATUS, self.shard, self.voter_status, 0, 0)] if self.voter_status else []
        return [
            *voter_status,
            _pack(BASE, self.shard, self[0][1], self[0][2], 0),
            _pack(STATE, self.shard, 0, self.term, len(vote)),
            vote,
        ]

    def entries_as_records(self) -> list[bytes]:
        """Returns the records of all entries, joined in groups, because small ones take far more memory apart."""
        groups: list[bytes] = []
        for start in range(1, len(self), _JOINED_ENTRIES):
            records: list[bytes] = []
            for command, index, term in self[start : start + _JOINED_ENTRIES]:
                if index in self.missing:
                    records.append(_pack(MISSING, self.shard, index, term, 0))
                else:
                    records += (_pack(ENTRY, self.shard, index, term, len(command)), command)
            groups.append(b"".join(records))
        return groups

    def written(self, sequence: int) -> None:
        """Notes that all records buffered so far were written in frame `sequence`."""
        self._clean = True
        if self._state_sequence < 0:
            self._state_sequence = sequence
        base, last = self[0][1], self[-1][1]
        if last > self.durable:
            self._written.append((sequence, last))
        if base > self.durable_base and not (self._bases and self._bases[-1][1] == base):  # a sync may be far off
            self._bases.append((sequence, base))

    def synced(self, sequence: int) -> bool:
        """Notes that frames up to `sequence` are on the disk. Returns whether entries, term or vote became durable."""
        while self._bases and self._bases[0][0] <= sequence:
            self.durable_base = self._bases.popleft()[1]
        return self.counted(sequence)

    def counted(self, sequence: int) -> bool:
        """Counts frames up to `sequence` as durable. Returns whether entries, term or vote became durable.

        Unless `appendfsync` is `always`, a frame is counted as soon as it is written, before it is synced.
        """
        written, durable, state = self._written, self.durable, self.state_durable
        if not state and 0 <= self._state_sequence <= sequence:
            self.state_durable = True
        while written and written[0][0] <= sequence:
            self.durable = max(self.durable, written.popleft()[1])
        return self.durable > durable or self.state_durable is not state

    @property
    def has_gap(self) -> bool:
        """During replay, whether the log's base is unknown: the earlier entries were in a journal file that has been
        freed, and no log base has been read yet."""
        return self[0][2] == _UNKNOWN

    def replay(self, kind: int, index: int, term: int, payload: bytes) -> None:
        """Applies a record read from the disk.

        Raises:
            ValueError: the record is inconsistent with the log.
        """
        if kind == ENTRY and index == self[-1][1] + 1:  # nearly every record
            self.append((payload, index, term))
            self.bytes += len(payload)
            self.durable = index
            return
        if kind in (ENTRY, MISSING):
            if index <= self[0][1] and not self.has_gap:
                return  # a rollover writes the newest base before the records that were pending
            self._replay_entry(index, term, payload if kind == ENTRY else None)
        elif kind == RESTORED:
            self._fill(payload, index, term)
        elif kind == STATE:
            self.term = term
            self.voted_for = payload.decode() or None
        elif kind == TRUNCATE:
            self._cut(index)
        elif kind == BASE:
            if self.term_at(index) == term:
                self._drop_to(index)
            elif index > self[0][1]:
                self._empty(index, term)
            elif index == self[0][1] and self.has_gap:
                self[0] = (NO_OP, index, term)
        elif kind == LOST:
            self._empty(1, 0)
        elif kind == VOTER_STATUS:
            self.voter_status = VoterStatus(index)
        else:
            raise ValueError(f"unknown record kind {kind}")
        self.durable = self[-1][1]
        self.durable_base = self[0][1]

    def _replay_entry(self, index: int, term: int, command: bytes | None) -> None:
        if index <= self[0][1] or index > self[-1][1] + 1:
            self._empty(index - 1, _UNKNOWN)
        self._cut(index)
        if command is None:
            self.missing.add(index)
            command = PLACEHOLDER
        self.append((command, index, term))
        self.bytes += len(command)

    def _fill(self, command: bytes, index: int, term: int) -> bool:
        if index not in self.missing or self.term_at(index) != term:
            return False
        self.missing.remove(index)
        self[index - self[0][1]] = command, index, term
        self.bytes += len(command) - len(PLACEHOLDER)
        return True

    def _empty(self, index: int, term: int) -> None:
        self[:] = [(NO_OP, index, term)]
        self.bytes = 0
        self.missing.clear()

    def _drop_to(self, index: int) -> None:
        position = index - self[0][1]
        self.bytes -= sum(len(entry[0]) for entry in self[1 : position + 1])
        self[: position + 1] = [(NO_OP, index, self[position][2])]
        if self.missing:
            self.missing = {each for each in self.missing if each > index}

    def _cut(self, index: int) -> None:
        position = max(1, index - self[0][1])
        self.bytes -= sum(len(entry[0]) for entry in self[position:])
        if self.missing:
            self.missing.difference_update(entry[1] for entry in self[position:])
        del self[position:]

    def _note(self, *parts: bytes) -> None:
        self._records.extend(parts)
        if self._clean:
            self._clean = False
            self._dirty(self)

    def __hash__(self) -> int:  # type: ignore[override]  # logs are compared by identity
        return id(self)

    def __eq__(self, other: object) -> bool:
        return self is other
