"""Applies a recovery plan to a data directory, in a way that can be interrupted at any point.

`begin` stores the plan in the checksummed file `journal/recovery` (`respkv.fileio.checkedfile`). No node starts while
that file exists. Every step of `finish` can be repeated, and its last step deletes the file.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from respkv.cluster import map_store
from respkv.cluster.map_store import StoredMap
from respkv.fileio import checkedfile
from respkv.fileio.disk import Disk, make_directory
from respkv.node.identity import manifest, stamps
from respkv.node.identity.manifest import Manifest, WrongDirectory
from respkv.node.recovery.corrupt_replicas import rebuild_if_corrupt
from respkv.node.recovery.plan import RecoveryPlan
from respkv.node.recovery.slot_state import open_data, rewrite_slots
from respkv.node.recovery.survey import Contents, ReplicaSummary
from respkv.raft.configuration import UNKNOWN, Configuration, Indexed
from respkv.raft.forcing import force_configuration
from respkv.raft.identity import Identity
from respkv.raft.journal import Journal
from respkv.raft.journal_files import JournalInUse
from respkv.raft.journal_reader import read_prefix
from respkv.raft.segment import JournalCorrupt
from respkv.shard.replica import shard_count
from respkv.shard.replica.quarantine import keep_quarantines, quarantine_directory, quarantine_files
from respkv.system.clock import SYSTEM_CLOCK

_SEGMENT_BYTES: Final = 1 << 20  # the node replaces this segment when it starts


class Pending(msgspec.Struct, frozen=True):
    """The content of `journal/recovery`: the plan, and the id of the node that will own the directory."""

    plan: RecoveryPlan
    node: str


def _path_in(directory: Path) -> Path:
    return directory / "journal" / "recovery"


@contextlib.contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Locks the data directory as a running node does, until the `with` block ends or, earlier, `finish` returns.

    Raises JournalInUse if another process holds it, and OSError if I/O fails.
    """
    make_directory(directory / "journal", Disk())
    descriptor = os.open(directory / "journal" / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
    try:
        try:
            fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            raise JournalInUse(f"{directory}: in use by another process") from None
        yield
    finally:
        os.close(descriptor)


def read_pending(directory: Path) -> Pending | None:
    """Returns the recovery that has begun in `directory` and is not finished, if any.

    Raises WrongDirectory if the stored plan is corrupt.
    """
    path = _path_in(directory)
    pending = checkedfile.read(path, Pending)
    if pending is None and checkedfile.exists(path):
        raise WrongDirectory(f"{path} is corrupt; replace the directory with a copy and run `respkv recover` again")
    return pending


def is_unused_since_recovery(directory: Path) -> bool:
    """Returns whether no node has started in the directory since `finish` rewrote it."""
    stored, cached = manifest.read(directory), map_store.read(directory)
    return stored is not None and cached is not None and bool(cached.map.former_clusters) and not stored.starts


def begin(directory: Path, pending: Pending, disk: Disk) -> None:
    """Stores the plan in a locked directory, in which no node can then start until `finish`. Raises OSError."""
    shards = len(pending.plan.map.topology.live_shards)
    shard_count.mark(directory, shards, disk, pending.plan.map.version)
    checkedfile.write(_path_in(directory), pending, disk, mode=0o644, twice=True)


def check(pending: Pending, contents: Contents) -> None:
    """Raises WrongDirectory if a replica that the plan keeps is missing from the directory.

    `contents` lists the directory's usable replicas.
    """
    plan = pending.plan
    for shard, replicas in enumerate(plan.map.placement):
        if replicas[:1] == (pending.node,) and shard not in plan.recreated and shard not in contents.replicas:
            raise WrongDirectory(
                f"the plan keeps the replica of shard {shard} on {pending.node}, but it is unusable; replace the"
                " directory with a copy and run `respkv recover` again"
            )


def finish(directory: Path, pending: Pending, contents: Contents, disk: Disk) -> None:
    """Rewrites a locked directory according to the plan. `contents` summarizes its current replicas and Raft term.

    Raises WrongDirectory if a replica that the plan keeps is unusable, and OSError if I/O fails.
    """
    check(pending, contents)
    plan, node = pending.plan, pending.node
    term = max(plan.term, contents.term + 1)
    with contextlib.closing(_open_journal(directory, disk)) as journal:
        identity = Identity(directory / "journal", disk)
        for shard, replicas in enumerate(plan.map.placement):
            is_voter = replicas[:1] == (node,)
            if not is_voter or shard in plan.recreated:
                _discard(directory / f"shard-{shard}", shard, journal, identity, disk)
            if is_voter and shard in plan.rebuilt:
                rebuild_if_corrupt(directory / f"shard-{shard}", disk)
            if is_voter:
                configuration = Configuration(voters={node: identity.incarnation}, epoch=plan.map.topology.epoch)
                replica = None if shard in plan.recreated else contents.replicas[shard]
                _make_only_voter(shard, replica, configuration, term, journal, identity)
                if shard in plan.rebuilt:
                    _trim_to_data(directory / f"shard-{shard}", shard, journal)
                if shard in plan.slots.rewrites:
                    rewrite_slots(directory / f"shard-{shard}", journal.logs[shard], plan.slots.rewrites[shard], term)
                    journal.flush_and_wait()
            keep_quarantines(directory / f"shard-{shard}", disk)  # they may hold writes that the recovery gives up
        for peer in (*plan.map.node_ids, *plan.map.removed):
            identity.forget(peer)
        _write_membership(directory, pending, disk)
        checkedfile.remove(_path_in(directory), disk)


def _open_journal(directory: Path, disk: Disk) -> Journal:
    """Opens the journal. If it is corrupt, its segment files are quarantined; the rest of `journal/` has to stay."""
    path = directory / "journal"
    quarantine = partial(quarantine_files, path, disk=disk, clock=SYSTEM_CLOCK)
    opened = partial(Journal.open, path, None, segment_bytes=_SEGMENT_BYTES, disk=disk, keep_corrupt=quarantine)
    try:
        return opened()
    except JournalCorrupt:
        return opened(read=read_prefix)


def _discard(path: Path, shard: int, journal: Journal, identity: Identity, disk: Disk) -> None:
    """Quarantines a replica's data, and drops its log in a way that lets any leader add the replica again.

    The directory records the log indexes of the replica's last Raft configuration and of its removal, if any. They may
    lie beyond the end of the recovered log, so they are reset.
    """
    if path.exists():
        quarantine_directory(path, disk, SYSTEM_CLOCK)
    if shard in journal.tombstones:
        journal.add(shard)
    if shard in journal.logs:
        journal.drop(shard, removed_at=0)
        journal.flush_and_wait()
    identity.keep_configuration(shard, UNKNOWN)


def _make_only_voter(
    shard: int,
    replica: ReplicaSummary | None,
    configuration: Configuration,
    term: int,
    journal: Journal,
    identity: Identity,
) -> None:
    """Appends `configuration`, in which this node is the only voter, to the shard's Raft log in term `term`.

    `replica` summarizes the surviving replica, or is None if the shard starts again with an empty log.
    """
    if shard not in journal.logs:
        journal.add(shard)
    shard_log = journal.logs[shard]
    if replica is not None and replica.index + 1 in shard_log.missing:
        shard_log.truncate(replica.index + 1)
    if replica is not None and shard_log[-1][1:] != (replica.index, replica.term):  # the data is ahead of the log
        shard_log.reset(replica.index, replica.term)
    index = force_configuration(shard_log, identity, configuration, term)
    journal.flush_and_wait()
    identity.keep_configuration(shard, Indexed(index, configuration))


def _trim_to_data(path: Path, shard: int, journal: Journal) -> None:
    """Makes the other replicas need a snapshot. Replaying the log would give them the keys that a rebuild dropped."""
    with open_data(path) as engine:
        journal.logs[shard].trim(engine.applied)
    journal.flush_and_wait()


def _write_membership(directory: Path, pending: Pending, disk: Disk) -> None:
    """Stores the plan's cluster map, and a new manifest with no record of node starts."""
    cluster_map, node, stored = pending.plan.map, pending.node, manifest.read(directory)
    blank = Manifest(
        node=node,
        members=(),
        placement=(),
        directory=manifest.new_id(),
        location=manifest.location_of(directory),
        replaces=True,
        keeps_data=stored is None or stored.keeps_data,
    )
    stamps.remove_others(directory, cluster_map.cluster, node, disk)
    map_store.write(directory, StoredMap(map=cluster_map), disk)
    manifest.write(directory, manifest.following(blank, cluster_map), disk)
