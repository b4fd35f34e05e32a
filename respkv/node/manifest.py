"""The manifest, `journal/manifest`: which node of which cluster a data directory belongs to.

The configuration founds a cluster and supplies addresses. After that the manifest decides who the members are, and
`inspect` refuses a configuration that contradicts it before anything in the directory is changed. What cannot be
decided locally (a stale backup, another cluster with the same names) is decided with the peers:
`respkv.node.vetting`.

The file (`respkv.fileio.checkedfile`) lies in `journal/` so that every copy of the journal carries it. Earlier versions
ignore it. For a directory without one, the members and the owner are inferred from the peers that its journal has met.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

import msgspec
import structlog
from msgspec.structs import replace

from respkv.cluster.topology import Topology
from respkv.fileio import checkedfile
from respkv.fileio.disk import Disk
from respkv.raft import identity, journal, segment
from respkv.raft.log import ShardLog, VoterStatus
from respkv.shard.replica import shard_count
from respkv.shard.replica.repair import StartError
from respkv.storage import formats, opening
from respkv.storage.errors import NewerFormat

log = structlog.get_logger()

FORMAT: Final = 1
ACCEPT_DATA_LOSS: Final = "accept-data-loss"  # a file that the operator creates in the data directory
REFILL_REPLICAS: Final = 3  # with fewer replicas, the remaining ones cannot elect a leader to refill an empty one


class WrongDirectory(StartError):
    """The data directory does not belong to this node or cluster. The text gives the cause and the remedy."""


class Run(msgspec.Struct, frozen=True):
    """One start of a node: the id of its directory, the number of the start, and the random token drawn for it."""

    directory: str
    number: int
    token: str


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """The content of the file. `docs/storage.md` describes the fields."""

    format: int = FORMAT
    cluster: str = ""
    node: str
    members: tuple[str, ...]
    placement: tuple[tuple[str, ...], ...]
    directory: str
    location: str = ""
    runs: dict[int, str] = {}
    seen: dict[str, Run] = {}
    confirmed: dict[str, int] = {}
    replaces: bool = False
    joined: bool = True
    restored_from: str = ""
    restoring: bool = False


class _Versioned(msgspec.Struct):
    format: int


def new_id() -> str:
    """A random id for a cluster, a directory or a run."""
    return os.urandom(12).hex()


def path_in(directory: Path) -> Path:
    """The manifest of the data directory `directory`."""
    return directory / "journal" / "manifest"


def read(directory: Path) -> Manifest | None:
    """Returns the stored manifest, or None if it is missing or corrupt. Raises NewerFormat."""
    file = path_in(directory)
    versioned = checkedfile.read(file, _Versioned)
    if versioned is None:
        return None
    if versioned.format > FORMAT:
        raise NewerFormat(file, str(versioned.format), str(FORMAT))
    return checkedfile.read(file, Manifest)


def write(directory: Path, manifest: Manifest, disk: Disk) -> None:
    """Stores the manifest durably. Raises OSError."""
    checkedfile.write(path_in(directory), manifest, disk, mode=0o644)


def refuse_newer_formats(directory: Path) -> None:
    """Raises NewerFormat if a newer version wrote any file of the data directory. Changes nothing."""
    read(directory)
    shard_count.refuse_newer(directory)
    for _, file in segment.list_segments(directory / "journal"):
        formats.refuse_newer_file(
            file, segment.MAGIC, lambda head: segment.Head.decode(segment.MAGIC + head[8:]) is not None
        )
    for shard in sorted(directory.glob("shard-*/")):
        if not shard.suffix:  # neither quarantined nor an unfinished snapshot
            opening.refuse_newer(shard)


def location_of(directory: Path) -> str:
    """Two lines that identify a directory in use. A copy differs from the original in both.

    The first, with the path, survives a remount. The second survives `mv` within a filesystem; it includes the ctime of
    the journal's lock file, which is never written, because a copy may reuse the inode of a deleted original.
    """
    status, lock = directory.stat(), directory / "journal" / "lock"
    changed_ns = lock.stat().st_ctime_ns if lock.exists() else 0
    return f"{status.st_ino}:{directory.resolve()}\n{status.st_dev}:{status.st_ino}:{changed_ns}"


def _is_original(directory: Path, stored: Manifest) -> bool:
    """Whether `directory` is the one in which `stored` was written, and not a copy of it."""
    then, now = stored.location.rpartition("\n"), location_of(directory).rpartition("\n")
    return then[2] == now[2] or (bool(then[0]) and then[0] == now[0])


def assigned(manifest: Manifest, topology: Topology, node: str) -> Manifest:
    """Returns `manifest` with the node id, members and replica placement of the configuration."""
    members = tuple(member.id for member in topology.nodes)
    placement = tuple(tuple(sorted(shard.replicas)) for shard in topology.shards)
    return replace(manifest, node=node, members=members, placement=placement)


def inspect(directory: Path, topology: Topology, node: str) -> Manifest:
    """Returns the manifest with which `node` may open `directory`. Changes nothing.

    If the result names another node or other members than the configuration, the directory is a copy that may only be
    used if every node has the same one.

    Raises:
        WrongDirectory: the configuration contradicts the directory.
    """
    blank = Manifest(node=node, members=(), placement=(), directory=new_id(), replaces=True, joined=False)
    blank = assigned(blank, topology, node)
    # Unless the manifest was corrupted, peers that remember a run of this directory have seen a later state of it.
    stored = read(directory) or _infer(directory, blank, replaces=path_in(directory).exists())
    if stored.node != node and stored.members == blank.members and _has_run_as_another_node(directory, stored):
        # After a restore, peers do not vouch for a directory by its journal's id, so it has to count as a replacement.
        stored = replace(_infer(directory, blank, replaces=bool(stored.restored_from)), cluster=stored.cluster)
    wanted = assigned(stored, topology, node)
    if stored == wanted:
        return stored
    if _holds_nothing(directory):
        return blank
    if len(wanted.members) == 1:
        return wanted if len(stored.members) == 1 else _detached(directory, stored, blank)
    is_fully_replicated = all(len(replicas) == len(wanted.members) for replicas in wanted.placement)
    if len(stored.members) == 1:
        if is_fully_replicated:
            return stored
        raise WrongDirectory(f"{directory} holds the data of a single node, not of a cluster. {remedy_for(stored)}")
    if (stored.members, stored.placement) != (wanted.members, wanted.placement):
        raise WrongDirectory(
            f"{directory} belongs to a cluster with {_describe(stored)}, but the configuration gives"
            f" {_describe(wanted)}. Editing the configuration cannot change who holds the data: restore the previous"
            " cluster.nodes and cluster.replicas. To resize, create a new cluster and copy the data with"
            " `respkv export` and `respkv import`."
        )
    if is_fully_replicated:
        return stored
    raise WrongDirectory(f"{directory} belongs to node {stored.node}, not to {node}. {remedy_for(stored)}")


def remedy_for(stored: Manifest) -> str:
    """Returns advice for the operator after the directory with the manifest `stored` has been refused."""
    if len(stored.members) == 1:
        return (
            "Its data is unchanged: start it without the [cluster] table. To join an existing cluster, move the"
            " directory aside and start with an empty one. To turn the single node into a cluster, use"
            " `respkv export` and `respkv import`, or copy its directory to every node of a fully replicated cluster."
        )
    replicas = len(stored.placement[0])
    if replicas == 1:
        if_lost = (
            "No other node has its shards. If that directory is lost for good, create the file"
            f" `{ACCEPT_DATA_LOSS}` in an empty directory or in a backup of this node, and start the node with it."
        )
    elif replicas < REFILL_REPLICAS:
        if_lost = "With two replicas, an empty directory cannot be refilled."
    else:
        if_lost = (
            "If that directory is lost, start with an empty one: the other nodes refill it, provided that a majority"
            " of each shard's replicas still have their data."
        )
    return f"Its data is unchanged. Start this node with its own, current directory. {if_lost} {restore_recipe(stored)}"


def restore_recipe(stored: Manifest) -> str:
    """How an operator restores the whole cluster, which depends on whether every node holds every shard."""
    if len(stored.placement[0]) == len(stored.members):
        return "To restore from a backup or a surviving directory, stop all nodes and copy it to every node."
    return "To restore a backup of the cluster, stop all nodes and give each node its own copy."


def _describe(manifest: Manifest) -> str:
    shards = "; ".join(f"shard {shard} on {', '.join(nodes)}" for shard, nodes in enumerate(manifest.placement))
    return f"nodes {', '.join(manifest.members)} ({shards})"


def _detached(directory: Path, stored: Manifest, blank: Manifest) -> Manifest:
    """Returns the manifest for running a cluster node's data as a single node, which is only allowed for a copy."""
    if _is_original(directory, stored):
        raise WrongDirectory(
            f"{directory} belongs to node {stored.node} of the cluster {', '.join(stored.members)}, but the"
            " configuration lists no other nodes. Running it alone would fork the cluster's history. Start it with its"
            " cluster configuration (--config). To inspect the data, copy the directory and run the copy."
        )
    log.warning("directory_detached", dir=str(directory), reason="it runs as a single node and cannot rejoin")
    return blank


