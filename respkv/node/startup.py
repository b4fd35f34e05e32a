"""Determines the cluster map with which a node starts: the stored one, the one received by joining, or the initial one.

| the data directory holds            | the node starts with                                        |
| ----------------------------------- | ----------------------------------------------------------- |
| a map updated by membership changes | that map; the configuration only adds addresses to dial     |
| data, and no such map               | the topology of its configuration                           |
| nothing, and `--join` is given      | the map that a member returns (`respkv.node.join`)          |
| nothing, and a member dials it      | that member's map (`respkv.node.standalone`)                |
| nothing                             | the topology of its configuration, as a new directory       |

`--join` is ignored if the configuration already lists this node among several.
"""

from __future__ import annotations

from pathlib import Path

import structlog
from msgspec.structs import replace

from respkv.cluster import map_store
from respkv.cluster.join import missing_join, stray_loopback_address
from respkv.cluster.map import NEWEST_VERSION, ClusterMap
from respkv.cluster.map_store import MapStore, StoredMap
from respkv.cluster.topology import Node, Shard, Topology
from respkv.config import Config, ConfigError
from respkv.config.advice import cluster_warnings, loopback_warning, missing_join_warning
from respkv.config.guessable import NEW_SECRET_NEEDED, is_example_secret, may_bootstrap
from respkv.fileio.disk import Disk
from respkv.fileio.removal import remove_tree
from respkv.node import standalone
from respkv.node.identity import manifest
from respkv.node.identity.manifest import WrongDirectory
from respkv.raft.identity import journal_existed
from respkv.shard.replica import shard_count

log = structlog.get_logger()


def must_join(config: Config) -> bool:
    """Returns whether the node must join a cluster (`--join`) to get its map.

    Raises WrongDirectory if it must, but its directory holds data.
    """
    if not config.join or config.is_listed or changed_map(config.dir) is not None:
        return False
    if _has_shards(config.dir):
        raise WrongDirectory(
            f"{config.dir} holds data, and only an empty directory can join a cluster. Its data is unchanged. To"
            " join, move the directory aside and start with an empty one. If this node is the first of a new cluster,"
            " leave out --join and let empty nodes join it."
        )
    return True


def must_wait_for_members(config: Config) -> bool:
    """Returns whether this is a single node without data, which could be a cluster member that has lost its disk."""
    return standalone.may_be_dialed(config) and not _has_data(config.dir) and map_store.read(config.dir) is None


def changed_map(directory: Path) -> ClusterMap | None:
    """Returns the stored map if a membership change has updated it, so that it overrides the configuration."""
    stored = map_store.read(directory)
    return stored.map if stored is not None and stored.map.has_changed else None


def resolve(config: Config, joined: ClusterMap | None = None) -> Config:
    """Returns `config` with the numbers of shards and replicas of the node's cluster map or data. Writes no files.

    `joined` is the map that the node has just received by joining, if any.

    Raises:
        ConfigError, WrongDirectory: the configuration contradicts the directory.
    """
    cluster_map = joined or changed_map(config.dir)
    if cluster_map is None:
        standalone.refuse_if_forked(config)
        return resolve_founding(config)
    _check_member(config, cluster_map)
    _warn_about_addresses(config, cluster_map)
    return shard_count.with_shards(config, len(cluster_map.topology.live_shards), is_guess=False)


def resolve_founding(config: Config) -> Config:
    """Like `resolve`, for a cluster whose membership has never changed."""
    stored = manifest.read(config.dir)
    if stored is None:
        return shard_count.resolve(config)
    # The data of a single node may be restored to a cluster, which then is a new one.
    is_same_cluster = set(stored.members) == {node.id for node in config.cluster.nodes}
    if len(stored.members) == 1 and not may_bootstrap(config):
        raise ConfigError("cluster.secret", NEW_SECRET_NEEDED)
    replicas = len(stored.placement[0]) if is_same_cluster else config.cluster.replicas
    return shard_count.resolve(config, len(stored.placement), replicas)


def discard_guess(directory: Path, disk: Disk) -> None:
    """Removes the empty replicas that the node has created for a wrong guess of their number. Raises OSError."""
    journal = directory / "journal"
    if not (shard_count.has_learned_replicas(directory) and journal.exists() and manifest.is_pristine(directory)):
        return
    # The segments go last, so that the directory stays pristine if this is interrupted.
    for path in (*directory.glob("shard-*/"), *sorted(journal.iterdir(), reverse=True)):
        if path.name != "lock":
            remove_tree(path)
    disk.sync_dir(journal)


