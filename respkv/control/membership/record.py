"""Stores the cluster map as a system record, and makes it take effect once it is durable.

Any node may write the record (`respkv.control.system_record`), whose version is the map's revision. With
`appendfsync everysec` or `no`, a power failure can lose a committed map, and a different map could then reuse its
revision. A map therefore takes effect only when it is durable:

1. Each replica of shard 0 applies the record, syncs its journal and reports the revision.
2. When a majority of the voters have reported it, the leader adopts the map and saves it in its data directory.
3. Nodes send the newer map to their peers, so it spreads to all of them.

While slots are being moved, all nodes sync every write, so the leader adopts a map as soon as it is committed
(`respkv.control.planning.migration.is_durable_once_committed`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Final, NamedTuple

import structlog
from msgspec.structs import replace

from respkv.cluster.map import ClusterMap
from respkv.cluster.map_store import MapStore
from respkv.cluster.reports import ReportView
from respkv.control.system_record import SystemRecordClient
from respkv.keyspace.system import CLUSTER_MAP, NONE, SystemRecord
from respkv.raft.journal import Journal
from respkv.replies.reply import RespError
from respkv.shard.handle import ShardHandle

if TYPE_CHECKING:
    from respkv.shard.replica.replica import Replica

log = structlog.get_logger()

_decode: Final = lru_cache(maxsize=1)(ClusterMap.from_bytes)  # a pending map is examined in every loop iteration


class Conflict(NamedTuple):
    """A compare-and-set has failed. It can be retried once this node's map has reached `revision`."""

    revision: int


WriteOutcome = ClusterMap | Conflict | RespError
"""The result of writing the record: the committed map, a conflict, or the error that shard 0 returned."""


class MapRecord:
    """Writes the record, and tracks the copy in this node's replica of shard 0 until that copy is durable.

    Attributes:
        synced_revision: the revision that the local replica has applied, once it is synced to disk; 0 until then.
    """

    def __init__(
        self,
        maps: MapStore,
        handles: Sequence[ShardHandle],
        journal: Journal,
        cluster_id: Callable[[], str],
        sync_journal: Callable[[], None],
    ) -> None:
        self.synced_revision = 0
        self._maps = maps
        self._client = SystemRecordClient(CLUSTER_MAP, handles[0], self._is_foreign)
        self._journal = journal
        self._cluster_id = cluster_id
        self._sync_journal = sync_journal
        self._replica: Replica | None = None
        self._applied = NONE
        self._log_index: int | None = None  # a log index at or after the entry of `_applied`
        self._frame: int | None = None  # a journal frame at or after the one that holds that entry

    @property
    def cluster(self) -> str:
        """The id of this node's cluster, or "" if the nodes have not agreed on one yet."""
        return self._maps.current.cluster or self._cluster_id()

    @property
    def is_pending(self) -> bool:
        """Whether the local replica has applied a map that has not taken effect yet."""
        return self._successor(self._applied) is not None

    def _is_foreign(self, record: SystemRecord) -> bool:
        return self.cluster not in ("", _decode(record.content).cluster)

    def _successor(self, record: SystemRecord) -> ClusterMap | None:
        """Returns the map in `record` if it belongs to this cluster and is newer than this node's."""
        if record.version <= self._maps.current.revision or self._is_foreign(record):
            return None
        return _decode(record.content)

    def _revision_to_reach(self, found: SystemRecord) -> int:
        return (self._successor(found) or self._maps.current).revision

    def read_revision(self, done: Callable[[int | RespError], None]) -> None:
        """Calls `done` with the revision that this node's map must reach to include every change committed so far."""
        self._client.read(lambda found: done(found if isinstance(found, RespError) else self._revision_to_reach(found)))

    def write(self, changed: ClusterMap, done: Callable[[WriteOutcome], None]) -> None:
        """Proposes `changed`, which was derived from the current map, as the next revision."""
        base = self._maps.current.revision
        revision = self._client.next_version(base)
        change = changed.change
        if change is not None and not change.id:
            change = replace(change, id=revision)
        changed = replace(changed, revision=revision, change=change)

        def on_outcome(outcome: int | SystemRecord | RespError) -> None:
            if isinstance(outcome, SystemRecord):
                done(Conflict(self._revision_to_reach(outcome)))
            else:
                done(outcome if isinstance(outcome, RespError) else changed)

        self._client.write(base, changed.to_bytes(), on_outcome)
        log.debug("map_proposed", revision=revision)

    # -- taking effect

    def poll(self, replica: Replica | None) -> None:
        """Advances `synced_revision`. `replica` is this node's current replica of shard 0."""
        if replica is not self._replica:
            self._replica = replica
            self._on_record(NONE)
            if replica is not None:
                replica.on_system_record(CLUSTER_MAP, self._on_record)
        if replica is None or self.synced_revision == self._applied.version:
            return
        if self._log_index is None:
            self._log_index = replica.group.applied
        if self._frame is None and replica.group.log.durable >= self._log_index:
            self._frame = self._journal.sequence
            self._sync_journal()
        if self._frame is not None and self._journal.synced >= self._frame:
            self.synced_revision = self._applied.version

    def _on_record(self, record: SystemRecord) -> None:
        if record != self._applied:
            self._applied, self._log_index, self._frame = record, None, None
            self.synced_revision = 0

    def publish_if_durable(self, view: ReportView) -> None:
        """On shard 0's leader, adopts the applied map once a majority of the voters have synced it.

        `view` holds the latest state that each connected node has reported, including its `synced_revision`.
        """
        successor = self._successor(self._applied)
        if successor is None or 0 not in view.leaders:
            return
        voters = view.leaders[0][1].voters
        reports = [view.reports[node] for node in voters if node in view.reports]
        if 2 * sum(report.synced_revision >= successor.revision for report in reports) > len(voters):
            self._maps.offer(successor)
