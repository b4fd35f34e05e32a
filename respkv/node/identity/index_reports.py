"""Reports of how far a node's Raft logs are committed and synced.

Each node stores its peers' last reports in its manifest. A directory whose logs end before the reported indexes is a
copy that was taken while the node was running, which `respkv.node.identity.claims` detects when the node reconnects.
"""

from __future__ import annotations

from collections.abc import Container, Mapping

from msgspec.structs import replace

from respkv.node.identity.manifest import NodeStart
from respkv.node.identity.manifest_store import ManifestStore
from respkv.raft.group import Group
from respkv.raft.journal import Journal


class OwnIndexes:
    """Computes the log indexes that this node reports to its peers."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._unsynced: tuple[int, dict[int, int]] | None = None  # a journal sequence number, and indexes by shard

    def next_report(self, groups: Mapping[int, Group]) -> dict[int, int] | None:
        """Returns the committed and synced index of each shard in `groups`, or None while a sync is outstanding.

        `groups` holds the node's Raft groups by shard. Unless `appendfsync` is `always`, their entries count as durable
        before they are synced. A report is therefore held back until the journal has synced everything that it had
        written when the report was made.
        """
        if self._unsynced is None:
            current = {shard: min(group.applied, group.log.durable) for shard, group in groups.items()}
            self._unsynced = self._journal.sequence, current
        sequence, indexes = self._unsynced
        if self._journal.synced < sequence:
            return None
        self._unsynced = None
        return indexes


class PeerIndexes:
    """Keeps each peer's latest report in memory, and writes it to the manifest when that peer disconnects.

    Writing every report would cost an fsync each time.
    """

    def __init__(self, store: ManifestStore) -> None:
        self._store = store
        self._unstored: dict[str, NodeStart] = {}  # by peer: its manifest record, with the latest indexes

    def remember(self, name: str, directory: str, indexes: dict[int, int]) -> None:
        """Keeps the log indexes of node `name` in memory, if the manifest records `directory` as its directory id."""
        start = self._store.current.seen.get(name)
        if start and start.directory == directory:
            self._unstored[name] = replace(start, acknowledged=indexes)

    def store(self, name: str) -> None:
        """Writes the last report of node `name` to the manifest. Raises OSError."""
        manifest = self._store.current
        reported, start = self._unstored.pop(name, None), manifest.seen.get(name)
        if reported and start and start.directory == reported.directory:
            start = replace(start, acknowledged=reported.acknowledged)
            self._store.store(replace(manifest, seen=manifest.seen | {name: start}))

    def store_disconnected(self, connected: Container[str]) -> None:
        """Stores the last reports of the nodes that are not in `connected`. Raises OSError."""
        for name in [name for name in self._unstored if name not in connected]:
            self.store(name)
