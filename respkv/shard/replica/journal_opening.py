"""Opens a node's journal at startup, and decides what follows if it is corrupt or missing.

A corrupt or missing journal makes all replicas on the node strangers: they have lost their log, term and vote. After a
membership change only the journal says which replicas the node held, so the node starts without any and waits for the
leaders' invitations (`respkv.node.replica_set`).
"""

from __future__ import annotations

from collections.abc import Sequence

import structlog

from respkv.cluster import map_store
from respkv.cluster.topology import Shard
from respkv.config import Config
from respkv.fileio.disk import Disk, make_directory
from respkv.raft import identity
from respkv.raft.identity import journal_existed
from respkv.raft.journal import Journal, OnFailure
from respkv.raft.journal_reader import ForeignJournal
from respkv.raft.log import VoterStatus
from respkv.raft.segment import JournalCorrupt, list_segments
from respkv.raft.snapshot import remove_leftovers
from respkv.shard.replica import shard_count
from respkv.shard.replica.repair import CANNOT_REPAIR, StartError, quarantine_directory
from respkv.system.clock import Clock
from respkv.tunables import Tunables

log = structlog.get_logger()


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