def _logs(directory: Path) -> dict[int, ShardLog] | None:
    """The Raft logs in the directory; None if the journal is corrupt."""
    try:
        return journal.read_logs(directory / "journal")[0]
    except segment.JournalCorrupt:
        return None


def _holds_nothing(directory: Path) -> bool:
    """Whether the node has never taken part in an election or stored an entry."""
    logs = _logs(directory)
    if logs is None or (not logs and any(directory.glob("shard-*/"))):
        return False
    return all(each.last_index == 1 and not each.term for each in logs.values())


def _has_run_as_another_node(directory: Path, stored: Manifest) -> bool:
    """Whether an earlier version, which ignores the manifest, has run the directory as a peer of the manifest's owner.

    This version never leaves the owner among the peers that the journal has met (`Vetting._forget_self`).
    """
    known = identity.read(directory / "journal")
    return known is not None and any(stored.node in known.peers_of(shard) for shard in range(len(stored.placement)))


def _infer(directory: Path, blank: Manifest, *, replaces: bool) -> Manifest:
    """Infers a manifest for a directory without a usable one. `blank` is that of an empty directory.

    With `replaces`, the directory gets a new id, and peers accept it whichever directory they remember.
    """
    logs, known = _logs(directory), identity.read(directory / "journal")
    if known is None and not logs and not any(directory.glob("shard-*/")):
        return blank
    if logs and all(each.voter_status is VoterStatus.NEW for each in logs.values()):
        return blank
    voting = [shard for shard, each in (logs or {}).items() if each.voter_status is VoterStatus.VOTER]
    if known is None or not voting:
        return replace(blank, joined=True)
    replaces = replaces or len(voting) < len(logs or {})
    adopted = replace(blank, directory=new_id() if replaces else known.incarnation, replaces=replaces, joined=True)
    return _as_met(adopted, {shard: known.peers_of(shard) for shard in voting})


def _as_met(manifest: Manifest, met: dict[int, set[str]]) -> Manifest:
    """Returns `manifest`, corrected where it contradicts the peers that the journal has met as replicas of each shard.

    A node never meets itself, and a voter has met more than half of the other replicas. One unmet replica is always
    tolerated, because an introduction can be missed.
    """
    node, placement = manifest.node, list(manifest.placement)
    if not any(met.values()):
        is_replicated = len(placement[0]) > 1
        return replace(manifest, members=(node,), placement=((node,),) * len(placement)) if is_replicated else manifest
    owner, members = node, set(manifest.members)
    for shard, peers in met.items():
        if shard >= len(placement):
            continue
        replicas = set(placement[shard])
        unmet = len(replicas - peers - {node})
        if not peers <= replicas or (unmet > 1 and unmet >= len(peers)):
            placement[shard] = tuple(sorted(peers | {node}))
            members |= peers
        elif node in peers and peers != replicas:
            owner = min(replicas - peers)
    ordered = (*manifest.members, *sorted(members - set(manifest.members)))
    return replace(manifest, node=owner, members=ordered, placement=tuple(placement))
