"""Vetting of peers: a link carries traffic only after both ends have found that their directories share one history.

Each start of a node is a *run* with a random token. A node stores the token before it connects, and each peer records
it before accepting a message. A directory that lacks the run a peer remembers is therefore an old copy. The checks are
pairwise (`respkv.node.claims`), so a restarting node needs no more peers than Raft does.

| finding                                      | consequence                                                       |
| -------------------------------------------- | ----------------------------------------------------------------- |
| a peer has seen a later run of the directory | the node stops; the peer keeps running                            |
| two histories, either could be the cluster's | the link is blocked; a node that a majority contradicts stops     |
| the directory is a copy of another node's    | the node waits, and stops unless every node has an identical copy |

*Empty directories.* With one or two replicas per shard, an empty directory cannot be refilled, and it would found its
shards again. Its replicas are therefore suspended until every peer has recorded it, and the node stops if a peer
remembers another directory. With one replica, the operator can override this with `manifest.ACCEPT_DATA_LOSS`.

*Restore.* If all logs are identical no node knows of a write that another lacks, so the copies may vote. They first
all move to `RESTORING` and only then take part; otherwise a slow node would find the others' logs already changed.

*Cluster id.* The first node draws it when all others are connected and have none. A node adopts the id that more than
half of the others have, or the only one there is once it hears all of them. Until then the other checks apply alone.

A peer of an earlier version sends no claim. It is accepted unless it votes with an unknown journal (`introduced`).
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

import msgspec
import structlog
from msgspec.structs import replace

from respkv.cluster.topology import Topology
from respkv.fileio.disk import Disk, is_out_of_space
from respkv.net.schema import BadMessage
from respkv.node import claims, manifest
from respkv.node.claims import Applied, Claim, State
from respkv.node.manifest import Manifest, Run, WrongDirectory
from respkv.raft.group import Group
from respkv.raft.identity import Identity
from respkv.raft.log import VoterStatus
from respkv.raft.messages import INTRODUCE
from respkv.raft.validation import check

log = structlog.get_logger()


class Links(Protocol):
    """The links that are being vetted. A new link is blocked."""

    def present(self, name: str, claim: bytes) -> None:
        """Sends this node's claim, whether or not the link is blocked."""

    def unblock(self, name: str) -> None:
        """Lets the link carry traffic, if it does not already."""

    def block(self, name: str) -> None:
        """Stops all traffic except claims and pings, if the link carries any."""


@dataclass
class _Peer:
    """A connected peer. `contents` and `applied` describe this node at the time of connecting."""

    contents: str
    applied: dict[int, Applied]
    sent: Claim | None = None
    heard: bool = False
    claim: Claim | None = None  # stays None for an earlier version
    conflict: str | None = None  # blocks the link for as long as it lasts
    counts_against_us: bool = False  # this node may be the one that is wrong


