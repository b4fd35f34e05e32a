"""Refuses to start a half-recovered directory, and detaches a copy of a member's directory from its cluster.

`respkv recover` is the offline command that rewrites the surviving data directories of a cluster which has lost its
majority. A directory is *half-recovered* if that command was interrupted in it.

A copy of a member's directory may run as a single node, to inspect its data. After a membership change its Raft logs
name the other voters, so it is first *detached*: rewritten as the directory of a new one-node cluster. The original
cluster is not affected.
"""

from __future__ import annotations

import structlog
from msgspec.structs import replace

from respkv.cluster.map import ClusterMap
from respkv.cluster.topology import Topology
from respkv.config import Config
from respkv.fileio.disk import Disk
from respkv.node import manifest, startup
from respkv.node.manifest import WrongDirectory
from respkv.node.recovery import rewrite
from respkv.node.recovery.plan import Plan
from respkv.node.recovery.rewrite import Pending
from respkv.node.recovery.survey import Contents, read_contents
from respkv.shard.replica import shard_count

log = structlog.get_logger()


def prepare_directory(config: Config) -> None:
    """Detaches `config.dir` from its cluster if it is a copy that is started as a single node.

    Raises WrongDirectory if `respkv recover` was interrupted in it or it cannot run as a single node, JournalInUse if
    another process has locked it, and StorageError or OSError if its files cannot be read or written.
    """
    directory, disk = config.dir, Disk()
    pending = rewrite.read_pending(directory)
    if pending is not None and pending.plan.map.former_clusters:
        raise WrongDirectory(f"`respkv recover` was interrupted in {directory}. Run the same command again.")
    cluster_map = startup.changed_map(directory) if pending is None else pending.plan.map
    if cluster_map is None or (pending is None and not _is_copy_run_alone(config, cluster_map)):
        return
    manifest.refuse_newer_formats(directory)
    with rewrite.locked(directory):
        contents = read_contents(directory, len(cluster_map.topology.shards))
        if pending is None:
            pending = Pending(_plan_alone(config, cluster_map, contents), config.node)
            rewrite.begin(directory, pending, disk)
        rewrite.finish(directory, pending, contents, disk)
    reason = "it runs as a single node and cannot rejoin"
    log.warning("directory_detached", dir=str(directory), reason=reason, empty_shards=list(pending.plan.recreated))


def _is_copy_run_alone(config: Config, cluster_map: ClusterMap) -> bool:
    is_alone = len(config.cluster.nodes) == 1 and not config.cluster.secret and not config.join
    if not is_alone or cluster_map.node_ids == (config.node,):
        return False
    stored = manifest.read(config.dir)
    return stored is not None and not manifest.is_original(config.dir, stored)


def _plan_alone(config: Config, before: ClusterMap, contents: Contents) -> Plan:
    if contents.problems:
        raise WrongDirectory(f"{config.dir} cannot run as a single node: {contents.problems[0]}")
    live = before.topology.live_shards
    alone = Topology.from_config(shard_count.with_shards(config, len(live), is_guess=False))
    shards = tuple(
        each if each.is_removed else replace(each, replicas=(config.node,)) for each in before.topology.shards
    )
    cluster_map = ClusterMap(
        revision=before.revision + 1,
        version=before.version,
        cluster=manifest.new_id(),
        founding=alone.fingerprint,
        topology=replace(alone, epoch=before.topology.epoch + 1, shards=shards),
    )
    missing = tuple(shard.id for shard in live if shard.id not in contents.replicas)
    return Plan(map=cluster_map, term=contents.term + 1, recreated=missing)
