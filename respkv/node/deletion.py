"""Notices that a running node's files have been deleted or moved. Writes to them succeed, but would be lost."""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from respkv.raft.journal import Journal
from respkv.shard.replica.replica import Replica
from respkv.storage.opening import lock_file


class FilesDeleted(Exception):
    """The node must stop, because `path` is gone."""

    def __init__(self, path: Path) -> None:
        super().__init__(f"{path.absolute()} was deleted, moved or replaced, so further writes would be lost")


def check_after_sync(journal: Journal) -> None:
    """Raises FilesDeleted if the journal is written to a file without a name. It normally costs one path lookup."""
    if not os.access(journal.active_segment.path, os.F_OK):
        check(journal, ())


def check(journal: Journal, replicas: Iterable[Replica]) -> None:
    """Raises FilesDeleted unless the journal and the replicas' directories are in place."""
    segment = journal.active_segment
    with suppress(OSError):  # other errors are handled where the files are used
        if not os.path.samestat(_stat(segment.path), os.fstat(segment.fd)):
            raise FilesDeleted(segment.path)
        for replica in replicas:
            if replica.store.shortage is None:  # a full disk may have kept the directory from being created
                _stat(lock_file(replica.store.path))  # the directory itself stays if it is a mount point


def _stat(path: Path) -> os.stat_result:
    try:
        return path.stat()
    except FileNotFoundError:
        raise FilesDeleted([path, *(each for each in path.parents if not each.exists())][-1]) from None