class Vetting:
    """Keeps the manifest of one node up to date and decides which peers it works with.

    Creating it records this start of the node in the manifest; the journal must be open, which locks the directory.
    Every method may raise OSError, and WrongDirectory, after which the node must stop.

    Attributes:
        is_suspended: the directory is empty, but the node may have held data before. The node's replicas must not be
            ticked or given messages.

    Args:
        found: the result of `manifest.inspect`.
        groups: the node's Raft groups by shard, which must not have been ticked yet.
        may_found: false if an empty directory may only join an existing cluster.
    """

    def __init__(
        self,
        directory: Path,
        found: Manifest,
        topology: Topology,
        node: str,
        *,
        identity: Identity,
        groups: Mapping[int, Group],
        links: Links,
        disk: Disk,
        may_found: bool = True,
    ) -> None:
        self.manifest = found
        self._directory = directory
        self._topology = topology
        self._node = node
        self._others = [member.id for member in topology.nodes if member.id != node]
        self._identity = identity
        self._groups = groups
        self._applied_at_start = {shard: group.applied for shard, group in groups.items()}
        self._links = links
        self._disk = disk
        self._is_disk_full = False
        self._may_found = may_found
        self._peers: dict[str, _Peer] = {}
        replicas = len(topology.shards[0].replicas)
        self._override = directory / manifest.ACCEPT_DATA_LOSS
        self._accepts_loss = replicas == 1 and self._override.exists()
        if self._accepts_loss:
            log.warning("data_loss_accepted", dir=str(directory), shards=sorted(groups))
            found = replace(found, directory=manifest.new_id(), replaces=True, runs={}, confirmed={})
        is_at_risk = bool(groups) and replicas < manifest.REFILL_REPLICAS and found.replaces and self._is_empty()
        self.is_suspended = is_at_risk and not self._accepts_loss and not self._is_known_to_all()
        if self.is_suspended:
            reason = f"{directory} is empty; waiting until every node has confirmed that it replaces no data"
            log.warning("directory_waiting", reason=reason, nodes=self._others)
        if not self._others:
            self._begin_run(replace(found, cluster=found.cluster or manifest.new_id(), joined=True))
        elif self.state is not State.COPY:
            self._forget_self()
            self._begin_run(found)
        if self.state in {State.COPY, State.RESTORING}:
            reason = f"{self._origin()}; waiting to learn whether every node was given the same copy"
            log.warning("directory_waiting", reason=reason, nodes=self._others)

    @property
    def state(self) -> State:
        stored = self.manifest
        if stored.node != self._node or len(stored.members) != len(self._others) + 1:
            return State.COPY
        if stored.restoring:
            return State.RESTORING
        return State.MEMBER if stored.joined or self._may_found else State.JOINING

    @property
    def _remedy(self) -> str:
        return manifest.remedy_for(self.manifest)

    def _is_empty(self) -> bool:
        return all(group.log.last_index == 1 for group in self._groups.values())

    def _is_known_to_all(self) -> bool:
        """Whether every peer has recorded this directory or runs an earlier version, which records none."""
        earlier = {name for name, peer in self._peers.items() if peer.heard and peer.claim is None}
        return all(name in self.manifest.confirmed or name in earlier for name in self._others)

    # -- events

    def link_up(self, name: str) -> None:
        groups = sorted(self._groups.items())
        ends = [(shard, *group.log[-1][1:]) for shard, group in groups]
        contents = hashlib.sha256(repr((self.manifest.directory, ends)).encode()).hexdigest()[:24]
        applied = {shard: Applied.of(group.log, group.applied) for shard, group in groups}
        self._peers[name] = _Peer(contents, applied)
        self._present()

    def link_down(self, name: str) -> None:
        self._peers.pop(name, None)

    def heard(self, name: str, claim: Any) -> None:
        """Handles a `PING`; `claim` is None if it carried none. Raises BadMessage."""
        peer = self._peers[name]
        if claim is not None:
            try:
                peer.claim = msgspec.msgpack.decode(claim, type=Claim)
            except (TypeError, ValueError) as error:
                raise BadMessage(f"not a claim: {error}") from None
        elif peer.heard:
            return
        peer.heard = True
        self.review()

    def introduced(self, name: str, fields: list[Any]) -> bool:
        """Checks the `INTRODUCE` of a peer of an earlier version. Returns whether the message may be handled.

        Raises BadMessage.
        """
        message = check(fields)
        assert message.kind == INTRODUCE
        shard, incarnation, voter_status = message.shard, message.incarnation, message.status
        peer = self._peers[name]
        if (
            peer.claim is not None
            or voter_status != VoterStatus.VOTER
            or self._identity.met(shard, name) in (None, incarnation)
        ):
            return True
        self._conflict(name, "the peer votes with another journal than this node remembers", counts_against_us=True)
        self.review()
        return False

    def diverged(self, name: str, shard: int) -> None:
        """The leader on node `name` has contradicted an entry that this node has applied."""
        peer, reason = self._peers[name], f"they have applied different entries in shard {shard}"
        # The directory of an earlier version is not vetted. It is the suspect if this node has been in agreement with
        # a majority since it started, which applying an entry proves.
        if peer.claim is not None or self._groups[shard].applied == self._applied_at_start[shard]:
            raise WrongDirectory(f"{self._directory} and the directory of {name} have forked: {reason}. {self._remedy}")
        self._conflict(name, reason, counts_against_us=True)
        self.review()

    def stopping(self) -> None:
        """Begins one more run before an orderly stop, so that a snapshot of the running node is an old copy too."""
        if self._others and self.state is State.MEMBER:
            self._begin_run(self.manifest)
            self._present()

    def review(self) -> None:
        """Acts on the current claims. To be called about once a second too, as this node's own claim can change."""
        if self.state is State.COPY:
            self._review_copy()
        if self.state is State.RESTORING:
            self._review_restore()
        self._adopt_cluster_id()
        self._present()
        accepted = [name for name, peer in self._peers.items() if peer.heard and self._accepts(name, peer)]
        self._stop_if_outvoted()
        for name in accepted:
            self._record(name)
        self.is_suspended = self.is_suspended and not self._is_known_to_all()
        if self._accepts_loss and all(group.log.durable > 1 for group in self._groups.values()):
            self._override.unlink(missing_ok=True)  # it must not apply to a later mistake
            self._accepts_loss = False
        self._present()
        for name in accepted:
            self._links.unblock(name)

    # -- claims

    def _claim_for(self, name: str) -> Claim:
        stored, peer = self.manifest, self._peers[name]
        incarnations = (self._identity.met(shard, name) for shard in self._groups)
        return Claim(
            state=self.state,
            cluster=stored.cluster,
            directory=stored.directory,
            incarnation=self._identity.incarnation,
            runs=stored.runs,
            restored_from=stored.restored_from,
            contents=stored.restored_from if stored.restoring else peer.contents,
            applied=peer.applied,
            is_empty=self._is_empty(),
            is_replacement=stored.replaces and name not in stored.confirmed,
            your_run=stored.seen.get(name),
            # After a restore the journal remembers the peers of the node that it was copied from.
            your_incarnation=None if stored.restored_from else next(filter(None, incarnations), None),
        )

    def _present(self) -> None:
        for name, peer in self._peers.items():
            claim = self._claim_for(name)
            if claim != peer.sent:
                peer.sent = claim
                self._links.present(name, msgspec.msgpack.encode(claim))

    def _accepts(self, name: str, peer: _Peer) -> bool:
        mine, theirs = peer.sent, peer.claim
        assert mine is not None
        if peer.conflict or not mine.participates:
            return False
        if theirs is None:
            return True
        if self.is_suspended and theirs.your_run is not None and theirs.your_run.directory != mine.directory:
            raise WrongDirectory(
                f"{self._directory} is empty, but node {name} remembers another directory of this node. Check that"
                f" the disk is mounted and that `dir` is correct. {self._remedy}"
            )
        if not theirs.participates or mine.state is theirs.state is State.JOINING:
            return False
        if reason := claims.fork(mine, theirs):
            self._conflict(name, reason, counts_against_us=True)
        elif reason := claims.outdated(mine, theirs):
            if theirs.your_run is not None and theirs.your_run.directory == mine.directory:
                raise WrongDirectory(f"{self._directory} {reason}, according to node {name}. {self._remedy}")
            # The peer has never seen this directory, so it may be the one that is in the wrong cluster.
            self._conflict(name, f"this node's directory {reason}", counts_against_us=True)
        elif reason := claims.outdated(theirs, mine):
            self._conflict(name, f"the peer's directory {reason}", counts_against_us=False)
        return peer.conflict is None

    def _conflict(self, name: str, reason: str, *, counts_against_us: bool) -> None:
        peer = self._peers[name]
        peer.conflict, peer.counts_against_us = reason, counts_against_us
        remedy = "start the node that has the wrong directory with its own, current one"
        log.error("peer_history_differs", peer=name, reason=reason, remedy=remedy)
        self._links.block(name)

    def _stop_if_outvoted(self) -> None:
        forked = {name: peer for name, peer in self._peers.items() if peer.counts_against_us}
        clusters = Counter(peer.claim.cluster if peer.claim else "" for peer in forked.values())
        agreeing = clusters.pop("", 0) + max(clusters.values(), default=0)
        if 2 * agreeing > len(self._others) + 1:
            raise WrongDirectory(
                f"{self._directory} has a different history than the directories of {', '.join(sorted(forked))}:"
                f" {forked[min(forked)].conflict}. {self._remedy}"
            )

    # -- the manifest

    def _store(self, changed: Manifest) -> None:
        """On a full disk the manifest stays as it is, so that peers are never told what a restart would forget.

        The exception is a directory that has not joined yet: it may still hold the manifest that it was detached from.
        """
        if changed == self.manifest:
            return
        try:
            manifest.write(self._directory, changed, self._disk)
        except OSError as error:
            if not is_out_of_space(error) or not self.manifest.joined:
                raise
            if not self._is_disk_full:
                log.warning("manifest_not_written", reason=error.strerror)
            self._is_disk_full = True
        else:
            self.manifest, self._is_disk_full = changed, False

    def _forget_self(self) -> None:
        """Removes this node from the peers that the journal has met; a copy of another node's journal lists it.

        `manifest.inspect` takes such an entry as proof that an earlier version has run the directory as another node.
        """
        try:
            self._identity.forget(self._node)
        except OSError as error:
            if not is_out_of_space(error):
                raise

    def _begin_run(self, stored: Manifest) -> None:
        oldest = min((stored.confirmed.get(name, 0) for name in self._others), default=max(stored.runs, default=0))
        runs = {number: token for number, token in stored.runs.items() if number >= oldest}
        runs[max(stored.runs, default=0) + 1] = manifest.new_id()
        self._store(replace(stored, runs=runs, location=manifest.location_of(self._directory)))

    def _record(self, name: str) -> None:
        """Stores the current run of an accepted peer, and which of this node's runs the peer has stored."""
        stored, theirs = replace(self.manifest, joined=True), self._peers[name].claim
        if theirs is not None:
            # An empty replacement has promised nothing yet, so the directory that it replaces may still return.
            known = stored.seen.get(name)
            if theirs.runs and not (theirs.is_empty and known and known.directory != theirs.directory):
                stored = replace(stored, seen=stored.seen | {name: Run(theirs.directory, *max(theirs.runs.items()))})
            if theirs.your_run is not None and theirs.your_run.directory == stored.directory:
                stored = replace(stored, confirmed=stored.confirmed | {name: theirs.your_run.number})
        self._store(stored)

    def _adopt_cluster_id(self) -> None:
        if self.manifest.cluster or self.state is not State.MEMBER:
            return
        theirs = [
            peer.claim.cluster
            for peer in self._peers.values()
            if peer.claim and peer.sent and peer.claim.state is State.MEMBER and _are_compatible(peer.sent, peer.claim)
        ]
        named = Counter(filter(None, theirs))
        has_all_claims = len(theirs) == len(self._others)
        for cluster, nodes in named.items():
            if 2 * nodes > len(self._others) or (has_all_claims and len(named) == 1):
                self._store(replace(self.manifest, cluster=cluster))
        if has_all_claims and not named and self._node == self.manifest.members[0]:
            self._store(replace(self.manifest, cluster=manifest.new_id()))

    # -- copies

    def _origin(self) -> str:
        if self.manifest.restoring:
            return f"{self._directory} is part of an unfinished restore"
        if len(self.manifest.members) == 1:
            return f"{self._directory} was last run as a single node"
        return f"{self._directory} belongs to node {self.manifest.node}, not to {self._node}"

    def _review_copy(self) -> None:
        heard = {name: peer for name, peer in self._peers.items() if peer.heard}
        for name, peer in heard.items():
            if peer.claim is None or peer.claim.contents != peer.contents:
                raise WrongDirectory(f"{self._origin()}, and {name} {self._explain_mismatch(peer.claim)}")
        if len(heard) == len(self._others):
            contents = heard[self._others[0]].contents
            self._forget_self()
            own = manifest.assigned(self.manifest, self._topology, self._node)
            self._store(replace(own, restored_from=contents, restoring=True))

    def _explain_mismatch(self, theirs: Claim | None) -> str:
        """Says how a peer differs from this copy, and gives the remedy."""
        if theirs is None:
            return f"runs an earlier version. {self._remedy}"
        if theirs.is_empty and len(self.manifest.members) > 1:
            recipe = manifest.restore_recipe(self.manifest)
            return f"has an empty directory. Its data is unchanged; keep it, as it may be the only copy. {recipe}"
        return f"does not have the same copy. {self._remedy}"

    def _review_restore(self) -> None:
        contents = self.manifest.restored_from
        theirs = [peer.claim for peer in self._peers.values() if peer.claim is not None]
        ready = [claim for claim in theirs if claim.contents == contents and claim.state is not State.COPY]
        finished = [claim for claim in theirs if claim.participates and claim.restored_from == contents]
        if len(ready) == len(self._others) or any(claim.your_run is None for claim in finished):
            restored = replace(self.manifest, directory=manifest.new_id(), restoring=False, replaces=True, joined=True)
            self._begin_run(replace(restored, runs={}, seen={}, confirmed={}))
            log.info("directory_restored", dir=str(self._directory))
        elif len(theirs) == len(self._others) and any(claim.contents != contents for claim in theirs):
            raise WrongDirectory(f"{self._origin()}, but the other nodes do not have the same copy. {self._remedy}")


def _are_compatible(one: Claim, other: Claim) -> bool:
    return not (claims.fork(one, other) or claims.outdated(one, other) or claims.outdated(other, one))
