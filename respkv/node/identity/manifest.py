"""The manifest, `journal/manifest`: which node of which cluster a data directory belongs to.

The configuration sets the members only when a cluster is created. After that the manifest is authoritative, and
`inspect` refuses a configuration that contradicts it before anything in the directory is changed. Once the membership
has been changed online, the manifest follows the cluster map instead. A stale backup, or the directory of another
cluster with the same node names, cannot be detected locally; `respkv.node.identity.vetting` detects those by asking the
peers.

The file is checksummed JSON (`respkv.fileio.checkedfile`). It is in `journal/` so that every copy of the journal
includes it. For a directory without one, as 0.1.0 wrote them, the members and the owner are inferred from the
peers that its journal records.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

import msgspec
import structlog
from msgspec.structs import replace

from respkv.cluster.map import ClusterMap
from respkv.cluster.topology import Topology
from respkv.fileio import checkedfile
from respkv.fileio.disk import Disk
from respkv.node.identity import stamps
from respkv.raft import identity, journal_reader, segment
from respkv.raft.log import ShardLog, VoterStatus
from respkv.shard.replica import shard_count
from respkv.shard.replica.errors import StartError
from respkv.storage import formats, opening
from respkv.storage.errors import NewerFormat

log = structlog.get_logger()

FORMAT: Final = 1
ACCEPT_DATA_LOSS: Final = "accept-data-loss"  # a file that the operator creates in the data directory
WRONG_DIRECTORY: Final = "wrong_directory"  # the logged cause of `WrongDirectory`; the supervisor then does not restart
REFILL_REPLICAS: Final = 3  # with fewer replicas, the remaining ones cannot elect a leader to refill an empty one


class WrongDirectory(StartError):
    """The data directory does not belong to this node or cluster. The text gives the cause and the remedy."""


class NodeStart(msgspec.Struct, frozen=True):
    """A node start: the id of its directory, its number and its start token.

    A directory is a stale copy if its manifest lacks a node start that a peer has recorded for it.

    `acknowledged` holds, by shard, the highest committed index that the node has reported as synced to disk.
    """

    directory: str
    number: int
    token: str
    acknowledged: dict[int, int] = {}


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """The content of the manifest file.

    Attributes:
        cluster, directory: the random ids of the cluster (empty until the nodes agree on one) and of this directory.
        node, members, placement: the owner's id, the ids of all nodes, and the replicas of each shard.
        location: the directory's path and inode (`location_of`), which distinguish the original from a copy.
        starts: this node's start tokens by number, back to the oldest that a peer may have recorded.
        seen: the latest start of each peer.
        confirmed: for each peer, the latest start of this node that it is known to have recorded.
        replaces: the directory started empty or was restored, so peers may remember another one for this node.
        joined: the node has run as a single node, or has accepted a peer's directory as part of its own cluster.
        restored_from: if the cluster was restored by copying one directory to all nodes, a digest of that copy.
        restoring: that restore is unfinished.
        epoch: that of a topology with these `members` and `placement`; above 1 once the topology has changed online.
        fenced: `respkv recover` has rebuilt the cluster without this directory, which must not start again.
        keeps_data: the directory is exempt from the automatic limit on data (`respkv.server.limits.data_limit`). That
            is the default because 0.9.0 omits the field.
        kept_bytes: the kept size of an exempt directory, by shard. 0.10.0 ignores and drops it.
    """

    format: int = FORMAT
    cluster: str = ""
    node: str
    members: tuple[str, ...]
    placement: tuple[tuple[str, ...], ...]
    directory: str
    location: str = ""
    starts: dict[int, str] = msgspec.field(default_factory=dict, name="runs")
    seen: dict[str, NodeStart] = {}
    confirmed: dict[str, int] = {}
    replaces: bool = False
    joined: bool = True
    restored_from: str = ""
    restoring: bool = False
    epoch: int = 1
    fenced: bool = False
    keeps_data: bool = True
    kept_bytes: dict[int, int] = {}


class _Versioned(msgspec.Struct):
    format: int


def new_id() -> str:
    """A random id for a cluster, a directory or a node start."""
    return os.urandom(12).hex()


def path_in(directory: Path) -> Path:
    """The path of the manifest in the data directory `directory`."""
    return directory / "journal" / "manifest"


def read(directory: Path) -> Manifest | None:
    """Returns the stored manifest, or None if it is missing or corrupt.

    Raises NewerFormat if a later release wrote it in an unknown format.
    """
    file = path_in(directory)
    versioned = checkedfile.read(file, _Versioned)
    if versioned is None:
        return None
    if versioned.format > FORMAT:
        raise NewerFormat(file, str(versioned.format), str(FORMAT))
    return checkedfile.read(file, Manifest)


def write(directory: Path, manifest: Manifest, disk: Disk) -> None:
    """Stores the manifest durably. Raises OSError."""
    checkedfile.write(path_in(directory), manifest, disk, mode=0o644, twice=True)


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
    """Returns two lines of file system metadata that identify `directory`. A copy of it differs in both.

    The first, with the path, survives a remount. The second survives `mv` within a filesystem; it includes the ctime of
    the journal's lock file, which is never written, because a copy may reuse the inode of a deleted original.
    """
    status, lock = directory.stat(), directory / "journal" / "lock"
    changed_ns = lock.stat().st_ctime_ns if lock.exists() else 0
    path = str(directory.resolve()).encode(errors="backslashreplace").decode()  # JSON holds only valid UTF-8
    return f"{status.st_ino}:{path}\n{status.st_dev}:{status.st_ino}:{changed_ns}"


def is_original(directory: Path, stored: Manifest) -> bool:
    """Whether `directory` is the one in which `stored` was written, and not a copy of it."""
    then, now = stored.location.rpartition("\n"), location_of(directory).rpartition("\n")
    return then[2] == now[2] or (bool(then[0]) and then[0] == now[0])


def assigned(manifest: Manifest, topology: Topology, node: str) -> Manifest:
    """Returns `manifest` with this node id, and with the members and replica placement of `topology`."""
    members = tuple(member.id for member in topology.nodes)
    placement = tuple(tuple(sorted(shard.replicas)) for shard in topology.shards)
    return replace(manifest, node=node, members=members, placement=placement, epoch=topology.epoch)


def following(manifest: Manifest, cluster_map: ClusterMap) -> Manifest:
    """Returns `manifest` with the cluster id, members and placement of the node's map, and without former peers.

    An epoch above 1 is kept if nothing else changes, so that a handover of slots does not rewrite the file.
    """
    members = {member.id for member in cluster_map.topology.nodes}
    changed = replace(
        assigned(manifest, cluster_map.topology, manifest.node),
        cluster=cluster_map.cluster or manifest.cluster,
        seen={name: start for name, start in manifest.seen.items() if name in members},
        confirmed={name: number for name, number in manifest.confirmed.items() if name in members},
    )
    return (
        manifest
        if 1 < manifest.epoch < changed.epoch and replace(manifest, epoch=changed.epoch) == changed
        else changed
    )


def inspect(directory: Path, cluster_map: ClusterMap, node: str) -> Manifest:
    """Returns the manifest with which `node` may open `directory`. Changes nothing.

    `cluster_map` is the map that the node starts with. If the result names another node or other members than the map,
    the directory is a copy, which may be used only if every node starts from the same copy.

    Raises:
        WrongDirectory: the map or the configuration contradicts the directory.
    """
    blank = Manifest(node=node, members=(), placement=(), directory=new_id(), replaces=True, joined=False)
    blank = assigned(blank, cluster_map.topology, node)
    stored = read(directory)
    if stored is None or not stored.joined:
        blank = replace(blank, keeps_data=not is_pristine(directory))
    cluster = _check_stamps(directory, stored)
    if cluster_map.has_changed:
        found = _check_against_map(directory, cluster_map, stored, blank, cluster)
    else:
        # Unless the manifest was corrupted, peers that remember a start of this directory saw a later state of it.
        stored = stored or replace(_infer(directory, blank, replaces=path_in(directory).exists()), cluster=cluster)
        found = _check_against_configuration(directory, cluster_map.topology, stored, blank)
    if found.fenced:
        raise WrongDirectory(fenced_message(directory))
    return found


def refuse_unusable(directory: Path, changed_map: ClusterMap | None) -> None:
    """Raises WrongDirectory if `inspect` would refuse the directory's owner, whatever its configuration is.

    `changed_map` is the stored map, if a membership change has updated it.
    """
    stored = read(directory)
    _check_stamps(directory, stored)
    if stored is None:
        return
    if stored.fenced:
        raise WrongDirectory(fenced_message(directory))
    if changed_map is None:
        _refuse_lost_map(directory, stored)
    else:
        inspect(directory, changed_map, stored.node)


def _refuse_lost_map(directory: Path, stored: Manifest) -> None:
    """Raises WrongDirectory if the manifest shows a membership change, of which the directory has no map."""
    if stored.epoch > 1 and not is_pristine(directory):
        raise WrongDirectory(
            f"the membership of the cluster has been changed online, but {directory / 'journal' / 'map'} is missing or"
            " corrupt. The data is unchanged. Copy that file from another node of the cluster, or from a copy of this"
            " directory that was made after the last change."
        )


def fenced_message(directory: Path) -> str:
    """Returns the error for a directory whose cluster has been rebuilt without it."""
    return (
        f"{directory} belongs to a cluster that `respkv recover` has since rebuilt without it. Its data is unchanged,"
        " and may hold writes that the recovered cluster lacks. To add this machine to the recovered cluster, start it"
        " with --join, a new --node id and an empty directory. If the recovery was a mistake, stop the recovered nodes"
        " and run `respkv recover` on the directories of all nodes that it left out."
    )


def _check_stamps(directory: Path, stored: Manifest | None) -> str:
    """Checks that the stamps of all shard directories name the same cluster and node as the manifest `stored`.

    Without a manifest, they must agree with each other. Returns the cluster id, or "" if it is unknown.
    """
    owner = None if stored is None else (stored.cluster, stored.node)
    for shard, stamp in stamps.read_all(directory).items():
        owner = owner or (stamp.cluster, stamp.node)
        if stamp != stamps.Stamp(*owner, shard):
            of_cluster = "" if stamp.cluster == owner[0] else " of another cluster"
            raise WrongDirectory(
                f"{directory / f'shard-{shard}'} holds shard {stamp.shard} of node {stamp.node}{of_cluster}, and does"
                " not belong with the other files. The data is unchanged. Put this node's own shard directory back, or"
                " move it away so that the shard's other replicas refill it."
            )
    return owner[0] if owner else ""


def _check_against_map(
    directory: Path, cluster_map: ClusterMap, stored: Manifest | None, blank: Manifest, cluster: str
) -> Manifest:
    """Checks a directory whose cluster id is `cluster` against a cluster map whose membership was changed online.

    Returns the manifest to use. `stored` is the directory's own, and `blank` is that of an empty directory.
    """
    node = blank.node
    if cluster not in {"", cluster_map.cluster} and not is_pristine(directory):
        raise WrongDirectory(f"{directory} holds the data of another cluster than its map. {remedy_for(blank)}")
    if stored is None and _lists_as_peer(directory, node, len(blank.placement)):
        raise WrongDirectory(f"{directory} belongs to another node, not to {node}. {remedy_for(blank)}")
    if stored is None or not stored.joined:
        return replace(blank, joined=not is_pristine(directory))
    is_fully_replicated = all(len(replicas) == len(blank.members) for replicas in blank.placement if replicas)
    if stored.node != node and not (is_fully_replicated and cluster_map.change is None):
        raise WrongDirectory(f"{wrong_owner(directory, stored.node, node)}. {remedy_for(blank)}")
    return stored


def _check_against_configuration(directory: Path, topology: Topology, stored: Manifest, blank: Manifest) -> Manifest:
    """Checks a directory against the configured topology, in a cluster whose membership has never changed.

    Returns the manifest to use. `stored` is the directory's own, and `blank` is that of an empty directory.
    """
    node = blank.node
    _refuse_lost_map(directory, stored)
    is_another_node = stored.node != node and stored.members == blank.members
    if is_another_node and _lists_as_peer(directory, stored.node, len(stored.placement)):
        # An earlier version, which ignores the manifest, has run the directory as a peer of the manifest's owner.
        # After a restore, peers do not recognize a directory by its journal's id, so it has to count as a replacement.
        stored = replace(_infer(directory, blank, replaces=bool(stored.restored_from)), cluster=stored.cluster)
    wanted = assigned(stored, topology, node)
    if stored == wanted:
        return stored
    if is_pristine(directory):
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
            " cluster.nodes and cluster.replicas. Then change the running cluster with `respkv server --join`,"
            " `respkv node remove` and `respkv shard replicas`."
        )
    if is_fully_replicated:
        return stored
    raise WrongDirectory(f"{wrong_owner(directory, stored.node, node)}. {remedy_for(stored)}")


def wrong_owner(directory: Path, owner: str, node: str) -> str:
    """Returns the clause that reports another node's directory. The usual cause is a missing --node."""
    return f"{directory} belongs to node {owner}, not to {node} (if this is {owner}, start it with --node {owner})"


