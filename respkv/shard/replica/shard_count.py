"""Determines the numbers of shards and of replicas with which the cluster was founded.

Once the topology has been changed online, the stored cluster map has the shards, and nothing here applies but `mark`.

| the node's directory contains      | number of shards                                                          |
| ---------------------------------- | ------------------------------------------------------------------------- |
| a file `shards`                    | the number in the file; a configuration with another one is refused       |
| data without it (version 0.1.0)    | the number that matches the shards in the node's Raft logs; 3 if unclear  |
| nothing                            | the configured number, or else 1                                          |

Unless it is configured, the number of replicas is that in the manifest, or else that in the file. A new cluster gets
the default of `cluster.replicas`.

The file (`respkv.fileio.checkedfile`) holds `{"shards": 3, "agreed": true, "replicas": 3}`. `agreed` is false while the
numbers are unconfirmed, and `replicas` is omitted if it is 1. Before the cluster upgrades to a newer protocol and
format version, the directory is *marked*: `{"shards": 0, "agreed": true, "count": 3, "version": 3}`. A release that
does not support that cluster version then refuses to start, and the `shards` of 0 stops those that know no cluster
versions. They would otherwise misread the data, or quarantine as corrupt a journal that they do not understand.

In a cluster of several nodes, a default is a *guess*: the cluster may already exist with another number, and this node
may have lost its disk. While the guess is unconfirmed, the node's replicas neither vote nor acknowledge entries. A
majority of the other nodes with the same cluster map confirms it. If a peer has another number, this node restarts with
that number. The nodes that hold a given shard depend on the number of replicas, but not on the number of shards, so
only a corrected number of replicas makes it discard the empty replicas of its guess (`respkv.node.startup`).
"""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Final

import msgspec
import structlog
from msgspec.structs import replace

from respkv.cluster.map import NEWEST_VERSION, ClusterMap
from respkv.cluster.ring import SHARDS_MAX
from respkv.cluster.topology import Topology
from respkv.config import Config, ConfigError
from respkv.config.tree import REPLICAS_MAX
from respkv.fileio import checkedfile
from respkv.fileio.disk import Disk, is_out_of_space
from respkv.raft import journal_reader
from respkv.raft.identity import journal_existed
from respkv.storage.errors import NewerFormat

log = structlog.get_logger()

NAME: Final = "shards"
RELEASED: Final = 3  # the default of version 0.1.0


class _Content(msgspec.Struct, frozen=True, omit_defaults=True):
    shards: int
    agreed: bool
    count: int = 0
    version: int = 0
    replicas: int = 1
    learned: bool = False  # `replicas` comes from a peer, and the directory may still hold the files of the guess


def refuse_newer(directory: Path) -> None:
    """Raises NewerFormat if the directory is marked for a cluster version that this build does not support."""
    content = checkedfile.read(directory / NAME, _Content)
    if content is not None and content.shards == 0 and not 0 < content.version <= NEWEST_VERSION:
        raise NewerFormat(directory / NAME, str(content.version or "unknown"), str(NEWEST_VERSION))


def marked_version(directory: Path) -> int:
    """Returns the cluster version for which the directory is marked, or 0."""
    content = checkedfile.read(directory / NAME, _Content)
    return 0 if content is None else content.version


def mark(directory: Path, shards: int, disk: Disk, version: int) -> None:
    """Makes releases that do not support the cluster version `version` refuse the directory.

    A mark for a later version is kept, because that version may be committed without this node knowing it yet.
    `shards` is the number of shards, which the file keeps. Raises OSError.
    """
    before = checkedfile.read(directory / NAME, _Content) or _Content(0, agreed=False)
    content = _Content(0, agreed=True, count=shards, version=max(version, before.version), replicas=before.replicas)
    if before != content:
        checkedfile.write(directory / NAME, content, disk)


def has_learned_replicas(directory: Path) -> bool:
    """Whether a peer has corrected the guessed number of replicas since the journal was last opened."""
    content = checkedfile.read(directory / NAME, _Content)
    return content is not None and content.learned


def resolve(config: Config, recorded: int = 0, recorded_replicas: int = 0) -> Config:
    """Returns the configuration with the numbers of shards and replicas that the node's data has.

    `recorded` and `recorded_replicas` are the numbers in the manifest, or 0 without one. Raises ConfigError if the
    configuration specifies another number of shards.
    """
    if config.cluster.replicas_open:
        replicas = min(_replicas_of_data(config, recorded_replicas), len(config.cluster.nodes))
        config = dataclasses.replace(config, cluster=dataclasses.replace(config.cluster, replicas=replicas))
    cluster = config.cluster
    configured = None if cluster.shards_open else cluster.shards
    found = _of_data(config, recorded or configured)
    if found is None:
        return with_shards(config, cluster.shards, is_guess=len(cluster.nodes) > 1)
    if configured not in (None, found):
        raise ConfigError(
            "cluster.shards",
            f"{config.dir} has the data of a cluster of {found}, not {configured} shards, and the number cannot be"
            f" changed by this option: set it to {found} or leave it out, then use `respkv shard add` or `respkv shard"
            " remove`",
        )
    return with_shards(config, found, is_guess=False)


