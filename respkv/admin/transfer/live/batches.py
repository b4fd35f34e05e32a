"""Groups the writes that a live import replays, so that each group is either pipelined or one transaction.

A group is sent between MULTI and EXEC in two cases:

- It contains a transaction of the source, whose writes readers of the target should see all at once.
- It contains a command with several keys. If those are on several shards, the target would interrupt the pipeline for a
  two-phase commit of that command alone, whereas a transaction needs only one for all its commands.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from respkv.admin.transfer.live.replication import Write

# A transaction across shards delays their other writes, and is aborted after `cluster-timeout-ms`.
_GROUP_WRITES: Final = 250
_GROUP_BYTES: Final = 256 << 10


class PlannedWrite(NamedTuple):
    """A write to replay, with its keys.

    The target must execute it before the Unix time `safe_until_ms`, when a key or hash field that it uses may expire.
    """

    write: Write
    keys: Sequence[bytes]
    safe_until_ms: int


@dataclass(slots=True)
class WriteGroup:
    writes: list[PlannedWrite] = field(default_factory=list)
    needs_transaction: bool = False

    @property
    def is_full(self) -> bool:
        writes = self.writes
        return len(writes) >= _GROUP_WRITES or writes[-1].write.end - writes[0].write.end >= _GROUP_BYTES


class ReplayBatch:
    """Collects planned writes in order, in groups. A transaction of the source is never split between two."""

    def __init__(self) -> None:
        self._groups: list[WriteGroup] = []
        self._is_first = True  # the next write is the first of its transaction

    def begin_transaction(self) -> None:
        """Must be called before the writes of each MULTI block, and before each write outside one."""
        self._is_first = True

    def add(self, planned: PlannedWrite) -> None:
        if not self._groups or (self._is_first and self._groups[-1].is_full):
            self._groups.append(WriteGroup())
        group = self._groups[-1]
        group.writes.append(planned)
        group.needs_transaction |= len(planned.keys) > 1 or not self._is_first
        self._is_first = False

    def take(self) -> list[WriteGroup]:
        """Removes and returns the groups collected so far."""
        groups, self._groups, self._is_first = self._groups, [], True
        return groups
