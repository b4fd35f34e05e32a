"""A directory's manifest: which configurations may open it, and what nodes conclude from each other's claims."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from respkv.cluster.map import ClusterMap
from respkv.cluster.topology import Node, Topology
from respkv.config import load
from respkv.config.guessable import EXAMPLE_SECRET, may_bootstrap
from respkv.fileio import checkedfile
from respkv.fileio.disk import Disk
from respkv.node.identity import claims, manifest, stamps
from respkv.node.identity.claims import Applied, Claim, State
from respkv.node.identity.manifest import NodeStart, WrongDirectory
from respkv.raft.identity import Identity
from respkv.raft.journal import Journal
from respkv.raft.log import NO_OP, ShardLog, VoterStatus
from tests.unit.node.support import files


def topology(nodes: int = 3, replicas: int = 3, *, first: int = 1, port: int = 1) -> Topology:
    members = [Node(f"n{number}", "host", port, 2, 3) for number in range(first, first + nodes)]
    return Topology.build(members, 1, replicas)


def inspect(directory: Path, configured: Topology, node: str) -> manifest.Manifest:
    return manifest.inspect(directory, ClusterMap.initial(configured), node)


def used(
    directory: Path, cluster: Topology, node: str, *, stored: bool, voter_status: VoterStatus = VoterStatus.VOTER
) -> Path:
    """Creates the directory of `node`, with an entry if it is a voter. Without `stored` it has no manifest."""
    found = inspect(directory, cluster, node)
    journal = Journal.open(directory / "journal", [0], segment_bytes=4096, status_if_new=voter_status)
    identity = Identity(directory / "journal")
    if voter_status is VoterStatus.VOTER:
        journal.logs[0].add(NO_OP, 2, 1)
        for peer in set(cluster.shards[0].replicas) - {node}:
            identity.remember(0, peer, f"life of {peer}")
    journal.close()
    if stored:
        manifest.write(directory, replace(found, location=manifest.location_of(directory)), Disk())
    return directory


@pytest.mark.parametrize("stored", [True, False])
@pytest.mark.parametrize(
    "edited", [topology(5, 5), topology(2, 2), topology(3, 1), topology(3, 2), topology(3, 3, first=0)]
)
def test_edited_members_or_replicas_are_refused_untouched(tmp_path: Path, edited: Topology, stored: bool) -> None:
    before = files(used(tmp_path, topology(), "n1", stored=stored))
    with pytest.raises(WrongDirectory, match=r"restore the previous cluster\.nodes and cluster\.replicas"):
        inspect(tmp_path, edited, "n1")
    assert files(tmp_path) == before


@pytest.mark.parametrize("stored", [True, False])
def test_addresses_may_change(tmp_path: Path, stored: bool) -> None:
    found = inspect(used(tmp_path, topology(), "n2", stored=stored), topology(port=9), "n2")
    assert (found.node, found.members) == ("n2", ("n1", "n2", "n3"))


def test_the_members_may_be_corrected_until_the_cluster_is_founded(tmp_path: Path) -> None:
    used(tmp_path, topology(), "n1", stored=True, voter_status=VoterStatus.NEW)
    assert len(inspect(tmp_path, topology(5, 5), "n1").members) == 5


def test_only_a_copy_of_a_cluster_node_runs_alone(tmp_path: Path) -> None:
    original = used(tmp_path / "original", topology(), "n3", stored=True)
    with pytest.raises(WrongDirectory, match="copy the directory and run the copy"):
        inspect(original, topology(1, 1), "n1")
    assert inspect(shutil.copytree(original, tmp_path / "copy"), topology(1, 1), "n1").members == ("n1",)


def test_a_moved_directory_is_still_the_original(tmp_path: Path) -> None:
    moved = used(tmp_path / "original", topology(), "n3", stored=True).rename(tmp_path / "moved")
    with pytest.raises(WrongDirectory, match="copy the directory and run the copy"):
        inspect(moved, topology(1, 1), "n1")


@pytest.mark.parametrize("stored", [True, False])
def test_a_copy_is_refused_at_once_where_nodes_hold_different_shards(tmp_path: Path, stored: bool) -> None:
    cluster = topology(5, 3)
    owner, other, _ = cluster.shards[0].replicas
    with pytest.raises(WrongDirectory, match=f"belongs to node {owner}, not to {other}"):
        inspect(used(tmp_path / "member", cluster, owner, stored=stored), cluster, other)
    with pytest.raises(WrongDirectory, match="holds the data of a single node"):
        inspect(used(tmp_path / "single", topology(1, 1), "n1", stored=stored), cluster, "n1")


def test_a_corrupt_manifest_is_replaced_without_looking_like_an_old_copy(tmp_path: Path) -> None:
    manifest.path_in(used(tmp_path, topology(), "n2", stored=True)).write_bytes(b"corrupt")
    checkedfile.copy_of(manifest.path_in(tmp_path)).unlink()
    found = inspect(tmp_path, topology(), "n2")
    assert (found.node, found.replaces, found.joined) == ("n2", True, True)


def changed(nodes: Topology, cluster: str = "ours") -> ClusterMap:
    return ClusterMap(revision=2, cluster=cluster, founding="", topology=replace(nodes, epoch=2))


def member_of(directory: Path, cluster_map: ClusterMap, node: str) -> Path:
    """Creates the directory of a node that has run with `cluster_map`."""
    found = inspect(used(directory, topology(), node, stored=True), topology(), node)
    manifest.write(directory, replace(manifest.following(found, cluster_map), joined=True), Disk())
    return directory


def test_only_the_first_epoch_after_the_founding_changes_the_manifest_by_itself(tmp_path: Path) -> None:
    founded = replace(inspect(tmp_path, topology(), "n2"), cluster="ours")
    second = changed(topology())
    stored = manifest.following(founded, second)
    assert stored.epoch == 2
    third = replace(second, topology=replace(second.topology, epoch=3))
    assert manifest.following(stored, third) == stored
    fourth = replace(third, topology=third.topology.with_replicas(0, ("n1", "n2")))
    assert manifest.following(stored, fourth) == replace(stored, placement=(("n1", "n2"),), epoch=4)


def test_after_a_change_the_map_decides_the_members_but_not_the_owner(tmp_path: Path) -> None:
    member_of(tmp_path, changed(topology()), "n2")
    assert manifest.inspect(tmp_path, changed(topology(5, 1)), "n2").node == "n2"
    with pytest.raises(WrongDirectory, match=r"belongs to node n2, not to n3.*start with an empty one"):
        manifest.inspect(tmp_path, changed(topology(4)), "n3")
    assert manifest.inspect(tmp_path, changed(topology()), "n3").node == "n2"  # usable if every node has this copy
    with pytest.raises(WrongDirectory, match="another cluster than its map"):
        manifest.inspect(tmp_path, changed(topology(), "theirs"), "n2")
    with pytest.raises(WrongDirectory, match="map is missing or corrupt"):
        inspect(tmp_path, topology(), "n2")
    checkedfile.remove(manifest.path_in(tmp_path), Disk())
    assert manifest.inspect(tmp_path, changed(topology()), "n2").replaces
    with pytest.raises(WrongDirectory, match="belongs to another node"):
        manifest.inspect(tmp_path, changed(topology()), "n3")


@pytest.mark.parametrize(
    ("stamp", "cause"),
    [
        (stamps.Stamp("ours", "n1", 0), "shard 0 of node n1,"),
        (stamps.Stamp("ours", "n2", 1), "shard 1 of node n2,"),
        (stamps.Stamp("theirs", "n2", 0), "of another cluster"),
    ],
)
def test_a_shard_directory_of_another_owner_is_refused(tmp_path: Path, stamp: stamps.Stamp, cause: str) -> None:
    member_of(tmp_path, changed(topology()), "n2")
    (tmp_path / f"shard-{stamp.shard}").mkdir()
    stamps.add(tmp_path, stamp, Disk())
    (tmp_path / f"shard-{stamp.shard}").rename(tmp_path / "shard-0")
    with pytest.raises(WrongDirectory, match=cause):
        manifest.inspect(tmp_path, changed(topology()), "n2")


def test_without_a_manifest_the_shard_directories_supply_the_cluster_id(tmp_path: Path) -> None:
    (tmp_path / "shard-0").mkdir()
    stamps.add(tmp_path, stamps.Stamp("theirs", "n2", 0), Disk())
    assert inspect(tmp_path, topology(), "n2").cluster == "theirs"


def claim(**fields: Any) -> Claim:
    usual = Claim(
        state=State.MEMBER, cluster="", directory="d", incarnation="d", starts={4: "four", 5: "five"}, restored_from="",
        contents="", applied={}, is_empty=False, is_replacement=False, your_start=None, your_incarnation=None,
    )  # fmt: skip
    return replace(usual, **fields)


def test_node_starts_are_encoded_under_the_names_that_earlier_releases_use() -> None:
    stored = manifest.Manifest(node="a", members=(), placement=(), directory="d")
    assert "runs" in msgspec.to_builtins(stored)
    assert {"runs", "your_run"} <= msgspec.to_builtins(claim()).keys()


@pytest.mark.parametrize(
    ("start", "is_current"),
    [
        (NodeStart("d", 5, "five"), True),
        (NodeStart("d", 4, "four"), True),
        (NodeStart("d", 3, "forgotten"), True),
        (NodeStart("d", 5, "other"), False),
        (NodeStart("d", 6, "later"), False),
        (NodeStart("replacement", 1, "one"), False),
    ],
)
def test_a_directory_is_current_if_it_has_the_start_that_a_peer_remembers(start: NodeStart, is_current: bool) -> None:
    assert (claims.outdated(claim(), claim(your_start=start)) is None) is is_current


@pytest.mark.parametrize(("last_indexes", "is_current"), [({0: 7}, True), ({0: 6}, False), ({}, True)])
def test_a_directory_must_hold_what_its_node_reported_as_synced(last_indexes: dict[int, int], is_current: bool) -> None:
    witness = claim(your_start=NodeStart("d", 5, "five", {0: 7}))
    assert (claims.outdated(claim(last_indexes=last_indexes), witness) is None) is is_current


def test_a_replacement_and_a_journal_that_a_released_version_rebuilt_are_accepted() -> None:
    earlier = NodeStart("earlier", 9, "nine")
    assert claims.outdated(claim(is_replacement=True), claim(your_start=earlier)) is None
    assert claims.outdated(claim(), claim(your_start=earlier, your_incarnation="d")) is None


def outline(*entries: tuple[int, bytes], trimmed: int = 1) -> Applied:
    log = ShardLog(0, [], lambda _: None)
    for term, command in entries:
        log.add(command, log.last_index + 1, term)
    log.trim(trimmed)
    return Applied.of(log, log.last_index)


def test_applied_entries_show_a_fork_but_not_a_lag() -> None:
    history = [(1, NO_OP), (1, b"a"), (1, b"b"), (3, NO_OP), (3, b"c"), (3, b"d")]
    for trimmed in range(1, 8):
        for length in range(len(history) + 1):
            assert not outline(*history[:length]).contradicts(outline(*history, trimmed=trimmed))
    assert outline(*history[:2], (2, NO_OP)).contradicts(outline(*history))
    assert outline(*history[:2], (4, NO_OP)).contradicts(outline(*history, trimmed=7))
    assert outline(*history[:4], (3, b"other")).contradicts(outline(*history))


@pytest.mark.parametrize("option", ["cluster-secret", "cluster-alternate-secret"])
@pytest.mark.parametrize(
    "secret",
    [EXAMPLE_SECRET, "f" * 31, "${THE_SECRET_OF_THE_PRODUCTION_CLUSTER}", "# the secret of the production cluster"],
)
def test_a_guessable_secret_founds_no_cluster(option: str, secret: str) -> None:
    flags = {"cluster-nodes": "n1=127.0.0.1:7001,n2=127.0.0.1:7002", "cluster-secret": "5f" * 16}
    assert may_bootstrap(load(environ={}, flags=flags))
    assert not may_bootstrap(load(environ={}, flags=flags | {option: secret}))
