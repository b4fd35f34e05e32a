"""Summarizes the data directory of a stopped node. A summary is small enough to be passed between hosts."""

from __future__ import annotations

from pathlib import Path

import msgspec

from respkv.cluster import map_store
from respkv.cluster.map import FIRST_VERSION, ClusterMap
from respkv.cluster.topology import Topology
from respkv.config import Config
from respkv.node import startup
from respkv.node.identity import manifest
from respkv.node.identity.manifest import Manifest, WrongDirectory
from respkv.node.recovery.corrupt_replicas import Loss, assess
from respkv.node.recovery.slot_state import SlotState, SlotSummary, open_data
from respkv.raft import identity, journal_reader
from respkv.raft.configuration import UNKNOWN, ConfigurationHistory, Indexed
from respkv.raft.log import ShardLog, VoterStatus
from respkv.raft.segment import JournalCorrupt
from respkv.server.auth.users_file import has_stored_users
from respkv.shard.replica import shard_count
from respkv.shard.replica.store import read_configuration
from respkv.storage.errors import Damaged
from respkv.text.printable import printable


class ReplicaSummary(msgspec.Struct, frozen=True, kw_only=True):
    """A replica whose data is usable.

    Attributes:
        term, index: those of its last Raft entry, whether that is in the log or already applied to the data.
        clock_ms: the timestamp (Unix milliseconds) of the last entry that is applied to the data.
        voters: the ids of the voters in its latest Raft configuration; empty if the shard's members have never changed.
        is_intact: it holds every entry that it has acknowledged.
        slots: its slot migration state at the end of its log.
    """

    term: int
    index: int
    clock_ms: int
    voters: tuple[str, ...]
    is_intact: bool
    slots: SlotSummary = SlotSummary()


class Contents(msgspec.Struct, frozen=True, kw_only=True):
    """The Raft state of a directory.

    Attributes:
        replicas: its usable replicas, by shard.
        term: the highest term that it has recorded for any shard.
        problems: a description of each part that is unusable.
        losses: by shard, what rebuilding its corrupt replica would give up; empty unless the replicas were verified.
    """

    replicas: dict[int, ReplicaSummary]
    term: int
    problems: tuple[str, ...] = ()
    losses: dict[int, Loss] = {}


class Survivor(msgspec.Struct, frozen=True, kw_only=True):
    """The summary of one directory.

    Attributes:
        cluster: the id of its cluster; empty if it has none, as with earlier respkv releases.
        nonce: a random value, from which the id of the recovered cluster is derived.
        incarnation: the random id of its journal.
        met: the journal ids that it has recorded for its peers, by node.
        committed: by shard, the highest index that any peer has reported as committed.
        is_fenced: an earlier `respkv recover` has rebuilt the cluster without this directory.
        marked_version: the cluster version that its data may need, even if `map` is older or had to be rebuilt.
    """

    node: str
    cluster: str
    nonce: str
    map: ClusterMap
    contents: Contents
    incarnation: str = ""
    met: dict[str, str] = {}
    committed: dict[int, int] = {}
    has_users_file: bool = False
    is_fenced: bool = False
    marked_version: int = 0


def survey(directory: Path, config: Config, *, verifies: bool = False) -> Survivor:
    """Summarizes a locked directory. `config` is needed only for what the directory does not record.

    If it `verifies`, it reads all data to find corrupt replicas.

    Raises WrongDirectory if its node or cluster cannot be determined or contradicts `config`, ConfigError if `config`
    is invalid, and StorageError or OSError if its files cannot be read.
    """
    stored = manifest.read(directory)
    node = config.node if stored is None else stored.node
    if config.file is not None and config.node != node:
        raise WrongDirectory(f"it belongs to node {node}, but {config.file} configures node {config.node}")
    cluster_map = _map_of(directory, config, node, stored)
    if stored is None and cluster_map.version > FIRST_VERSION and config.file is None:
        raise WrongDirectory("its manifest is missing; pass the node's configuration file instead of the directory")
    known = identity.read(directory / "journal") or identity.Incarnations("", {})
    committed: dict[int, int] = {}
    for start in stored.seen.values() if stored is not None else ():
        committed |= {shard: max(index, committed.get(shard, 0)) for shard, index in start.acknowledged.items()}
    return Survivor(
        node=node,
        cluster=cluster_map.cluster or (stored.cluster if stored is not None else ""),
        nonce=manifest.new_id(),
        map=cluster_map,
        contents=read_contents(directory, cluster_map.topology, verifies=verifies),
        incarnation=known.incarnation,
        met={key.partition("/")[2]: incarnation for key, incarnation in known.met.items()},
        committed=committed,
        has_users_file=has_stored_users(directory / "users"),
        is_fenced=stored is not None and stored.fenced,
        marked_version=shard_count.marked_version(directory),
    )


