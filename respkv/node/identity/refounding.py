"""Stops founders that have lost their directories and have created a second, empty cluster.

Founders with empty directories cannot tell a first start from a loss of their disks. If enough of them start while the
other members are down, they *refound* the cluster. A member that returns with its data dials them, and its claim shows
that it remembers other directories of theirs. They then stop, and a marker file keeps them from starting again.

A node stops only for a peer that has data, comes from the same founding configuration, and is one of these:

| the peer                                 | this node                                                              |
| ---------------------------------------- | ---------------------------------------------------------------------- |
| is no member, and has an older cluster   | has a cluster that was founded less than `YOUNG_MS` ago                |
| has a committed cluster map              | has log entries but no cluster id, as not all founders have connected  |

The cluster id holds the founding time (`respkv.node.identity.cluster_id`), so the older cluster never stops for the
newer one. Any other peer with a foreign directory is a stray node, which `respkv.node.identity.vetting` refuses.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final, NoReturn

import msgspec
import structlog

from respkv.config import Config
from respkv.fileio import checkedfile
from respkv.fileio.disk import Disk
from respkv.node.identity import cluster_id, manifest
from respkv.node.identity.claims import Claim
from respkv.node.identity.manifest import Manifest, WrongDirectory

log = structlog.get_logger()

MARKER: Final = "refounded"  # a file in the data directory
YOUNG_MS: Final = 24 * 3600 * 1000  # an older cluster is in use, and must not stop for a forgotten node


class _Marker(msgspec.Struct, frozen=True):
    """The content of the marker file: the node that has returned, its cluster's id, and the stopped directory's id."""

    peer: str
    cluster: str
    directory: str


class Refounders:
    """The members that were last seen in a second cluster. Kept by the nodes of the original one."""

    def __init__(self) -> None:
        self.names: set[str] = set()

    def add(self, name: str) -> None:
        if name not in self.names:
            self.names.add(name)
            log.error(
                "second_cluster_found",
                peer=name,
                reason="the peer has lost its directory, and has founded a second cluster that lacks this one's data",
                remedy="keep clients away from it, and start it with its original directory, or with an empty one if"
                " this cluster has a majority",
            )

    def discard(self, name: str) -> None:
        self.names.discard(name)


def must_yield(own: Manifest, witness: Claim, now_ms: int, *, is_empty: bool) -> bool:
    """Whether the node with the manifest `own` must stop for `witness`, the claim of a peer that is no member."""
    if own.cluster:
        is_young = now_ms - cluster_id.founded_ms(own.cluster) < YOUNG_MS
        is_second = is_young and cluster_id.is_newer(own.cluster, witness.cluster)
    else:
        is_second = own.replaces and not own.restored_from and not is_empty
    return is_second and _remembers_another(witness, own.directory)


def has_refounded(founder: Claim, witness: Claim) -> bool:
    """Whether `founder` has created shards with an empty directory while `witness`, another founder, was down.

    The witness must have a committed cluster map. A node that its cluster had refilled would have the id in that map.
    """
    is_new = founder.is_replacement and not (founder.cluster or founder.restored_from)
    return is_new and not founder.is_empty and _remembers_another(witness, founder.directory)


def _remembers_another(witness: Claim, directory: str) -> bool:
    """Whether `witness` is from a node with data that knows the claim's receiver by another id than `directory`."""
    start = witness.your_start
    return bool(witness.cluster) and not witness.is_empty and start is not None and start.directory != directory


def stop(directory: Path, own: Manifest, peer: str, cluster: str, disk: Disk) -> NoReturn:
    """Writes the marker file and raises WrongDirectory. Node `peer` has returned with the data of `cluster`."""
    marker = _Marker(peer, cluster, own.directory)
    try:
        checkedfile.write(directory / MARKER, marker, disk, mode=0o644)
    except OSError as error:
        log.warning("marker_not_written", file=str(directory / MARKER), reason=error.strerror)
    raise WrongDirectory(_message(directory, marker))


def refuse_if_marked(config: Config) -> None:
    """Raises WrongDirectory if `stop` has stopped this node. A copy may still run alone, without a cluster secret."""
    if config.cluster.secret:
        refuse_marker(config.dir)


def refuse_marker(directory: Path) -> None:
    """Raises WrongDirectory if the directory has the marker file, even a corrupt one."""
    if (directory / MARKER).exists() and (stored := manifest.read(directory)) is not None:
        marker = checkedfile.read(directory / MARKER, _Marker) or _Marker("(unknown)", "(unknown)", stored.directory)
        if stored.directory == marker.directory:  # unless it was replaced
            raise WrongDirectory(_message(directory, marker))


def _message(directory: Path, marker: _Marker) -> str:
    return (
        f"{directory} belongs to a second cluster, which this node founded with an empty directory. Node {marker.peer}"
        f" has the data of the original cluster {marker.cluster}, in which this node had another directory. Check that"
        " the disk is mounted, and start the node with its original directory. If that is lost, move this one aside,"
        " and start with an empty one once the other members serve; if they have no majority, run `respkv recover` on"
        " them. The writes made here are only in this directory: run a copy of it as a single node to read them. If"
        f" the new cluster is intended, stop the original one and delete {directory / MARKER}."
    )
