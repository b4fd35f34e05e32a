"""A directory's manifest: which configurations may open it, and what nodes conclude from each other's claims."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from respkv.cluster.topology import Node, Topology
from respkv.config import load
from respkv.config.example import EXAMPLE_SECRET, may_found
from respkv.fileio.disk import Disk
from respkv.node import claims, manifest
from respkv.node.claims import Applied, Claim, State
from respkv.node.manifest import Run, WrongDirectory
from respkv.raft.identity import Identity
from respkv.raft.journal import Journal
from respkv.raft.log import NO_OP, ShardLog, VoterStatus


def topology(nodes: int = 3, replicas: int = 3, *, first: int = 1, port: int = 1) -> Topology:
    members = [Node(f"n{number}", "host", port, 2, 3) for number in range(first, first + nodes)]
    return Topology.build(members, 1, replicas)


def used(
    directory: Path, cluster: Topology, node: str, *, stored: bool, voter_status: VoterStatus = VoterStatus.VOTER
) -> Path:
    """Creates the directory of `node`, with an entry if it is a voter. Without `stored` it has no manifest."""
    found = manifest.inspect(directory, cluster, node)
    journal = Journal.open(directory / "journal", [0], segment_bytes=4096, status_if_new=voter_status)
    identity = Identity(directory / "journal")
    if voter_status is VoterStatus.VOTER:
        journal.logs[0].add(NO_OP, 2, 1)
        for peer in set(cluster.shards[0].replicas) - {node}:
            identity.meet(0, peer, f"life of {peer}")
    journal.close()
    if stored:
        manifest.write(directory, replace(found, location=manifest.location_of(directory)), Disk())
    return directory


def files(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.mark.parametrize("stored", [True, False])
@pytest.mark.parametrize(
    "edited", [topology(5, 5), topology(2, 2), topology(3, 1), topology(3, 2), topology(3, 3, first=0)]
)
def test_edited_members_or_replicas_are_refused_untouched(tmp_path: Path, edited: Topology, stored: bool) -> None:
    before = files(used(tmp_path, topology(), "n1", stored=stored))
    with pytest.raises(WrongDirectory, match=r"restore the previous cluster\.nodes and cluster\.replicas"):
        manifest.inspect(tmp_path, edited, "n1")
    assert files(tmp_path) == before


@pytest.mark.parametrize("stored", [True, False])
def test_addresses_may_change(tmp_path: Path, stored: bool) -> None:
    found = manifest.inspect(used(tmp_path, topology(), "n2", stored=stored), topology(port=9), "n2")
    assert (found.node, found.members) == ("n2", ("n1", "n2", "n3"))


def test_the_members_may_be_corrected_until_the_cluster_is_founded(tmp_path: Path) -> None:
    used(tmp_path, topology(), "n1", stored=True, voter_status=VoterStatus.NEW)
    assert len(manifest.inspect(tmp_path, topology(5, 5), "n1").members) == 5


def test_only_a_copy_of_a_cluster_node_runs_alone(tmp_path: Path) -> None:
    original = used(tmp_path / "original", topology(), "n3", stored=True)
    with pytest.raises(WrongDirectory, match="copy the directory and run the copy"):
        manifest.inspect(original, topology(1, 1), "n1")
    assert manifest.inspect(shutil.copytree(original, tmp_path / "copy"), topology(1, 1), "n1").members == ("n1",)


def test_a_moved_directory_is_still_the_original(tmp_path: Path) -> None:
    moved = used(tmp_path / "original", topology(), "n3", stored=True).rename(tmp_path / "moved")
    with pytest.raises(WrongDirectory, match="copy the directory and run the copy"):
        manifest.inspect(moved, topology(1, 1), "n1")


@pytest.mark.parametrize("stored", [True, False])
def test_a_copy_is_refused_at_once_where_nodes_hold_different_shards(tmp_path: Path, stored: bool) -> None:
    cluster = topology(5, 3)
    owner, other, _ = cluster.shards[0].replicas
    with pytest.raises(WrongDirectory, match=f"belongs to node {owner}, not to {other}"):
        manifest.inspect(used(tmp_path / "member", cluster, owner, stored=stored), cluster, other)
    with pytest.raises(WrongDirectory, match="holds the data of a single node"):
        manifest.inspect(used(tmp_path / "single", topology(1, 1), "n1", stored=stored), cluster, "n1")


def test_a_corrupt_manifest_is_replaced_without_looking_like_an_old_copy(tmp_path: Path) -> None:
    manifest.path_in(used(tmp_path, topology(), "n2", stored=True)).write_bytes(b"corrupt")
    found = manifest.inspect(tmp_path, topology(), "n2")
    assert (found.node, found.replaces, found.joined) == ("n2", True, True)


def claim(**fields: Any) -> Claim:
    usual = Claim(
        state=State.MEMBER, cluster="", directory="d", incarnation="d", runs={4: "four", 5: "five"}, restored_from="",
        contents="", applied={}, is_empty=False, is_replacement=False, your_run=None, your_incarnation=None,
    )  # fmt: skip
    return replace(usual, **fields)


@pytest.mark.parametrize(
    ("run", "is_current"),
    [
        (Run("d", 5, "five"), True),
        (Run("d", 4, "four"), True),
        (Run("d", 3, "forgotten"), True),
        (Run("d", 5, "other"), False),
        (Run("d", 6, "later"), False),
        (Run("replacement", 1, "one"), False),
    ],
)
def test_a_directory_is_current_if_it_has_had_the_run_that_a_peer_remembers(run: Run, is_current: bool) -> None:
    assert (claims.outdated(claim(), claim(your_run=run)) is None) is is_current


def test_a_replacement_and_a_journal_that_a_released_version_rebuilt_are_accepted() -> None:
    earlier = Run("earlier", 9, "nine")
    assert claims.outdated(claim(is_replacement=True), claim(your_run=earlier)) is None
    assert claims.outdated(claim(), claim(your_run=earlier, your_incarnation="d")) is None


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


@pytest.mark.parametrize(
    ("hosts", "secret", "allowed"),
    [
        (("127.0.0.1", "localhost"), EXAMPLE_SECRET, True),
        (("127.0.0.1", "192.0.2.2"), EXAMPLE_SECRET, False),
        (("192.0.2.1", "192.0.2.2"), "another", True),
    ],
)
def test_the_example_secret_founds_clusters_only_on_loopback(
    hosts: tuple[str, str], secret: str, allowed: bool
) -> None:
    flags = {"cluster-nodes": f"n1={hosts[0]}:7001,n2={hosts[1]}:7002"}
    assert may_found(load(environ={"RESPKV_CLUSTER_SECRET": secret}, flags=flags)) is allowed
