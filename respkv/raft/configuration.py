"""A shard's Raft configuration, the log entry that changes it, and which configuration is in effect.

A configuration entry is the byte 8 followed by a `Configuration` in MessagePack. It takes effect as soon as it is in a
replica's log, committed or not, and is reverted if it is truncated (Ongaro's thesis, 4.1). The log of a shard whose
members have never changed holds no such entry; the *founding members*, with which the shard was created, then count as
a configuration at index 0.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

import msgspec

from respkv.net.schema import Count

CONFIGURATION: Final = 8  # the first byte of an entry; PySyncObj reserves 0 to 3


class Configuration(msgspec.Struct, frozen=True, kw_only=True):
    """The members of a Raft group, each with the incarnation of its journal.

    Attributes:
        voters, non_voters: incarnations by node id. An incarnation is empty if it is not known.
        epoch: that of the topology for which this configuration was made. A leader that knows only an older topology
            makes no change, so that it cannot undo a newer one.
    """

    voters: dict[str, str]
    non_voters: dict[str, str] = {}
    epoch: Count = 1

    def __post_init__(self) -> None:
        if not self.voters.keys().isdisjoint(self.non_voters):
            raise ValueError("a member is both a voter and a non-voter")

    @classmethod
    def of(cls, voters: Iterable[str]) -> Configuration:
        """Returns the configuration of a shard's founding members."""
        return cls(voters=dict.fromkeys(voters, ""))

    @property
    def members(self) -> tuple[str, ...]:
        return (*self.voters, *self.non_voters)

    def to_entry(self) -> bytes:
        return bytes([CONFIGURATION]) + msgspec.msgpack.encode(self)

    @classmethod
    def from_entry(cls, command: bytes) -> Configuration:
        """Decodes the result of `to_entry`. Raises ValueError."""
        configuration = msgspec.msgpack.decode(memoryview(command)[1:], type=cls)
        if not configuration.voters:
            raise ValueError("a configuration without voters")
        return configuration


class Indexed(NamedTuple):
    """A configuration and the index of its log entry, which is 0 for the founding members."""

    at: Count
    configuration: Configuration


UNKNOWN: Final = Indexed(0, Configuration(voters={}))
"""Stands for the configuration of a replica that knows none. Such a replica waits for a leader to contact it."""


class ConfigurationHistory:
    """The newest configuration known to be committed, and the configuration entries after it in the log.

    `committed` can be ahead of the log, if a leader sent it when adding this replica or the log was lost. Entries up to
    its index are then ignored.
    """

    def __init__(self, committed: Indexed) -> None:
        self.committed = committed
        self._uncommitted: list[Indexed] = []

    @property
    def latest(self) -> Indexed:
        """The configuration in effect."""
        return self._uncommitted[-1] if self._uncommitted else self.committed

    def append(self, entries: Iterable[tuple[bytes, int, int]]) -> None:
        """Records the configuration entries among `entries`, which were added to the end of the log."""
        for command, index, _ in entries:
            if command[0] == CONFIGURATION and index > self.committed.at:
                self._uncommitted.append(Indexed(index, Configuration.from_entry(command)))

    def truncate(self, index: int) -> None:
        """Reverts the configuration entries from `index` on, which were dropped from the log."""
        while self._uncommitted and self._uncommitted[-1].at >= index:
            self._uncommitted.pop()

    def commit(self, committed: Indexed) -> None:
        """Records that a configuration is committed. Does nothing if a newer committed one is known."""
        if committed.at > self.committed.at:
            self.committed = committed
            self._uncommitted = [each for each in self._uncommitted if each.at > committed.at]
