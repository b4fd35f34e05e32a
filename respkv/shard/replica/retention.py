"""Decides which trimmed entries a replica keeps in its log spool (`respkv.raft.spool`), and for how long.

A *hold* says that one member may lack the entries after some index. Entries are spooled only while a hold covers them,
so a shard whose members keep up writes nothing. A member gets a hold when it is disconnected, is sent a snapshot, or
has not acknowledged an entry that the leader trims, and loses it once it has caught up.

Followers keep a spool too, so that it survives a failover. They see for themselves which members are disconnected, and
the leader announces its holds to them (`respkv.control.log_holds`). A follower ends the hold of a connected member
that the leader has not announced for `members_connected_s`.

A hold *lapses* when its entries are larger than the shard's data files, because a snapshot is then cheaper, or when the
spool is dropped for lack of space or after an error. Nothing more is kept for that member until it is sent a snapshot.
The entries after a snapshot are limited only by the disk: giving them up would call for yet another snapshot.

With `journal-keep-bytes` at 0, only the receiver of a snapshot gets a hold.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

import structlog

from respkv.raft.group import Group
from respkv.raft.spool import LogSpool

log = structlog.get_logger()

_LAPSED: Final = 0  # below every log base


@dataclass
class _Hold:
    """Keeps the entries after `index`.

    Attributes:
        renewed_at: when the member was last known to need them.
        allowed_bytes: raises the usual limit after a snapshot, to twice what was written during the transfer.
    """

    index: int
    renewed_at: float
    allowed_bytes: int = 0


class Retention:
    """Trims one replica's log, and spools the entries that a member lacks.

    Args:
        keep_bytes: the option `journal-keep-bytes`.
        data_bytes: returns the size of the replica's data files.
        snapshot_index: returns the index of the snapshot that a member is receiving or has just installed, or 0.
    """

    def __init__(
        self,
        group: Group,
        spool: LogSpool,
        keep_bytes: int,
        *,
        data_bytes: Callable[[], int],
        snapshot_index: Callable[[str], int],
    ) -> None:
        self._group = group
        self._spool = spool
        self._keep_bytes = keep_bytes
        self._data_bytes = data_bytes
        self._snapshot_index = snapshot_index
        self._now = group.clock.now
        self._holds: dict[str, _Hold] = {}
        self._applied_before = 0  # at the previous `trim`

    @property
    def holds(self) -> dict[str, int]:
        """The index of each hold that has not lapsed, by member."""
        return {name: hold.index for name, hold in self._holds.items() if hold.index >= self._spool.base_index}

    def _exceeds_limit(self, size_bytes: int) -> bool:
        excess_bytes = size_bytes - self._keep_bytes  # a hold may begin a whole log before the member's last entry
        return excess_bytes > 0 and excess_bytes > self._group.tunables.spool_data_multiple * self._data_bytes()

    @property
    def is_strained(self) -> bool:
        """Whether the spool has outgrown the shard, or would soon have to give up its disk space."""
        return self._spool.is_short_of_space or self._exceeds_limit(self._spool.bytes)

    def trim(self, index: int, stored_by_all: int) -> None:
        """Updates the holds, and trims the log up to `index`. Call it at least once a second.

        All members are presumed to have the entries up to `stored_by_all`.
        """
        group, spool = self._group, self._spool
        self._holds = {name: hold for name, hold in self._holds.items() if name in group.nodes}
        for name in group.nodes:
            if group.leader and group.is_connected(name) and (self._snapshot_index(name) or group.matched(name)):
                self._follow_progress(name, index)
            elif group.leader or not group.is_connected(name):
                self._hold_unknown(name, max(group.log.base_index, stored_by_all))
            else:
                self._expire(name)
        self._applied_before = group.applied
        self._enforce_limit()
        needed_after = min(self.holds.values(), default=max(index, group.log.base_index))
        spool.drop_to(needed_after)
        if index > max(needed_after, group.log.base_index):
            spool.trim_log(index)
        elif index > group.log.base_index:
            group.log.trim(index)

    def adopt(self, announced: Mapping[str, int]) -> None:
        """On a follower, takes over the holds of its leader."""
        group, own, now = self._group, self.holds, self._now()
        for name in group.nodes:
            if name in announced:
                index = max(announced[name], self._spool.base_index)
                if group.is_connected(name):  # it is advancing, so later entries are of use even without the earlier
                    self._holds[name] = _Hold(index, now)
                elif name in own:
                    self._holds[name].index = min(own[name], index)
            elif group.is_connected(name):
                self._holds.pop(name, None)

    def _follow_progress(self, name: str, trimmed_to: int) -> None:
        """On the leader, updates the hold of a member whose position it knows."""
        snapshot_index, matched = self._snapshot_index(name), self._group.matched(name)
        hold = self._holds.get(name)
        if matched >= max(snapshot_index, trimmed_to, self._applied_before if hold else 0):
            self._holds.pop(name, None)
        elif hold or snapshot_index or self._keep_bytes:
            hold = self._holds[name] = hold or _Hold(_LAPSED, 0.0)
            hold.renewed_at = self._now()
            if matched >= snapshot_index:
                hold.index = matched
            else:
                self._hold_for_snapshot(hold, snapshot_index)

    def _hold_for_snapshot(self, hold: _Hold, index: int) -> None:
        """Earlier entries stay as long as they may: a halted member that has no room for the snapshot can use them."""
        spool = self._spool
        if not spool.base_index <= hold.index < index or self._exceeds_limit(spool.bytes_after(hold.index)):
            hold.index = index
        hold.allowed_bytes = 2 * spool.bytes_after(index)

    def _hold_unknown(self, name: str, index: int) -> None:
        """Keeps a hold for a member that is disconnected or has not responded. A new one begins at `index`."""
        if self._keep_bytes:
            self._holds.setdefault(name, _Hold(index, 0.0)).renewed_at = self._now()
        elif not self._group.is_connected(name):
            self._holds.pop(name, None)

    def _expire(self, name: str) -> None:
        """On a follower, ends the hold of a connected member if no leader has announced it for a while."""
        group, hold = self._group, self._holds.get(name)
        if hold is None:
            return
        if group.leader_id is None:
            hold.renewed_at = self._now()
        elif self._now() - hold.renewed_at >= group.tunables.members_connected_s:
            del self._holds[name]

    def _enforce_limit(self) -> None:
        for name, index in self.holds.items():
            hold, held_bytes = self._holds[name], self._spool.bytes_after(index)
            if held_bytes > hold.allowed_bytes and self._exceeds_limit(held_bytes):
                hold.index = _LAPSED
                log.info("log_spool_limit_reached", shard=self._group.shard, peer=name, bytes=held_bytes)
