"""The replicas of one node: opens those that its journal holds, creates them when invited, and drops them when removed.

Creating a replica after an invitation, and dropping one after a dismissal, each take two steps. The journal is always
ahead of the data files, so the node can start after a crash at any point:

| change | first                               | once that is synced                    | a restart in between      |
| ------ | ----------------------------------- | -------------------------------------- | ------------------------- |
| create | an empty log is added               | the replica and its directory are made | drops the empty log again |
| drop   | the log is replaced by a tombstone  | the directory is deleted               | deletes the directory     |

If the disk or the quota has no space for the new directory, the node runs without the replica and tries again.

The first replica of a new shard has no leader to invite it. The node *founds* it if the map names this node and the
incarnation of its journal. A node that has lost its journal has another incarnation, so it cannot found a shard again
from an outdated map, after that shard has gained replicas or slots. All replicas of a removed shard are dropped.

The tombstone is a shard tombstone (`respkv.raft`). The cluster map counts as *changed* from the first online membership
change on. No replica is created or dropped before that.

A replica that is empty and does not vote when the node first sees a changed map is dropped as well. The node may have
created it from outdated startup options after losing its disk, and will be invited if it is still a member. If those
options give a shard one replica, that replica is recreated as the only voter. Such an empty replica is dropped
too, unless the map still places the shard on this node alone. It would otherwise elect itself as a second leader.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Protocol

import structlog

from respkv.cluster.map import ClusterMap
from respkv.cluster.topology import Shard
from respkv.config import Config
from respkv.fileio.disk import Disk, is_out_of_space
from respkv.fileio.removal import list_entries
from respkv.node.scheduler import Scheduler
from respkv.raft.configuration import Configuration
from respkv.raft.forcing import force_configuration
from respkv.raft.group import Group
from respkv.raft.identity import Identity
from respkv.raft.journal import Journal
from respkv.raft.messages import DISMISSAL, INVITATION, Dismissal, Invitation
from respkv.raft.timing import NEVER
from respkv.raft.validation import check
from respkv.server.server import Server
from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.hooks import ServerHooks
from respkv.shard.replica.quarantine import DELETE_PAUSE_S, delete_directory, quarantine_directory
from respkv.shard.replica.replica import Replica
from respkv.shard.replica.space import PROBE_EVERY_S
from respkv.system.threads import Worker

log = structlog.get_logger()

_FOUNDING_INDEX = 2  # of a new shard's first configuration; an empty log ends at 1


class MakeReplica(Protocol):
    """Creates a `Replica` and attaches it to `handle`.

    `invitation` is None for a replica that the node founds, or opens at startup.
    """

    def __call__(
        self, shard: Shard, *, handle: ShardHandle, hooks: ServerHooks, epoch: int, invitation: Invitation | None
    ) -> Replica: ...


def _removed_shards(cluster_map: ClusterMap) -> set[int]:
    return {shard.id for shard in cluster_map.topology.shards if shard.is_removed}


class ReplicaSet:
    """Owns one node's replicas. Creating it opens the storage of every replica, which can take long.

    Args:
        replicas: an empty dictionary, in which it keeps the replicas by shard number.
        server: has the handles, and is told of each replica that is created or dropped later.
        sync_journal: starts a sync of the journal.
        on_start_step: is told which replica the constructor opens next.

    Attributes:
        groups: the replicas' Raft groups by shard number; updated in place.
    """

    def __init__(
        self,
        config: Config,
        cluster_map: ClusterMap,
        journal: Journal,
        identity: Identity,
        *,
        replicas: dict[int, Replica],
        server: Server,
        scheduler: Scheduler,
        make_replica: MakeReplica,
        sync_journal: Callable[[], None],
        disk: Disk,
        worker: Worker,
        fatal: Callable[[BaseException], None],
        on_start_step: Callable[[str], None],
    ) -> None:
        self.replicas = replicas
        self.groups: dict[int, Group] = {}
        self._config = config
        self._map = cluster_map
        self._journal = journal
        self._identity = identity
        self._server = server
        self._handles, self._peers, self._clock = server.handles, server.peers, server.clock
        self._scheduler = scheduler
        self._make_replica = make_replica
        self._sync_journal = sync_journal
        self._disk = disk
        self._worker = worker
        self._fatal = fatal
        self._after_sync: dict[int, tuple[int, Callable[[], None]]] = {}  # by shard: journal sequence, second step
        self._deleting: set[int] = set()
        self._is_short_of_space = False
        self._create_at = NEVER  # no replica is created before this time
        self._dismissed_at: dict[int, int] = {}  # by shard: the highest index in a `Dismissal`
        self._uninvited: set[int] = set()  # shards whose replica is dropped if it is empty
        removed = _removed_shards(cluster_map)
        self._newly_removed: set[int] = set()  # shards that were removed since the last tick
        for number in journal.logs.keys() & removed:
            journal.drop(number, removed_at=0)
            journal.flush_and_wait()
        for number in (*journal.tombstones, *sorted(removed)):
            delete_directory(self._path(number), disk)
        for position, (number, shard_log) in enumerate(journal.logs.items(), 1):
            on_start_step(f"loading shard {number} ({position} of {len(journal.logs)})")
            is_new = cluster_map.has_changed and shard_log.last_index <= _FOUNDING_INDEX
            if not is_new:
                self._open(number, None)
            elif self._open_if_space(number, None) is None:
                self._create_later(number, config.node, None)
        self._update_remote_handles()
        if cluster_map.has_changed:
            self._uninvited = set(self.replicas)

    def follow(self, cluster_map: ClusterMap) -> None:
        """Passes a new cluster map to every shard. It creates and drops no replica, so it may be called at any time."""
        if cluster_map.has_changed and not self._map.has_changed:
            self._uninvited = set(self.replicas)
        self._newly_removed |= _removed_shards(cluster_map) - _removed_shards(self._map)
        self._map, topology = cluster_map, cluster_map.topology
        self._update_remote_handles()
        for shard in topology.live_shards:
            if cluster_map.has_changed:
                self._handles[shard.id].leadership.follow(shard, cluster_map.node_ids)
            if shard.id in self.replicas:
                self.replicas[shard.id].follow(shard, topology.epoch)

    def _is_removed(self, number: int) -> bool:
        return self._map.topology.shards[number].is_removed

    # -- events

    def receive(self, peer: str, fields: list[Any]) -> None:
        """Handles a Raft message. Without a replica of its shard, everything except an invitation is ignored.

        `fields` is the decoded message, which starts with its kind and shard number. Raises BadMessage if it is
        invalid, and LogDivergence if it contradicts an applied entry.
        """
        replica = self.replicas.get(fields[1])
        if fields[0] in (INVITATION, DISMISSAL):
            message = check(fields)
            if replica is None and isinstance(message, Invitation):
                self._on_invitation(peer, message)
            elif replica is not None and isinstance(message, Dismissal):
                self._dismissed_at[message.shard] = max(self._dismissed_at.get(message.shard, 0), message.index)
        # A removed replica may wait to be dropped. If it acknowledged entries, it could be made a voter again first.
        if replica is not None and not replica.is_removed:
            replica.receive(peer, fields)

    def link_up(self, peer: str) -> None:
        for replica in self.replicas.values():
            replica.link_up(peer)

    def link_down(self, peer: str) -> None:
        for replica in self.replicas.values():
            replica.link_down(peer)
        for handle in self._scheduler.remote.values():
            handle.inbox.link_down(peer)

    def tick(self) -> None:
        """Founds a new shard, drops removed replicas, and completes the changes whose journal records are now synced.

        Call it every few tens of milliseconds.
        """
        if not self._map.has_changed:
            return
        uninvited, self._uninvited = self._uninvited, set()
        for number, replica in list(self.replicas.items()):
            is_empty = replica.group.log.last_index == 1
            if self._is_removed(number) or (is_empty and self._is_obsolete(replica.group, number in uninvited)):
                self._drop(number)
            elif replica.is_removed:
                replica.handle.leadership.retire()
                if not replica.handle.inflight.needs_log and self._server.may_drop(number):
                    self._drop(number)
        while self._newly_removed:
            number = self._newly_removed.pop()
            is_known = number in self._journal.logs or number in self._journal.tombstones
            if not is_known and self._path(number).exists():  # it belongs to a journal that was lost
                self._delete_files(number)
        for number, (sequence, step) in list(self._after_sync.items()):
            if self._journal.has_synced(sequence):
                del self._after_sync[number]
                step()
        self._found_new_shard()

    def use_config(self, config: Config) -> None:
        """Adopts the options that CONFIG SET has changed, such as `disk-headroom-bytes`."""
        self._config = config

    # -- creating

    def _on_invitation(self, peer: str, invitation: Invitation) -> None:
        """Adds the shard's Raft log. An invitation that cannot be accepted yet is ignored; the leader repeats it."""
        number, configuration = invitation.shard, invitation.configuration
        if not self._map.has_changed or self._is_removed(number):
            return
        if self._config.node not in configuration.voters | configuration.non_voters:
            return
        tombstone = self._journal.tombstones.get(number)
        if tombstone is not None and invitation.index <= tombstone.removed_at:
            return
        if self._prepare_to_add(number):
            self._after_sync[number] = self._journal.add(number), partial(self._create, number, peer, invitation)
            self._sync_journal()

    def _found_new_shard(self) -> None:
        """Adds a Raft log in which this node is the only voter, if the map makes it the founder of a new shard."""
        change, node, journal = self._map.change, self._config.node, self._journal
        if change is None or change.shard is None or change.founder != self._identity.incarnation:
            return
        number = change.shard
        tombstone = journal.tombstones.get(number)  # it has term 0 if a crash interrupted the founding
        has_existed = number in journal.logs or (tombstone is not None and tombstone.term > 0)
        if has_existed or self._map.placement[number] != (node,) or not self._prepare_to_add(number):
            return
        journal.add(number)
        configuration = Configuration(voters={node: change.founder}, epoch=self._map.topology.epoch)
        force_configuration(journal.logs[number], self._identity, configuration, term=1)
        journal.flush()
        self._after_sync[number] = journal.sequence, partial(self._create, number, node, None)
        self._sync_journal()

    def _prepare_to_add(self, number: int) -> bool:
        """Returns whether a replica of the shard can be added now. If so, moves files that are in its way aside."""
        if number in self._after_sync or number in self._deleting or not self._has_disk_space(number):
            return False
        if self._path(number).exists() and list_entries(self._path(number)):  # it belongs to a journal that was lost
            quarantine_directory(self._path(number), self._disk, self._clock)
        return True

    def _has_disk_space(self, number: int) -> bool:
        """Whether `disk-headroom-bytes` are free. A new replica could otherwise fill the disk and stop other shards."""
        try:
            has_space = self._disk.usable_bytes(self._config.dir) >= self._config.disk_headroom_bytes
        except OSError:  # the file system does not report its free space
            return True
        if not has_space:
            self._report_shortage(number, "less than disk-headroom-bytes are free")
        self._is_short_of_space = not has_space
        return has_space

    def _report_shortage(self, number: int, problem: str) -> None:
        if not self._is_short_of_space:
            reason = f"{problem}: free disk space, or cancel the change"
            log.warning("invitation_postponed", shard=number, reason=reason)
        self._is_short_of_space = True

    def _create_later(self, number: int, peer: str, invitation: Invitation | None) -> None:
        """Retries `_create` in a later tick. The shard's log must be synced already.

        It waits for no newer frame: that may be an outline, which `appendfsync no` does not sync.
        """
        self._after_sync[number] = self._journal.synced, partial(self._create, number, peer, invitation)

    def _create(self, number: int, peer: str, invitation: Invitation | None) -> None:
        """Creates the replica whose log has been synced.

        `invitation` is None if this node founds the shard, or has restarted since it was invited.
        """
        if self._is_removed(number):
            if self._journal.may_drop():
                self._drop_log(number, removed_at=0)
            else:
                self._create_later(number, peer, invitation)
            return
        topology = self._map.topology
        if self._clock.now() < self._create_at or (replica := self._open_if_space(number, invitation)) is None:
            self._create_later(number, peer, invitation)
            return
        self._disk.sync_dir(self._config.dir)
        if invitation is not None:
            log.info("replica_created", shard=number, invited_by=peer, index=invitation.index)
        elif replica.group.votes:
            log.info("shard_founded", shard=number)
        else:
            self._uninvited.add(number)
        self._changed(number)
        replica.follow(topology.shards[number], topology.epoch)
        for name in list(self._peers.links):
            replica.link_up(name)

    def _open_if_space(self, number: int, invitation: Invitation | None) -> Replica | None:
        """Opens a new replica, or returns None if its files do not fit. The reported free space ignores quotas."""
        try:
            return self._open(number, invitation)
        except OSError as error:
            if not is_out_of_space(error):
                raise
            self._report_shortage(number, str(error))
            self._create_at = self._clock.now() + PROBE_EVERY_S
            return None

    def _open(self, number: int, invitation: Invitation | None) -> Replica:
        topology = self._map.topology
        handle, hooks = self._handles[number], self._server.hooks_for(number)
        replica = self._make_replica(
            topology.shards[number], handle=handle, hooks=hooks, epoch=topology.epoch, invitation=invitation
        )
        self.replicas[number], self.groups[number] = replica, replica.group
        handle.wake()  # the scheduler did not know the replica until now
        return replica

    # -- dropping

    def _is_obsolete(self, empty: Group, is_uninvited: bool) -> bool:
        """Whether an empty replica was created from configured options that the changed map has superseded.

        `empty` is the replica's Raft group. `is_uninvited` says that the replica already existed when the node first
        saw a changed map, and that this is the first check since then.
        """
        if not empty.is_replicated:
            return self._map.topology.shards[empty.shard].replicas != (self._config.node,)
        return is_uninvited and not empty.votes

    def _drop(self, number: int) -> None:
        if not self._journal.may_drop():  # a later tick tries again
            return
        replica, group = self.replicas.pop(number), self.groups.pop(number)
        removed_at = max(self._dismissed_at.pop(number, 0), min(group.configuration_index, group.commit))
        self._changed(number)
        self._scheduler.forget(replica)
        replica.close()
        replica.handle.attachment.detach()
        self._drop_log(number, removed_at)
        log.info("replica_dropped", shard=number, index=removed_at)

    def _drop_log(self, number: int, removed_at: int) -> None:
        self._after_sync[number] = self._journal.drop(number, removed_at), partial(self._delete_files, number)
        self._sync_journal()

    def _delete_files(self, number: int) -> None:
        def done(error: BaseException | None) -> None:
            self._deleting.discard(number)
            if error is not None:
                self._fatal(error)

        def pause() -> None:
            self._worker.sleep(DELETE_PAUSE_S)

        self._deleting.add(number)
        self._worker.submit_slow(partial(delete_directory, self._path(number), self._disk, pause), done)

    # -- shared by both

    def _path(self, number: int) -> Path:
        return self._config.dir / f"shard-{number}"

    def _changed(self, number: int) -> None:
        self._update_remote_handles()
        for replica in self.replicas.values():
            replica.engine.limit_caches(self._config.read_cache_bytes // len(self.replicas))
        self._server.replica_changed(number, self.replicas.get(number))

    def _update_remote_handles(self) -> None:
        numbers = [shard.id for shard in self._map.topology.live_shards if shard.id not in self.replicas]
        self._scheduler.remote = {number: self._handles[number] for number in numbers}
