"""Recovery from corrupt or missing files: the replica quarantines them, starts empty, and is refilled by the others.

- A corrupt or missing journal makes all replicas on the node strangers: they have lost their log, term and vote. After
  a membership change only the journal says which replicas the node held, so the node starts without any and waits for
  the leaders' invitations (`respkv.node.replica_set`).
- Data files that are corrupt, missing or older than the oldest entry in the journal make that replica a learner. If
  corruption is found while running, the replica discards its data as soon as another replica leads, or immediately if
  the corruption prevents an entry from being applied.

`respkv.raft.rejoin` explains these states, and why no acknowledged write is lost. A shard with only one replica cannot
be refilled; the node then refuses to start and reports the file and offset.

A quarantined directory is renamed to `<name>.damaged-<seconds>`. Only the latest copy of each is kept, and only if the
disk has room.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path

import structlog

from respkv.cluster import map_store
from respkv.cluster.topology import Shard
from respkv.config import Config
from respkv.fileio.disk import Disk, is_last, make_directory
from respkv.fileio.removal import list_entries, remove_tree
from respkv.raft import identity
from respkv.raft.identity import journal_existed
from respkv.raft.journal import Journal, OnFailure
from respkv.raft.journal_reader import ForeignJournal
from respkv.raft.log import VoterStatus
from respkv.raft.segment import JournalCorrupt, list_segments
from respkv.raft.snapshot import remove_leftovers
from respkv.shard.replica import shard_count
from respkv.system.clock import Clock
from respkv.tunables import Tunables

log = structlog.get_logger()

QUARANTINE_SUFFIX = ".damaged-"
FREE_STEP_BYTES = 4 << 20
CANNOT_REPAIR = (
    "The node cannot repair its data. Keep the directory and check the disk; if no other node has the data, restore a"
    " backup."
)


class StartError(Exception):
    """The node cannot start with its data. The message explains why."""


def open_journal(
    config: Config,
    shards: Sequence[Shard],
    disk: Disk,
    *,
    clock: Clock,
    tunables: Tunables,
    on_failure: OnFailure,
    has_changed: bool = False,
) -> Journal:
    """Opens the node's journal. If it is corrupt or missing, returns an empty one whose replicas are strangers.

    `shards` are the shards that the topology places on this node. `has_changed` means that the cluster has had a
    membership change; then the journal alone says which replicas exist, and an empty one holds none.
    `on_failure` gets the first disk error after this call has returned.

    Raises:
        StartError, JournalCorrupt: the journal is lost, and a shard has no other replica.
        JournalInUse: another process has the journal open.
        OSError: a file operation failed.
    """
    directory = config.dir / "journal"
    alone = any(len(shard.replicas) == 1 for shard in shards)
    voter_status = VoterStatus.VOTER if alone else VoterStatus.NEW
    if not list_segments(directory):
        held = [shard.id for shard in shards if (config.dir / f"shard-{shard.id}").exists()]
        if held and alone:
            raise StartError(
                f"{directory}: offset 0: the segments are missing, but there are data of shards {held}. {CANNOT_REPAIR}"
            )
        if held or journal_existed(directory):
            log.error("replica_damaged", file=str(directory), offset=0, reason="the journal's segments are missing")
            voter_status = VoterStatus.STRANGER

    def locked() -> None:
        remove_leftovers(config.dir)
        shard_count.keep(config, disk)
        if has_changed and not list_segments(directory) and journal_existed(directory):
            # An invitation that named the old incarnation would make an empty replica count as intact.
            disk.unlink(directory / identity.NAME)
            disk.sync_dir(directory)

    def open_with(voter_status: VoterStatus) -> Journal:
        numbers = None if has_changed else [shard.id for shard in shards]
        size = config.journal_segment_bytes
        return Journal.open(
            directory,
            numbers,
            segment_bytes=size,
            disk=disk,
            status_if_new=voter_status,
            locked=locked,
            on_failure=on_failure,
            clock=clock,
            tunables=tunables,
        )

    try:
        return open_with(voter_status)
    except JournalCorrupt as error:
        if alone or isinstance(error, ForeignJournal):
            raise
        corruption = error
    log.error("replica_damaged", file=str(corruption.file), offset=corruption.offset, reason=corruption.detail)
    stored_map = map_store.read(config.dir)
    quarantine_directory(directory, config.disk_headroom_bytes, disk, clock)
    if stored_map is not None:  # the configuration cannot replace it
        make_directory(directory, disk)
        map_store.write(config.dir, stored_map, disk)
    return open_with(VoterStatus.STRANGER)


def delete_directory(path: Path, disk: Disk, pause: Callable[[], None] = lambda: None) -> None:
    """Durably deletes the directory `path` and everything in it, if it exists. Raises OSError.

    Freeing all blocks of a large file at once stalls other syncs on the disk, so it calls `pause` after each
    `FREE_STEP_BYTES`.
    """
    if not path.exists():
        return
    for entry in list_entries(path):
        if entry.is_dir() and not entry.is_symlink():
            delete_directory(entry, disk, pause)
        elif not entry.is_symlink() and entry.stat().st_size > FREE_STEP_BYTES:
            _delete_in_steps(entry, disk, pause)
        else:
            disk.unlink(entry)
    if not path.is_symlink() and not path.is_mount():
        disk.remove_dir(path)
    disk.sync_dir(path if path.exists() else path.parent)


def _delete_in_steps(path: Path, disk: Disk, pause: Callable[[], None]) -> None:
    try:
        fd = disk.open(path)
    except OSError:  # the file is read-only, or no descriptor is free
        disk.unlink(path)
        return
    try:
        disk.unlink(path)
        size_bytes = os.fstat(fd).st_size
        while size_bytes and is_last(fd):  # an export or a hard link may still need the content
            size_bytes = max(0, size_bytes - FREE_STEP_BYTES)
            disk.truncate(fd, size_bytes)
            pause()
    finally:
        disk.close(fd)


def quarantine_directory(path: Path, headroom_bytes: int, disk: Disk, clock: Clock) -> None:
    """Quarantines the directory `path`, or deletes it if the disk has no room for a second copy.

    That room must include `headroom_bytes` of spare space. Raises OSError.
    """
    for older in path.parent.glob(f"{path.name}{QUARANTINE_SUFFIX}*"):
        remove_tree(older)
    size = sum(file.stat().st_blocks * 512 for file in path.rglob("*") if file.is_file())
    quarantined = path.with_name(f"{path.name}{QUARANTINE_SUFFIX}{int(clock.unix_s())}")
    disk.rename(path, quarantined)
    disk.sync_dir(path.parent)
    if shutil.disk_usage(path.parent).free < size + headroom_bytes:
        log.warning("damaged_files_removed", path=str(path), bytes=size, reason="no room on the disk to keep them")
        remove_tree(quarantined)
    else:
        log.warning("damaged_files_kept", path=str(quarantined), bytes=size)
