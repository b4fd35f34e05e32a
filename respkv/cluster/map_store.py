"""This node's copy of the cluster map, and the checksummed JSON file `journal/map` that caches it.

A map is stored before it takes effect, so a node never restarts with an older map than it has acted on. The file lies
in `journal/` so that every copy of the journal includes it.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import msgspec
import structlog
from msgspec.structs import replace

from respkv.cluster.map import FIRST_VERSION, ClusterMap
from respkv.cluster.topology import Topology
from respkv.fileio import checkedfile
from respkv.fileio.disk import Disk, is_out_of_space

log = structlog.get_logger()


class StoredMap(msgspec.Struct, frozen=True, kw_only=True):
    """The content of the file.

    Attributes:
        before_removal: if `map` has removed this node, the last map in which the node was a member. `respkv recover`
            needs it if this directory is a backup and a node was started on it by mistake.
    """

    map: ClusterMap
    before_removal: ClusterMap | None = None


def path_in(directory: Path) -> Path:
    """Returns the map file of the data directory `directory`."""
    return directory / "journal" / "map"


def read(directory: Path) -> StoredMap | None:
    """Returns the content of the file, or None if it is missing or corrupt."""
    return checkedfile.read(path_in(directory), StoredMap)


def write(directory: Path, stored: StoredMap, disk: Disk) -> None:
    """Stores the file durably. Raises OSError."""
    checkedfile.write(path_in(directory), stored, disk, mode=0o644, twice=True)


def effective(cluster_map: ClusterMap, configured: Topology) -> ClusterMap:
    """Returns `cluster_map`, with the `configured` nodes and replica placement if membership has never changed."""
    if cluster_map.has_changed:
        return cluster_map
    return replace(cluster_map, founding=configured.fingerprint, topology=configured)


class MapStore:
    """Holds the newest cluster map that this node knows, and tells the node's components when it changes.

    The caller must hold the lock of the data `directory`. Creating the store writes the map file if necessary, and may
    raise OSError.

    Args:
        stored: the map to start with.
        configured: the topology that the node's configuration describes.
        mark: marks the directory so that releases without the given cluster version refuse it. Raises OSError.
        node: this node's id.

    Attributes:
        current: the map in effect.
        marked_version: the highest version for which `mark` has succeeded since the node started, or 0.
    """

    def __init__(
        self,
        directory: Path,
        stored: StoredMap,
        configured: Topology,
        disk: Disk,
        mark: Callable[[int], None],
        node: str = "",
    ) -> None:
        self.current = effective(stored.map, configured)
        self.marked_version = 0
        self._directory = directory
        self._configured = configured
        self._disk = disk
        self._mark = mark
        self._node = node
        self._before_removal = stored.before_removal
        self._watchers: list[Callable[[ClusterMap], None]] = []
        if self.current.version > FIRST_VERSION:
            self.mark(self.current.version)

    def watch(self, changed: Callable[[ClusterMap], None]) -> None:
        """Calls `changed` with the current map now, and with every later one."""
        self._watchers.append(changed)
        changed(self.current)

    def offer(self, cluster_map: ClusterMap) -> bool:
        """Adopts a committed map of this cluster if it is newer, and returns whether it was adopted.

        On a full disk the map is not adopted, and must be offered again. Raises OSError for other failures.
        """
        if cluster_map.revision <= self.current.revision:
            return False
        cluster_map = effective(cluster_map, self._configured)
        if self._node in cluster_map.removed:
            self._before_removal = self._before_removal or self.current
        stored = StoredMap(map=cluster_map, before_removal=self._before_removal)
        if not (self.mark(cluster_map.version) and self._store(stored)):
            return False
        self.current = cluster_map
        log.info("map_adopted", revision=cluster_map.revision, epoch=cluster_map.topology.epoch)
        for changed in self._watchers:
            changed(cluster_map)
        return True

    def store_for_restart(self, cluster_map: ClusterMap) -> bool:
        """Stores a map that takes effect at the next start. Returns false if the disk is full. Raises OSError."""
        return self._store(StoredMap(map=cluster_map))

    def mark(self, version: int) -> bool:
        """Marks the data directory so that releases that do not support the cluster version `version` refuse it.

        Returns false if the disk is full. Raises OSError.
        """
        if self.marked_version < version:
            stored = StoredMap(map=self.current)
            if not (self._try_write(lambda: self._mark(version)) and self._store(stored)):
                return False
            self.marked_version = version
        return True

    def _store(self, stored: StoredMap) -> bool:
        return read(self._directory) == stored or self._try_write(lambda: write(self._directory, stored, self._disk))

    def _try_write(self, action: Callable[[], None]) -> bool:
        try:
            action()
        except OSError as error:
            if not is_out_of_space(error):
                raise
            return False
        return True
