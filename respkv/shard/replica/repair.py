"""Recovery from corrupt or missing files: the replica quarantines them, starts empty, and is refilled by the others.

- A corrupt or missing journal makes all replicas on the node *strangers* to their shards: they have lost their Raft
  state.
- Data files that are corrupt, missing or older than the start of the journal make that replica a *learner*. If
  corruption is found while running, the replica resets as soon as another replica leads, or immediately if the
  corruption prevents an entry from being applied.

`respkv.raft.rejoin` explains these states, and why no acknowledged write is lost. A shard with only one replica cannot
be refilled; the node then refuses to start and reports the file and offset.

A quarantined directory is renamed to `<name>.damaged-<seconds>`. Only the latest copy of each is kept, and only if the
disk has room.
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
from respkv.raft.identity import journal_existed
from respkv.raft.journal import ForeignJournal, Journal
from respkv.raft.log import VoterStatus
from respkv.raft.segment import JournalCorrupt, list_segments
from respkv.raft.snapshot import remove_leftovers
from respkv.shard.replica import shard_count

log = structlog.get_logger()

QUARANTINE_SUFFIX = ".damaged-"


class StartError(Exception):
    """The node cannot start with its data. The message explains why."""


def open_journal(config: Config, shards: Sequence[Shard], disk: Disk) -> Journal:
    """Opens the node's journal. If it is corrupt or missing, returns an empty one whose replicas are strangers.

    Raises:
        StartError, JournalCorrupt: the journal is lost, and a shard has no other replica.
        JournalInUse, OSError: see `Journal.open`.
    """
    directory = config.dir / "journal"
    alone = any(len(shard.replicas) == 1 for shard in shards)
    voter_status = VoterStatus.VOTER if alone else VoterStatus.NEW
    if not list_segments(directory):
        held = [shard.id for shard in shards if (config.dir / f"shard-{shard.id}").exists()]
        if held and alone:
            raise StartError(f"{directory}: offset 0: the segments are missing, but there are data of shards {held}")
        if held or journal_existed(directory):
            log.error("replica_damaged", file=str(directory), offset=0, reason="the journal's segments are missing")
            voter_status = VoterStatus.STRANGER

    def locked() -> None:
        remove_leftovers(config.dir)
        shard_count.keep(config, disk)

    def open_with(voter_status: VoterStatus) -> Journal:
        numbers = [shard.id for shard in shards]
        size = config.journal_segment_bytes
        return Journal.open(
            directory,
            numbers,
            segment_bytes=size,
            disk=disk,
            status_if_new=voter_status,
            locked=locked,
        )

    try:
        return open_with(voter_status)
    except JournalCorrupt as error:
        if alone or isinstance(error, ForeignJournal):
            raise
        corruption = error
    log.error("replica_damaged", file=str(corruption.file), offset=corruption.offset, reason=corruption.detail)
    quarantine_directory(directory, config.disk_headroom_bytes, disk)
    return open_with(VoterStatus.STRANGER)


def quarantine_directory(path: Path, headroom_bytes: int, disk: Disk) -> None:
    """Quarantines the directory `path`, or deletes it if the disk has no room for a second copy. Raises OSError."""
    for older in path.parent.glob(f"{path.name}{QUARANTINE_SUFFIX}*"):
        shutil.rmtree(older)
    size = sum(file.stat().st_blocks * 512 for file in path.rglob("*") if file.is_file())
    quarantined = path.with_name(f"{path.name}{QUARANTINE_SUFFIX}{int(time.time())}")
    disk.rename(path, quarantined)
    disk.sync_dir(path.parent)
    if shutil.disk_usage(path.parent).free < size + headroom_bytes:
        log.warning("damaged_files_removed", path=str(path), bytes=size, reason="no room on the disk to keep them")
        shutil.rmtree(quarantined)
    else:
        log.warning("damaged_files_kept", path=str(quarantined), bytes=size)
