"""Refuses to start an unsuitable or half-recovered directory, and detaches a copy of a member's from its cluster.

A directory is *half-recovered* if `respkv recover` was interrupted in it.

A copy of a member's directory may run as a single node, to inspect its data. After a membership change its Raft logs
name the other voters, so it is first *detached*: rewritten as the directory of a new one-node cluster. The original
cluster is not affected.

A backup may also be restored by copying it to every node. That is refused if it was taken in the middle of a slot
handover, because no node would hold the missing log entries.
"""

from __future__ import annotations

from pathlib import Path

import structlog
from msgspec.structs import replace

from respkv.cluster.map import ClusterMap
from respkv.cluster.topology import Topology
from respkv.config import Config
from respkv.fileio.disk import Disk
from respkv.node import layout, standalone, startup
from respkv.node.identity import manifest, refounding
from respkv.node.identity.manifest import WrongDirectory
from respkv.node.recovery import rewrite
from respkv.node.recovery.plan import RecoveryPlan
from respkv.node.recovery.rewrite import Pending
from respkv.node.recovery.slot_owners import latest_topology, reconcile
from respkv.node.recovery.survey import Contents, read_contents
from respkv.shard.replica import shard_count

log = structlog.get_logger()


def prepare_directory(config: Config) -> None:
    """Detaches `config.dir` from its cluster if it is a copy that is started as a single node.

    Raises WrongDirectory if it is of the wrong kind or refounded, if `respkv recover` was interrupted in it or is
    needed, or if it cannot run as a single node; JournalInUse if another process has locked it; and StorageError or
    OSError if its files cannot be read or written.
    """
    directory, disk = config.dir, Disk()
    if (cluster_map := detachment_map(config)) is None:
        _check_restored_copy(config)
        return
    pending = _pending_detachment(directory)
    manifest.refuse_newer_formats(directory)
    with rewrite.locked(directory):
        contents = read_contents(directory, cluster_map.topology)
        if pending is None:
            pending = Pending(_plan_alone(config, cluster_map, contents), config.node)
            rewrite.begin(directory, pending, disk)
        rewrite.finish(directory, pending, contents, disk)
    reason = "it runs as a single node and cannot rejoin"
    log.warning("directory_detached", dir=str(directory), reason=reason, empty_shards=list(pending.plan.recreated))


def detachment_map(config: Config) -> ClusterMap | None:
    """Returns the directory's cluster map if a start would detach it. Changes nothing. Raises WrongDirectory."""
    layout.check_for_node(config)
    refounding.refuse_if_marked(config)
    if (pending := _pending_detachment(config.dir)) is not None:
        return pending.plan.map
    cluster_map = startup.changed_map(config.dir)
    return cluster_map if cluster_map is not None and _is_copy_run_alone(config, cluster_map) else None


def refuse_unusable(directory: Path) -> None:
    """Raises WrongDirectory if the directory's owner would refuse it with its usual configuration. Changes nothing."""
    refounding.refuse_marker(directory)
    if _pending_detachment(directory) is not None:
        return
    stored, cluster_map = manifest.read(directory), startup.changed_map(directory)
    if cluster_map is None:
        standalone.refuse_marker(directory, "(unknown)" if stored is None else stored.node)
    elif stored is not None:
        startup.refuse_non_member(directory, stored.node, cluster_map)
    manifest.refuse_unusable(directory, cluster_map)


def _pending_detachment(directory: Path) -> Pending | None:
    """Returns the plan of an interrupted detachment. Raises WrongDirectory if the directory is half-recovered."""
    pending = rewrite.read_pending(directory)
    if pending is not None and pending.plan.map.former_clusters:
        raise WrongDirectory(f"`respkv recover` was interrupted in {directory}. Run the same command again.")
    return pending


def _is_copy_run_alone(config: Config, cluster_map: ClusterMap) -> bool:
    is_alone = len(config.cluster.nodes) == 1 and not config.cluster.secret and not config.join
    if not is_alone or cluster_map.node_ids == (config.node,):
        return False
    stored = manifest.read(config.dir)
    return stored is not None and not manifest.is_original(config.dir, stored)


def _check_restored_copy(config: Config) -> None:
    """Raises WrongDirectory if the directory is another node's backup whose shards disagree with its map on slots."""
    if (cluster_map := startup.changed_map(config.dir)) is None:
        return
    topology, stored = cluster_map.topology, manifest.read(config.dir)
    is_restored = stored is not None and stored.node != config.node and config.node in cluster_map.node_ids
    if not is_restored or not any(shard.slot_epoch for shard in topology.shards):
        return
    manifest.refuse_newer_formats(config.dir)
    with rewrite.locked(config.dir):
        replicas = read_contents(config.dir, topology).replicas
    for shard in topology.live_shards:
        if shard.id in replicas and replicas[shard.id].slots.epoch != shard.slot_epoch:
            raise WrongDirectory(
                f"{config.dir} is a copy of another node's directory, taken while slots of shard {shard.id} were"
                " moving. Its data is unchanged. Run `respkv recover` on one copy, and add empty nodes to it."
            )


def _plan_alone(config: Config, before: ClusterMap, contents: Contents) -> RecoveryPlan:
    if contents.problems:
        raise WrongDirectory(f"{config.dir} cannot run as a single node: {contents.problems[0]}")
    live = before.topology.live_shards
    summaries = {shard.id: contents.replicas[shard.id].slots for shard in live if shard.id in contents.replicas}
    latest = latest_topology(before, summaries.values())
    alone = Topology.from_config(shard_count.with_shards(config, len(live), is_guess=False))
    shards = tuple(each if each.is_removed else replace(each, replicas=(config.node,)) for each in latest.shards)
    topology, slots = reconcile(replace(alone, epoch=latest.epoch + 1, shards=shards), summaries, [before.topology])
    cluster_map = ClusterMap(
        revision=before.revision + 1,
        version=before.version,
        cluster=manifest.new_id(),
        founding=alone.fingerprint,
        topology=topology,
    )
    missing = tuple(shard.id for shard in live if shard.id not in contents.replicas)
    return RecoveryPlan(map=cluster_map, term=contents.term + 1, recreated=missing, slots=slots)
