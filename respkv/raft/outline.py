"""The journal's outline, which lets a node tell what a corrupt frame has cost it (`respkv.raft.salvage`).

An outline is the MessagePack payload of a `BASE` record with index 0. Replay ignores such a record. It
repeats what the journal records before it say, so losing it loses nothing.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping
from operator import itemgetter

import msgspec

from respkv.raft.log import PLACEHOLDER, ShardLog, Tombstone, VoterStatus
from respkv.raft.segment import BASE, RECORD

Commands = Mapping[tuple[int, int, int], bytes]
"""The commands of log entries, by shard, index and term."""


class LogOutline(msgspec.Struct, array_like=True, gc=False):
    """One shard's Raft state without its commands.

    Attributes:
        ends: the index and term of the log base, and then of the last entry of each term in the log.
    """

    term: int
    voted_for: str | None
    voter_status: VoterStatus
    ends: list[tuple[int, int]]

    @classmethod
    def of(cls, shard_log: ShardLog) -> LogOutline:
        ends, position = [shard_log[0][1:]], 1
        while position < len(shard_log):
            position = bisect_right(shard_log, shard_log[position][2], position, key=itemgetter(2))
            ends.append(shard_log[position - 1][1:])
        return cls(shard_log.term, shard_log.voted_for, shard_log.voter_status, ends)

    def records(self, shard: int, commands: Commands) -> list[bytes]:
        """Returns the journal records of the whole log. An entry that is not in `commands` is a missing entry."""
        shard_log = ShardLog(shard, [], lambda _: None)
        shard_log.term, shard_log.voted_for, shard_log.voter_status = self.term, self.voted_for, self.voter_status
        shard_log.reset(*self.ends[0])
        for end, term in self.ends[1:]:
            for index in range(shard_log.last_index + 1, end + 1):
                command = commands.get((shard, index, term))
                shard_log.append((PLACEHOLDER if command is None else command, index, term))
                if command is None:
                    shard_log.missing.add(index)
        return shard_log.checkpoint() + shard_log.entries_as_records()


class Outline(msgspec.Struct, array_like=True, gc=False):
    """The logs and the tombstones of a journal, by shard."""

    logs: dict[int, LogOutline]
    tombstones: dict[int, Tombstone]

    @classmethod
    def from_record(cls, kind: int, index: int, payload: bytes) -> Outline | None:
        """Decodes a journal record, or returns None if it is not an outline. Raises ValueError."""
        return msgspec.msgpack.decode(payload, type=cls) if kind == BASE and index == 0 else None

    def records(self, commands: Commands) -> list[bytes]:
        """Returns journal records that restore this state when they are replayed from an empty one."""
        parts = [part for shard, tombstone in self.tombstones.items() for part in tombstone.record(shard)]
        return parts + [part for shard, each in self.logs.items() for part in each.records(shard, commands)]


def outline_record(logs: dict[int, ShardLog], tombstones: dict[int, Tombstone]) -> list[bytes]:
    """Returns an outline as a journal record. `logs` must not be empty, because the record has to name one of them."""
    payload = msgspec.msgpack.encode(Outline({shard: LogOutline.of(each) for shard, each in logs.items()}, tombstones))
    return [RECORD.pack(BASE, next(iter(logs)), 0, 0, len(payload)), payload]