def _map_of(directory: Path, config: Config, node: str, stored: Manifest | None) -> ClusterMap:
    """Returns the cluster map with which the node would start.

    `stored` is the directory's manifest, or None if it has none.
    """
    cached = map_store.read(directory)
    if cached is not None and cached.before_removal is not None:
        return cached.before_removal
    has_members = len(config.cluster.nodes) > 1
    if cached is not None and (cached.map.has_changed or (cached.map.version > FIRST_VERSION and not has_members)):
        return cached.map
    if stored is not None and stored.epoch > 1:
        raise WrongDirectory(f"{map_store.path_in(directory)} is missing or corrupt; copy it from another node")
    if not has_members and (stored is None or stored.members != (config.node,)):
        raise WrongDirectory(
            "it does not record the addresses of its cluster; pass the node's configuration file instead of the"
            " directory, or set the RESPKV_* variables with which the node runs"
        )
    configured = Topology.from_config(startup.resolve_founding(config))
    cluster_map = ClusterMap.initial(configured) if cached is None else map_store.effective(cached.map, configured)
    if stored is None or not stored.fenced:
        owner = manifest.inspect(directory, cluster_map, node).node
        if owner != node:
            raise WrongDirectory(f"it belongs to node {owner}, not to {node}; use the configuration of {owner}")
    return cluster_map


def read_contents(directory: Path, topology: Topology, *, verifies: bool = False) -> Contents:
    """Reads the journal and opens the data of each replica. Raises StorageError and OSError."""
    problems = []
    try:
        logs = journal_reader.read_logs(directory / "journal")[0]
        journal_reader.refuse_gaps(directory / "journal", logs)
        tombstones = journal_reader.read_tombstones(directory / "journal")
    except JournalCorrupt as error:
        logs, tombstones = journal_reader.read_logs(directory / "journal", journal_reader.read_prefix)[0], {}
        problems.append(
            f"the journal is corrupt, so only the data files and its intact start count ({printable(error)})"
        )
    known = identity.read(directory / "journal") or identity.Incarnations("", {})
    replicas = {}
    for shard, map_epoch in enumerate(each.slot_epoch for each in topology.shards):
        path, shard_log = directory / f"shard-{shard}", logs.get(shard)
        if shard in tombstones or (shard_log is None and not path.exists()):
            continue
        try:
            replica = _read_replica(path, shard_log, known.configurations.get(shard, UNKNOWN), map_epoch)
        except Damaged as error:
            problems.append(f"its replica of shard {shard} is unusable ({printable(error)})")
            continue
        if replica.is_intact or replica.index > 1:
            replicas[shard] = replica
    terms = [each.term for each in logs.values()] + [each.term for each in tombstones.values()]
    terms += [each.term for each in replicas.values()]
    losses = {shard: loss for shard in replicas if verifies and (loss := assess(directory / f"shard-{shard}"))}
    return Contents(replicas=replicas, term=max(terms, default=0), problems=tuple(problems), losses=losses)


def _read_replica(path: Path, shard_log: ShardLog | None, known: Indexed, map_epoch: int) -> ReplicaSummary:
    """Reconciles a replica's log with its data, as a starting node would. Raises Damaged on corruption.

    `known` is the committed Raft configuration that the node keeps in a separate file, with its log index.
    A log counts only up to its first missing entry that the data lacks.
    `map_epoch` is the shard's slot epoch in the node's cluster map.
    """
    with open_data(path) as engine:
        index, term, clock_ms = max(1, engine.applied), engine.applied_term, engine.clock_ms
        history = ConfigurationHistory(max(known, read_configuration(engine), key=lambda each: each.at))
        if shard_log is not None and index < shard_log.base_index:
            reason = f"it holds entries up to {index}, but the journal starts after {shard_log.base_index}"
            raise Damaged(path, 0, f"{reason}; the journal, which reaches {shard_log.last_index}, is not used")
        continuing = shard_log if shard_log is not None and (index == 1 or shard_log.term_at(index) == term) else None
        missing = [each for each in continuing.missing if each > index] if continuing is not None else []
        if continuing is not None and missing:
            continuing.truncate(min(missing))
        slots = SlotState(engine, continuing).summary(map_epoch)
    if continuing is not None:
        history.append(continuing)
        _, index, term = continuing[-1]
    return ReplicaSummary(
        term=term,
        index=index,
        clock_ms=clock_ms,
        voters=tuple(history.latest.configuration.voters) if history.latest.at else (),
        is_intact=shard_log is not None and shard_log.voter_status is VoterStatus.VOTER and not missing,
        slots=slots,
    )