def remedy_for(stored: Manifest) -> str:
    """Returns advice for the operator after the node has refused to start with the directory described by `stored`."""
    if stored.epoch > 1:
        return (
            "Its data is unchanged. Start this node with its own, current directory. If that directory is lost, start"
            " with an empty one, and with --join if the configuration names no other node: the other nodes refill it."
            " If half or more of a shard's replicas are lost, or to restore a backup, stop all nodes and run"
            " `respkv recover`."
        )
    if len(stored.members) == 1:
        return (
            "Its data is unchanged: start it without cluster.nodes. To join an existing cluster, move the directory"
            " aside and start with an empty one. To turn the single node into a cluster, give it a cluster secret,"
            " start empty nodes with --join and run `respkv shard replicas`."
        )
    replicas = len(stored.placement[0])
    if replicas == 1:
        if_lost = (
            "No other node has its shards. If that directory is lost for good, create the file"
            f" `{ACCEPT_DATA_LOSS}` in an empty directory or in a backup of this node, and start the node with it."
        )
    elif replicas < REFILL_REPLICAS:
        if_lost = "With two replicas, an empty directory cannot be refilled; use `respkv recover` on the other nodes."
    else:
        if_lost = (
            "If that directory is lost, start with an empty one: the other nodes refill it, provided that a majority"
            " of each shard's replicas still have their data."
        )
    return f"Its data is unchanged. Start this node with its own, current directory. {if_lost} {restore_recipe(stored)}"


