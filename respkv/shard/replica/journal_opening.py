"""Opens a node's journal at startup, and decides what follows if it is corrupt or missing.

A corrupt journal is salvaged if possible (`respkv.raft.salvage`), and its old segments are quarantined. Its replicas
keep their voter status, and lose at most the entries that are neither in an intact frame nor in their data files.

Otherwise all replicas on the node become strangers: they have lost their log, term and vote. After a membership change
only the journal says which replicas the node held, so the node starts without any and waits for the leaders'
invitations (`respkv.node.replica_set`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import structlog

from respkv.cluster.topology import Shard
from respkv.config import Config
from respkv.constants.tunables import Tunables
from respkv.fileio import checkedfile
from respkv.fileio.disk import Disk
from respkv.raft import identity
from respkv.raft.group import Group
from respkv.raft.identity import journal_existed
from respkv.raft.journal import Journal, OnFailure
from respkv.raft.journal_reader import ForeignJournal, Reading, describe_missing, read_frames
from respkv.raft.log import VoterStatus
from respkv.raft.receipt import read_receipt
from respkv.raft.segment import JournalCorrupt, list_segments, segment_path
from respkv.raft.snapshot import remove_leftovers
from respkv.shard.replica import shard_count
from respkv.shard.replica.errors import StartError
from respkv.shard.replica.quarantine import quarantine_files
from respkv.storage.engine import Engine
from respkv.system.clock import Clock

log = structlog.get_logger()

JOURNAL_LOST = (
    "The node cannot repair its data, and may lack acknowledged writes. Keep the directory and check the disk. Then"
    " restore a backup, or stop all nodes and run `respkv recover` on their directories, which gives up those writes."
)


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
    """Opens the node's journal. If it is lost, returns an empty one whose replicas are strangers.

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
    if check_segments(config.dir, shards):
        voter_status = VoterStatus.STRANGER

    def locked() -> None:
        remove_leftovers(config.dir)
        shard_count.keep(config, disk, has_changed=has_changed)
        if has_changed and not list_segments(directory) and journal_existed(directory):
            # An invitation that named the old incarnation would make an empty replica count as intact.
            checkedfile.remove(directory / identity.NAME, disk)

    def open_with(voter_status: VoterStatus, read: Callable[[Path], Reading] = read_frames) -> Journal:
        numbers = None if has_changed else [shard.id for shard in shards]
        size = config.journal_segment_bytes
        return Journal.open(
            directory,
            numbers,
            segment_bytes=size,
            disk=disk,
            status_if_new=voter_status,
            locked=locked,
            read=read,
            keep_corrupt=partial(quarantine_files, directory, disk=disk, clock=clock),
            on_failure=on_failure,
            clock=clock,
            tunables=tunables,
        )

    try:
        journal = open_with(voter_status)
    except JournalCorrupt as error:
        if alone or isinstance(error, ForeignJournal):
            raise
        _log_corruption(error)
        return open_with(VoterStatus.STRANGER, partial(_give_up, error.with_traceback(None), disk))
    if journal.corruption is not None:
        _log_corruption(journal.corruption)
        log.info("journal_salvaged", missing_entries=sum(len(each.missing) for each in journal.logs.values()))
    return journal


def check_segments(data_directory: Path, shards: Sequence[Shard]) -> bool:
    """Returns whether the journal has lost all its segments, and logs that. Changes nothing.

    Raises StartError if it has, and one of the node's `shards` has no other replica.
    """
    directory = data_directory / "journal"
    if list_segments(directory):
        return False
    held = [shard.id for shard in shards if (data_directory / f"shard-{shard.id}").exists()]
    if held and any(len(shard.replicas) == 1 for shard in shards):
        newest = read_receipt(directory).newest
        file = segment_path(directory, newest) if newest else directory
        raise StartError(
            f"{file}: offset 0: the segments are missing, but there are data of shards {held}. {JOURNAL_LOST}"
        )
    if is_lost := bool(held) or journal_existed(directory):
        log.error("replica_damaged", file=str(directory), offset=0, reason="the journal's segments are missing")
    return is_lost


def _give_up(corruption: JournalCorrupt, disk: Disk, directory: Path) -> Reading:
    """Ends the incarnation of a lost journal, and reads it as empty.

    Only the segments are then quarantined, so that a crash cannot cost the cluster map or the manifest.
    """
    checkedfile.remove(directory / identity.NAME, disk)
    return Reading([], None, corruption)


def _log_corruption(corruption: JournalCorrupt) -> None:
    log.error("replica_damaged", file=str(corruption.file), offset=corruption.offset, reason=corruption.detail)


def trim_missing_entries(group: Group, engine: Engine, directory: Path) -> None:
    """Trims a starting replica's log up to the last missing entry that its data files include.

    Raises StartError, and closes `engine`, if a later entry is missing and the shard has no other voter. `directory` is
    the journal's.
    """
    shard_log = group.log
    shard_log.trim(max((index for index in shard_log.missing if index <= engine.synced), default=0))
    if shard_log.missing and not group.is_replicated:
        problem = f"{directory}: the journal was corrupt, and {describe_missing(shard_log, engine.synced)}"
        engine.close()
        raise StartError(
            f"{problem}. No other replica has them. Keep the directory and check the disk. Restore a backup, or run"
            " `respkv recover`, which gives up the writes from the first of those entries on."
        )
