"""Replicas whose files are damaged or gone put them aside, begin anew, and are refilled by the others.

- A damaged or missing journal makes all replicas of the node *strangers* to their shards.
- Damaged or missing data files, or ones older than the journal's beginning, make that replica a *learner*. If a record
  turns out to be damaged later, the replica begins anew as soon as another one leads; if an entry cannot be applied
  because of it, at once.

`respkv.raft.rejoin` tells what that means, and why no acknowledged write is lost. A shard without another replica
cannot be refilled: then the node refuses to start, and names file and offset.

Damaged files are renamed `<name>.damaged-<seconds>`. One such copy is kept of each, if the disk has room.
"""

from __future__ import annotations

import shutil
import time
from collections.abc import Sequence
from pathlib import Path

import structlog

from respkv.cluster.topology import Shard
from respkv.config import Config
from respkv.fileio.disk import Disk
from respkv.raft.identity import was_here
from respkv.raft.journal import ForeignJournal, Journal
from respkv.raft.log import Standing
from respkv.raft.segment import JournalDamaged, list_segments
from respkv.raft.snapshot import remove_leftovers
from respkv.shard.replica import shard_count

log = structlog.get_logger()

ASIDE = ".damaged-"


class StartError(Exception):
    """The node's data do not allow it to start; the text says what to do."""


def open_journal(config: Config, shards: Sequence[Shard], disk: Disk) -> Journal:
    """The node's journal; if it is lost, an empty one whose replicas are strangers.

    Raises:
        StartError, JournalDamaged: it is lost, and a shard has no other replica.
        JournalInUse, OSError: as `Journal.open`.
    """
    directory = config.dir / "journal"
    alone = any(len(shard.replicas) == 1 for shard in shards)
    standing = Standing.VOTER if alone else Standing.NEW
    if not list_segments(directory):
        held = [shard.id for shard in shards if (config.dir / f"shard-{shard.id}").exists()]
        if held and alone:
            raise StartError(f"{directory}: offset 0: the segments are missing, but there are data of shards {held}")
        if held or was_here(directory):
            log.error("replica_damaged", file=str(directory), offset=0, reason="the journal's segments are missing")
            standing = Standing.STRANGER

    def locked() -> None:
        remove_leftovers(config.dir)
        shard_count.keep(config, disk)

    def open_with(standing: Standing) -> Journal:
        numbers = [shard.id for shard in shards]
        size = config.journal_segment_bytes
        return Journal.open(
            directory,
            numbers,
            segment_bytes=size,
            disk=disk,
            standing_if_new=standing,
            locked=locked,
        )

    try:
        return open_with(standing)
    except JournalDamaged as error:
        if alone or isinstance(error, ForeignJournal):
            raise
        damage = error
    log.error("replica_damaged", file=str(damage.file), offset=damage.offset, reason=damage.detail)
    put_aside(directory, config.disk_headroom_bytes, disk)
    return open_with(Standing.STRANGER)


def put_aside(path: Path, headroom_bytes: int, disk: Disk) -> None:
    """Renames the directory `path`, or removes it if the disk has no room for another one. Raises OSError."""
    for older in path.parent.glob(f"{path.name}{ASIDE}*"):
        shutil.rmtree(older)
    size = sum(file.stat().st_blocks * 512 for file in path.rglob("*") if file.is_file())
    aside = path.with_name(f"{path.name}{ASIDE}{int(time.time())}")
    disk.rename(path, aside)
    disk.sync_dir(path.parent)
    if shutil.disk_usage(path.parent).free < size + headroom_bytes:
        log.warning("damaged_files_removed", path=str(path), bytes=size, reason="no room on the disk to keep them")
        shutil.rmtree(aside)
    else:
        log.warning("damaged_files_kept", path=str(aside), bytes=size)
