"""Follows the manual's procedure for erasing deleted data, and searches the nodes' directories and the archive."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from pathlib import Path

import pytest

from respkv.admin.backup.directory import DirectoryDestination
from respkv.admin.backup.objects import Archive
from respkv.constants.tunables import Tunables
from tests.support.archiving import archiving
from tests.support.cluster import NodeProcess, wait_until
from tests.support.running import stable_cluster


def files_in(directory: Path) -> Iterator[Path]:
    return filter(Path.is_file, directory.rglob("*"))


def inflated(directory: Path) -> bytes:
    """Returns all bytes of an archive, and what its compressed parts hold."""
    archive, parts = Archive(DirectoryDestination(directory)), []
    for path in files_in(directory):
        name = str(path.relative_to(directory))
        parts.append(path.read_bytes())
        if path.parent.name == "log":
            parts += [repr(block.entries()).encode() for block in archive.read_log(name)[1]]
        elif "/base/" in name and path.name != "index":
            parts.append(archive.read_piece(name))
    return b"".join(parts)


def has_finished(node: NodeProcess) -> bool:
    info = node.info()
    return (info["aof_rewrite_in_progress"], info["aof_rewrites"]) == ("0", "1")


@pytest.mark.slow
def test_a_deleted_field_leaves_the_nodes_and_the_new_archive(tmp_path: Path) -> None:
    secret, old, new = secrets.token_hex(12).encode(), tmp_path / "old", tmp_path / "new"
    for directory in (old, new, nodes := tmp_path / "nodes"):
        directory.mkdir()
    with stable_cluster(nodes, shards=2, tunables=Tunables(members_connected_s=0.5)) as cluster:
        first = cluster["n1"]
        with archiving(DirectoryDestination(old), first) as archiver:
            archiver.wait()
            first.call("HSET", "customer", "card", secret, "notes", "x" * 2000)
            first.call("HDEL", "customer", "card")
            for node in cluster.nodes:
                node.call("BGREWRITEAOF")
            wait_until(lambda: all(map(has_finished, cluster.nodes)), "the erasures have ended")
            assert [node.info()["aof_last_bgrewrite_status"] for node in cluster.nodes] == ["ok"] * 3
            assert [path for path in files_in(nodes) if secret in path.read_bytes()] == []
            archiver.assert_holds({b"customer": {b"notes": b"x" * 2000}})
            with archiving(DirectoryDestination(new), first) as successor:
                successor.assert_holds({b"customer": {b"notes": b"x" * 2000}})
    assert secret in inflated(old)
    assert secret not in inflated(new)
    assert b"customer" in inflated(new)
