"""Which life of a node's journal this is, and which lives of other nodes' journals it has met: the file `identity`.

A journal that was lost cannot say that it was there; the other nodes can. Each journal gets a random name when it is
made, its *life*. A node tells its life to the others, who write it down before they answer. Whoever comes with
another life than the one written down has lost its journal. What this is good for is in `respkv.raft.rejoin`.

The file (`respkv.fileio.checkedfile`) lies beside the segments, so that it is lost with them. It holds
`{"life": ..., "met": {"<shard>/<node>": life}}`. One that does not check is as good as none: the journal then begins
another life, and what has two lives is trusted with less, never with more.
"""

from __future__ import annotations

import os
from pathlib import Path

import msgspec

from respkv.fileio import checkedfile
from respkv.fileio.disk import Disk

NAME = "identity"


class Lives(msgspec.Struct):
    """The content of the file."""

    life: str
    met: dict[str, str]

    def peers_of(self, shard: int) -> set[str]:
        """The nodes that were met as replicas of `shard`."""
        return {key.partition("/")[2] for key in self.met if key.startswith(f"{shard}/")}


def read(directory: Path) -> Lives | None:
    """The file in the journal's `directory`; None if it is missing or corrupt."""
    return checkedfile.read(directory / NAME, Lives)


class Identity:
    """The identity kept in `directory`; None keeps it in memory alone, for tests.

    Raises OSError.
    """

    def __init__(self, directory: Path | None = None, disk: Disk | None = None) -> None:
        self._file = None if directory is None else directory / NAME
        self._disk = disk or Disk()
        found = None if directory is None else read(directory)
        self._content = found or Lives(os.urandom(12).hex(), {})
        if found is None:
            self._write()

    @property
    def life(self) -> str:
        return self._content.life

    def met(self, shard: int, node: str) -> str | None:
        """The life in which `node` was met as a replica of `shard`; None if it never was."""
        return self._content.met.get(f"{shard}/{node}")

    def meet(self, shard: int, node: str, life: str) -> None:
        """Writes down that `node` lives this life. On the disk when it returns; blocks if that is news."""
        if self.met(shard, node) != life:
            self._content.met[f"{shard}/{node}"] = life
            self._write()

    def _write(self) -> None:
        if self._file is not None:
            checkedfile.write(self._file, self._content, self._disk, mode=0o644)


def was_here(directory: Path) -> bool:
    """Whether a journal has once been in use in `directory`, whatever is left of it."""
    return (directory / NAME).exists()
