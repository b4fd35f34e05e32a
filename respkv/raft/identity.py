"""The file `identity`: the incarnation of this node's journal, and the incarnations it has seen of other nodes'
journals.

A lost journal leaves no local evidence that it existed, but the other nodes can remember it. Each incarnation gets a
random id when its journal is created. A node sends its incarnation to the others, which store it before they respond. A
node that presents a different incarnation than the stored one has lost its journal. `respkv.raft.rejoin` relies on this
to keep such a node from voting.

The file (`respkv.fileio.checkedfile`) is stored next to the journal's files, so that it is lost with them. It holds
`{"life": incarnation, "met": {"<shard>/<node>": incarnation}}`. If neither it nor its second copy is intact, the
journal starts a new incarnation, which is safe because that can only suspend a replica's right to vote.

Under `configurations`, the file also keeps the newest committed members that each of the node's replicas knows. A
replica needs them when its data has no configuration: before the shard's first configuration entry, before it has
received the shard's data, and after corruption.
"""

from __future__ import annotations

import os
from pathlib import Path

import msgspec
from msgspec.structs import replace

from respkv.fileio import checkedfile
from respkv.fileio.disk import Disk
from respkv.raft.configuration import UNKNOWN, Indexed

NAME = "identity"


class Incarnations(msgspec.Struct):
    """The content of the file `identity`. `met` holds the peers' reported incarnations, keyed by `<shard>/<node>`."""

    incarnation: str = msgspec.field(name="life")
    met: dict[str, str]
    configurations: dict[int, Indexed] = {}

    def peers_of(self, shard: int) -> set[str]:
        """Returns the nodes that have sent their incarnation as replicas of `shard`."""
        return {key.partition("/")[2] for key in self.met if key.startswith(f"{shard}/")}


def read(directory: Path) -> Incarnations | None:
    """Reads the file in the journal's `directory`. Returns None if it is missing or corrupt."""
    return checkedfile.read(directory / NAME, Incarnations)


class Identity:
    """Reads and updates the file `identity` in `directory`, creating it if necessary. Raises OSError.

    If `directory` is None, the content is kept in memory, for tests.
    """

    def __init__(self, directory: Path | None = None, disk: Disk | None = None) -> None:
        self._file = None if directory is None else directory / NAME
        self._disk = disk or Disk()
        found = None if directory is None else read(directory)
        self._content = found or Incarnations(os.urandom(12).hex(), {})
        self._has_failed = False  # the last write has failed, so the file may lack a change of members
        if found is None:
            self._write()

    @property
    def incarnation(self) -> str:
        return self._content.incarnation

    def incarnation_of(self, shard: int, node: str) -> str | None:
        """Returns the stored incarnation of `node` as a replica of `shard`, or None if there is none."""
        return self._content.met.get(f"{shard}/{node}")

    def remember(self, shard: int, node: str, incarnation: str) -> None:
        """Stores the incarnation of `node`. If it has changed, this blocks until it is durable."""
        if self.incarnation_of(shard, node) != incarnation:
            before = self._content.met
            self._content.met = before | {f"{shard}/{node}": incarnation}
            try:
                self._write()
            except OSError:
                self._content.met = before  # so that the next call writes it again
                raise

    def forget(self, node: str) -> None:
        """Removes the stored incarnations of `node`. If there were any, this blocks until the change is durable."""
        kept = {key: incarnation for key, incarnation in self._content.met.items() if key.partition("/")[2] != node}
        if kept != self._content.met:
            self._content.met = kept
            self._write()

    def configuration(self, shard: int) -> Indexed:
        """Returns the stored Raft configuration of `shard`, or the empty configuration `UNKNOWN` if there is none."""
        return self._content.configurations.get(shard, UNKNOWN)

    def keep_configuration(self, shard: int, committed: Indexed) -> None:
        """Stores the committed configuration of `shard` and forgets the incarnations of its former members.

        If the members have changed, this blocks until they are durable. An entry that only raises the epoch, as every
        shard writes after each handover of slots, reaches the file with the next write.
        """
        kept = self.configuration(shard)
        if kept == committed:
            return
        content = self._content
        content.configurations[shard] = committed
        former = content.peers_of(shard).difference(committed.configuration.members) if committed.at else set()
        for node in former:
            del content.met[f"{shard}/{node}"]
        if former or self._has_failed or not _only_raises_epoch(kept, committed):
            self._write()

    def _write(self) -> None:
        if self._file is not None:
            self._has_failed = True
            checkedfile.write(self._file, self._content, self._disk, mode=0o644, twice=True)
            self._has_failed = False


def _only_raises_epoch(before: Indexed, after: Indexed) -> bool:
    """Returns whether both are configuration entries, and `after` has the same members and a later epoch."""
    old, new = before.configuration, after.configuration
    return 0 < before.at < after.at and old.epoch < new.epoch and replace(old, epoch=new.epoch) == new


def journal_existed(directory: Path) -> bool:
    """Returns whether a journal was ever used in `directory`, even if its log files are gone."""
    return checkedfile.exists(directory / NAME)