def inspect(
    config: Config, configured: Topology, joined: ClusterMap | None = None
) -> tuple[StoredMap, manifest.Manifest, list[Shard]]:
    """Returns the cluster map and the manifest to start with, and the node's shards that have data to lose.

    The arguments are those of `load_map`. Writes no files. Raises WrongDirectory.
    """
    stored = load_map(config.dir, configured, joined)
    found = manifest.inspect(config.dir, stored.map, config.node)
    return stored, found, [shard for shard in stored.map.topology.shards_of(config.node) if shard.tokens]


def load_map(directory: Path, configured: Topology, joined: ClusterMap | None = None) -> StoredMap:
    """Returns the cluster map to start with. Call it before the Raft log files are created. Writes no files.

    `configured` is the topology of the configuration, and `joined` the map just received by joining, if any.
    """
    if joined is not None:
        return StoredMap(map=joined)
    stored = map_store.read(directory)
    if stored is not None:
        return replace(stored, map=map_store.effective(stored.map, configured))
    initial = ClusterMap.initial(configured)
    if len(configured.nodes) == 1 and not _has_data(directory):
        return StoredMap(map=replace(initial, version=NEWEST_VERSION))
    return StoredMap(map=initial)


def warn_about_cluster(config: Config, topology: Topology) -> None:
    """Logs what is unsafe about the cluster that has `topology`."""
    nodes, replicas = len(topology.nodes), min(len(shard.replicas) for shard in topology.owning_shards)
    warnings = cluster_warnings(nodes, replicas, has_example_secret=is_example_secret(config.cluster.secret))
    for option, reason in warnings.items():
        log.warning("unsafe_configuration", option=option, reason=reason)


def watch_address(config: Config, maps: MapStore) -> None:
    """Logs a warning whenever a new cluster map gives this node an address that differs from the configured one."""
    checked = maps.current.topology.node(config.node)

    def check(cluster_map: ClusterMap) -> None:
        nonlocal checked
        if config.node in cluster_map.node_ids and (recorded := cluster_map.topology.node(config.node)) != checked:
            checked = recorded
            _warn_if_address_differs(config, recorded)

    maps.watch(check)


def _has_data(directory: Path) -> bool:
    return journal_existed(directory / "journal") or _has_shards(directory)


def _has_shards(directory: Path) -> bool:
    return any(directory.glob("shard-*/"))


def _check_member(config: Config, cluster_map: ClusterMap) -> None:
    """Raises WrongDirectory unless the configuration lets the node take part in the cluster of `cluster_map`."""
    nodes = {node.id: node for node in cluster_map.topology.nodes}
    names = ", ".join(nodes)
    stored = manifest.read(config.dir)
    if stored is not None and stored.node != config.node and config.node not in nodes:
        raise WrongDirectory(f"{manifest.wrong_owner(config.dir, stored.node, config.node)}. Its data is unchanged.")
    if len(nodes) > 1 and not config.cluster.secret:
        raise WrongDirectory(
            f"{config.dir} belongs to the cluster {names}, but the configuration has no cluster secret. Its data is"
            " unchanged. Start the node with its usual configuration. To inspect the data, copy the directory and run"
            " the copy."
        )
    if len(nodes) == 1 and not cluster_map.removed and len(config.cluster.nodes) > 1:
        raise WrongDirectory(
            f"{config.dir} holds the data of a single node, not of the configured cluster. Its data is unchanged. Start"
            " this node with its own directory, or start this directory without cluster.nodes."
        )
    refuse_non_member(config.dir, config.node, cluster_map)


def refuse_non_member(directory: Path, node: str, cluster_map: ClusterMap) -> None:
    """Raises WrongDirectory unless `node` is a member in the directory's `cluster_map`."""
    if node in cluster_map.removed:
        raise WrongDirectory(
            f"node {node} was removed from the cluster, and its id cannot be used again. To add this"
            " machine, start it with --join, a new --node id and an empty directory."
        )
    if node not in cluster_map.node_ids:
        raise WrongDirectory(
            f"{directory} belongs to the cluster {', '.join(cluster_map.node_ids)}, which has no node {node}. Its data"
            " is unchanged. Start it with its own --node id."
        )


def _warn_about_addresses(config: Config, cluster_map: ClusterMap) -> None:
    """Warns of settings that may prevent this member and the rest of its cluster from reaching each other."""
    if members := missing_join(config, cluster_map.topology):
        log.warning("unsafe_configuration", option="join", reason=missing_join_warning(config.node, members))
    _warn_if_address_differs(config, cluster_map.topology.node(config.node))
    if address := stray_loopback_address(config.node, cluster_map.topology):
        log.warning("unsafe_configuration", option="host", reason=loopback_warning(config.node, address))


def _warn_if_address_differs(config: Config, recorded: Node) -> None:
    own = config.self_node
    if not recorded.is_configured_by(config):
        log.warning(
            "address_differs",
            map=recorded.address,
            configured=f"{own.host}:{own.port}",
            remedy="start the node with the host and ports in the map, or record its new address with"
            " `respkv node address`",
        )
