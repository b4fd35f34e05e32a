"""Determines the number of shards with which the cluster was founded.

Once the topology has been changed online, the stored cluster map has the shards, and nothing here applies but `mark`.

| the node's directory contains      | number of shards                                                          |
| ---------------------------------- | ------------------------------------------------------------------------- |
| a file `shards`                    | the number in the file; a configuration with another one is refused       |
| data without it (version 0.1.0)    | the number that matches the shards in the node's Raft logs; 3 if unclear  |
| nothing                            | the configured number, or else 1                                          |

The file (`respkv.fileio.checkedfile`) holds `{"shards": 3, "agreed": true}`; `agreed` is false while the number is
unconfirmed. Before the cluster upgrades to a newer protocol and format version, the directory is *marked*: `{"shards":
0, "agreed": true, "count": 3, "version": 3}`. A release that does not support that cluster version then refuses to
start, and the `shards` of 0 stops those that know no cluster versions. They would otherwise misread the data, or
quarantine as corrupt a journal that they do not understand.

In a cluster of several nodes, the default of 1 shard is a *guess*: the cluster may already exist with another number,
and this node may have lost its disk. While the guess is unconfirmed, the node's replicas neither vote nor acknowledge
entries. A majority of the other nodes with the same cluster map confirms it. If a peer has another number, this node
restarts with that number. It may keep its journal, because the nodes that hold a given shard do not depend on the
number of shards.
"""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Final

import msgspec
import structlog

from respkv.cluster.map import NEWEST_VERSION, ClusterMap
from respkv.cluster.ring import SHARDS_MAX
from respkv.cluster.topology import Topology
from respkv.config import Config, ConfigError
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
    content = _Content(0, agreed=True, count=shards, version=max(version, marked_version(directory)))
    if checkedfile.read(directory / NAME, _Content) != content:
        checkedfile.write(directory / NAME, content, disk)


def resolve(config: Config, recorded: int = 0) -> Config:
    """Returns the configuration with the number of shards that the node's data has. Raises ConfigError if the
    configuration specifies another number. `recorded` is the number in the manifest, in case the file is lost."""
    cluster = config.cluster
    configured = None if cluster.shards_open else cluster.shards
    found = _of_data(config, recorded or configured)
    if found is None:
        is_guess = configured is None and len(cluster.nodes) > 1
        return with_shards(config, cluster.shards, is_guess=is_guess)
    if configured not in (None, found):
        raise ConfigError(
            "cluster.shards",
            f"{config.dir} has the data of a cluster of {found}, not {configured} shards, and the number cannot be"
            f" changed by this option: set it to {found} or leave it out, then use `respkv shard add` or `respkv shard"
            " remove`",
        )
    return with_shards(config, found, is_guess=False)


def with_shards(config: Config, shards: int, *, is_guess: bool) -> Config:
    """Returns `config` with this number of shards, which is unconfirmed if `is_guess` is true."""
    return dataclasses.replace(config, cluster=dataclasses.replace(config.cluster, shards=shards, shards_open=is_guess))


def _of_data(config: Config, likely: int | None) -> int | None:
    """The number of shards of the data in the directory; None if there is no data or the number was only a guess."""
    content = checkedfile.read(config.dir / NAME, _Content)
    if content is not None:
        return (content.shards or content.count) if content.agreed else None
    directory = config.dir / "journal"
    if not journal_existed(directory) and not any(config.dir.glob("shard-*")):
        return None
    _, held = journal_reader.check(directory)
    if held:
        for number in (likely or RELEASED, *range(1, SHARDS_MAX + 1)):
            shards = Topology.from_config(with_shards(config, number, is_guess=False)).shards_of(config.node)
            if {shard.id for shard in shards} == set(held):
                return number
    return likely or RELEASED  # opening the data will report the mismatch


def keep(config: Config, disk: Disk) -> None:
    """Writes the number of shards to the file `shards`. `config` must come from `resolve`. Raises OSError."""
    file, content = config.dir / NAME, _Content(config.cluster.shards, not config.cluster.shards_open)
    before = checkedfile.read(file, _Content)
    if before == content or (before is not None and before.version):
        return
    try:
        checkedfile.write(file, content, disk)
    except OSError as error:
        if before is not None or not journal_existed(config.dir / "journal") or not is_out_of_space(error):
            raise
        log.warning("shards_file_not_written", reason=error.strerror)  # the number can be derived from the data


class ShardCountGuess:
    """Tracks whether this node's number of shards is confirmed. While `is_open`, the number may be wrong, and the node
    must not take part in Raft."""

    def __init__(self, config: Config, topology: Topology, disk: Disk) -> None:
        self.is_open = config.cluster.shards_open
        self._file = config.dir / NAME
        self._topology = topology
        self._zones = config.cluster.zones
        self._disk = disk
        self._same: set[str] = set()

    def confirm(self, peer: str) -> None:
        """Records that node `peer` has the same cluster map. Raises OSError."""
        self._same.add(peer)
        others = len(self._topology.nodes) - 1
        if self.is_open and len(self._same) > others // 2:
            self._store(len(self._topology.shards))
            self.is_open = False

    def use(self, cluster_map: ClusterMap) -> None:
        """Confirms the number of shards if Raft has committed `cluster_map`. The number is then already on disk."""
        self.is_open = self.is_open and not cluster_map.revision

    def correct(self, fingerprint: str) -> bool:
        """Handles a peer of this cluster whose cluster map has a different hash, `fingerprint`. Returns whether this
        node has adopted the peer's number of shards and must restart. Raises OSError."""
        number = self._topology.shards_in(fingerprint, self._zones) if self.is_open else None
        if number is None:
            return False
        self._store(number)
        log.info("shards_learned", shards=number, guessed=len(self._topology.shards))
        return True

    def _store(self, shards: int) -> None:
        stored = checkedfile.read(self._file, _Content)
        if stored is not None and stored.version:
            mark(self._file.parent, shards, self._disk, stored.version)
        else:
            checkedfile.write(self._file, _Content(shards, agreed=True), self._disk)