def restore_recipe(stored: Manifest) -> str:
    """Returns instructions for restoring the whole cluster. They depend on whether every node holds every shard."""
    if len(stored.placement[0]) == len(stored.members):
        recipe = "To restore a backup, stop all nodes and copy it to every node."
    else:
        recipe = "To restore a backup of the cluster, stop all nodes and give each node its own copy."
    return f"{recipe} If a majority of the directories is lost, run `respkv recover` on the surviving ones."


def _describe(manifest: Manifest) -> str:
    shards = "; ".join(f"shard {shard} on {', '.join(nodes)}" for shard, nodes in enumerate(manifest.placement))
    return f"nodes {', '.join(manifest.members)} ({shards})"


def _detached(directory: Path, stored: Manifest, blank: Manifest) -> Manifest:
    """Returns the manifest for running a cluster node's data as a single node, which is only allowed for a copy."""
    if is_original(directory, stored):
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
        return journal_reader.read_logs(directory / "journal")[0]
    except segment.JournalCorrupt:
        return None


def is_pristine(directory: Path) -> bool:
    """Whether the node has never taken part in an election or stored an entry."""
    logs = _logs(directory)
    if logs is None or (not logs and any(directory.glob("shard-*/"))):
        return False
    return all(each.last_index == 1 and not each.term for each in logs.values())


def _lists_as_peer(directory: Path, node: str, shards: int) -> bool:
    """Whether the journal lists `node` as a peer. This release never leaves a directory's owner in that list."""
    known = identity.read(directory / "journal")
    return known is not None and any(node in known.peers_of(shard) for shard in range(shards))


def _infer(directory: Path, blank: Manifest, *, replaces: bool) -> Manifest:
    """Infers a manifest for a directory without a usable one. `blank` is the manifest of an empty directory.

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
    return _corrected_by_journal(adopted, {shard: known.peers_of(shard) for shard in voting})


def _corrected_by_journal(manifest: Manifest, met: dict[int, set[str]]) -> Manifest:
    """Returns `manifest`, corrected where it contradicts `met`, the peers that the journal records for each shard.

    A peer is recorded when it first sends the random id of its own journal. A node never records itself, and a voter
    has recorded more than half of the other replicas. One missing replica is always tolerated, because that message can
    be lost.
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