def with_shards(config: Config, shards: int, *, is_guess: bool) -> Config:
    """Returns `config` with this number of shards. With `is_guess`, the numbers that it does not set stay open."""
    cluster = dataclasses.replace(config.cluster, shards=shards)
    if not is_guess:
        cluster = dataclasses.replace(cluster, shards_open=False, replicas_open=False)
    return dataclasses.replace(config, cluster=cluster)


def _replicas_of_data(config: Config, recorded: int) -> int:
    """The number of replicas of the data in the directory, or the default if it has none."""
    content = checkedfile.read(config.dir / NAME, _Content)
    if content is None:
        return recorded or (1 if _has_data(config.dir) else config.cluster.replicas)
    if content.learned:
        return content.replicas
    return (recorded or content.replicas) if content.agreed else config.cluster.replicas


def _has_data(directory: Path) -> bool:
    return journal_existed(directory / "journal") or any(directory.glob("shard-*"))


def _of_data(config: Config, likely: int | None) -> int | None:
    """The number of shards of the data in the directory; None if there is no data or the number was only a guess."""
    content = checkedfile.read(config.dir / NAME, _Content)
    if content is not None:
        return (content.shards or content.count) if content.agreed else None
    if not _has_data(config.dir):
        return None
    _, held = journal_reader.check(config.dir / "journal")
    if held:
        for number in (likely or RELEASED, *range(1, SHARDS_MAX + 1)):
            shards = Topology.from_config(with_shards(config, number, is_guess=False)).shards_of(config.node)
            if {shard.id for shard in shards} == set(held):
                return number
    return likely or RELEASED  # opening the data will report the mismatch


def keep(config: Config, disk: Disk, *, has_changed: bool = False) -> None:
    """Writes the numbers to the file `shards`. `config` must come from `resolve`. Raises OSError.

    `has_changed` means that the membership has changed, so that `config` lacks the founding number of replicas.
    """
    file, cluster = config.dir / NAME, config.cluster
    before = checkedfile.read(file, _Content)
    content = before if before is not None and before.version else _Content(cluster.shards, not cluster.is_open)
    content = replace(content, learned=False, replicas=content.replicas if has_changed else cluster.replicas)
    if before == content:
        return
    try:
        checkedfile.write(file, content, disk)
    except OSError as error:
        is_derivable = before is None or replace(before, replicas=content.replicas) == content
        if not is_derivable or not journal_existed(config.dir / "journal") or not is_out_of_space(error):
            raise
        log.warning("shards_file_not_written", reason=error.strerror)


class ShardCountGuess:
    """Tracks whether this node's numbers of shards and replicas are confirmed. While `is_open`, they may be wrong, and
    the node must not take part in Raft."""

    def __init__(self, config: Config, topology: Topology, disk: Disk) -> None:
        self.is_open = config.cluster.is_open
        self._file = config.dir / NAME
        self._topology = topology
        self._cluster = config.cluster
        self._disk = disk
        self._same: set[str] = set()

    def confirm(self, peer: str) -> None:
        """Records that node `peer` has the same cluster map. Raises OSError."""
        self._same.add(peer)
        others = len(self._topology.nodes) - 1
        if self.is_open and len(self._same) > others // 2:
            self._store(len(self._topology.shards), self._cluster.replicas)
            self.is_open = False

    def use(self, cluster_map: ClusterMap) -> None:
        """Confirms the numbers if Raft has committed `cluster_map`. They are then already on disk."""
        self.is_open = self.is_open and not cluster_map.revision

    def correct(self, fingerprint: str) -> bool:
        """Handles a peer of this cluster whose cluster map has a different hash, `fingerprint`. Returns whether this
        node has adopted the peer's numbers and must restart. Raises OSError."""
        if not self.is_open:
            return False
        cluster = self._cluster
        possible = range(1, min(REPLICAS_MAX, len(cluster.nodes)) + 1) if cluster.replicas_open else [cluster.replicas]
        for replicas in possible:
            shards = self._topology.shards_in(fingerprint, cluster.zones, replicas)
            if shards is not None and (cluster.shards_open or shards == cluster.shards):
                self._store(shards, replicas)
                log.info("shards_learned", shards=shards, guessed=cluster.shards, replicas=replicas)
                return True
        return False

    def _store(self, shards: int, replicas: int) -> None:
        stored = checkedfile.read(self._file, _Content)
        if stored is not None and stored.version:
            mark(self._file.parent, shards, self._disk, stored.version)
        else:
            content = _Content(shards, agreed=True, replicas=replicas, learned=replicas != self._cluster.replicas)
            checkedfile.write(self._file, content, self._disk)
