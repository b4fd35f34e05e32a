"""Operator mistakes as faults: a node is started with a data directory that is not its own current one.

Such a node is *misplaced*. It must never exchange a Raft message with a peer, and no other node may stop because of it.
Once it has been refused, or when the faults end, the operator puts the right directory back.
"""

from __future__ import annotations

import random
from functools import partial
from typing import TYPE_CHECKING

from respkv.cluster.map import ClusterMap
from respkv.cluster.topology import Topology
from respkv.node.identity import manifest
from respkv.raft.journal import Journal
from respkv.raft.log import NO_OP, ShardLog
from tests.sim.checks.catalog import Check
from tests.sim.checks.invariants import Broken

if TYPE_CHECKING:
    from tests.sim.disk import Image
    from tests.sim.node import SimNode
    from tests.sim.world import World


def _has_data(node: SimNode) -> bool:
    has_manifest = bool(node.core.vetting.manifest.starts)  # a full disk may have prevented writing it
    return has_manifest and any(replica.group.log.durable > 1 for replica in node.replicas.values())


def _candidates(world: World, rng: random.Random) -> list[SimNode]:
    """Returns the running nodes that have data and their own directory, in random order."""
    if len(world.names) == 1:  # no peer could notice a mistake
        return []
    nodes = [node for node in world.up() if node.own_directory is None and _has_data(node)]
    rng.shuffle(nodes)
    return nodes


def _stopped_image(node: SimNode) -> Image:
    node.kill()
    if node.has_rocksdb:  # the disk does not know RocksDB's own files
        node.disk.adopt_files()
    return node.disk.image()


def misplace(node: SimNode, own: Image, wrong: Image) -> None:
    """Starts a stopped node, whose files are `own`, with the files `wrong`."""
    node.own_directory = own
    node.disk.install(wrong)
    node.start()


def backup(world: World, rng: random.Random) -> None:
    """Copies a node's files in the documented way. This is not a mistake, but `stale_restore` needs it."""
    for node in _candidates(world, rng)[:1]:
        stored = node.core.vetting.manifest
        node.backup = (stored.directory, max(stored.starts), _stopped_image(node))
        node.start()


def stale_restore(world: World, rng: random.Random) -> None:
    """Restores one node from its backup, after all its peers have seen a later node start."""
    for node in _candidates(world, rng):
        if node.backup is None:
            continue
        directory, number, image = node.backup
        peers = [peer for peer in world.up() if peer is not node and peer.own_directory is None]
        starts = [peer.core.vetting.manifest.seen.get(node.name) for peer in peers]
        if (
            sum(bool(each and each.directory == directory and each.number > number) for each in starts)
            == len(world.names) - 1
        ):
            misplace(node, _stopped_image(node), image)
            return


def swap_directories(world: World, rng: random.Random) -> None:
    nodes = _candidates(world, rng)
    if len(nodes) >= 2:
        first, second = _stopped_image(nodes[0]), _stopped_image(nodes[1])
        misplace(nodes[0], first, second)
        misplace(nodes[1], second, first)


def copy_directory(world: World, rng: random.Random) -> None:
    """Copies one node's directory over another's. Copying it to all nodes would be a valid restore."""
    nodes = _candidates(world, rng)
    if nodes and len(nodes) == len(world.names):
        source = _stopped_image(nodes[0])
        misplace(nodes[1], _stopped_image(nodes[1]), source)
        nodes[0].start()


def run_without_cluster_config(world: World, rng: random.Random) -> None:
    """Starts a node's directory without its cluster configuration, and then with it."""
    if world.cluster_map.has_changed:  # the stored map then overrides the configuration
        return
    for node in _candidates(world, rng)[:1]:
        own = _stopped_image(node)
        alone = Topology.build([world.topology.node(node.name)], len(world.topology.shards), 1)
        if rng.random() < 0.5:
            _expect_refusal(node, alone)
            node.start()
            return
        node.own_directory = own
        world.act(node, partial(_fork_a_copy, node, alone))
        node.start()


def _expect_refusal(node: SimNode, alone: Topology) -> None:
    stored = manifest.read(node.disk.root)
    if stored is not None and stored.location == manifest.location_of(node.disk.root):
        node.world.checks[Check.RUN_ALONE] += 1
        try:
            manifest.inspect(node.disk.root, ClusterMap.initial(alone), node.name)
        except manifest.WrongDirectory:
            return
        raise Broken(f"the directory of {node.name} may run alone")


def _fork_a_copy(node: SimNode, alone: Topology) -> None:
    """Produces the state of a copy that ran as a single node: a detached manifest and a term of its own."""
    root = node.disk.root
    stored = manifest.read(root)
    assert stored is not None
    manifest.write(root, manifest.assigned(stored, alone, node.name), node.disk)
    shards = [shard.id for shard in node.world.topology.shards_of(node.name)]
    journal = Journal.open(
        root / "journal",
        shards,
        segment_bytes=node.world.journal_segment_bytes,
        disk=node.disk,
        tunables=node.world.tunables,
    )
    for log in journal.logs.values():
        log.setCurrentTerm(log.term + 1, node.name)
        ShardLog.add(log, NO_OP, log.last_index + 1, log.term)  # bypasses the invariant checker
    journal.close()


def restore_own_directory(node: SimNode) -> None:
    """Stops a misplaced node and gives it its own directory back."""
    if node.own_directory is not None:
        if node.up:
            node.kill()
        node.disk.install(node.own_directory)
        node.own_directory = None


MISTAKES = {
    "backup": backup,
    "stale restore": stale_restore,
    "swap directories": swap_directories,
    "copy directory": copy_directory,
    "run alone": run_without_cluster_config,
}
