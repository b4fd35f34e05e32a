"""Runs a node's work for one event loop iteration: execute, replicate, sync, reply.

An event that gives a replica work, such as a command or a peer's message, marks it *dirty*. For a shard without a local
replica, it marks the handle instead. `Scheduler.run` then takes these steps, and skips those that have no work:

1. It answers the unconfirmed reads that are confirmed, and executes or submits the commands that have arrived.
2. Each dirty replica proposes, commits and replicates entries, and each dirty handle forwards its commands.
3. It sends one frame of messages to each peer, writes the journal once, and sends the replies that are complete.
4. If the disk is fast, it syncs the journal on the event loop. It then sends what waited for that sync: Raft
   acknowledgements, and the replies to writes that need no other node.
5. It applies the committed entries that no reply had to wait for.

The next iteration is scheduled only if work is left: a dirty replica or handle, a new read, or what
`Server.end_iteration` finds. `Scheduler.schedule` does nothing during the steps above, because `run` checks for such
work after them, and sends whatever they have queued.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Protocol

from respkv.node.journal_sync import JournalSync
from respkv.peers.peers import Peers
from respkv.raft.journal import Journal
from respkv.server.server import Server
from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.leading.pace import BatchPacer
from respkv.shard.replica.replica import Replica


class Components(Protocol):
    """The parts of a node that take part in every loop iteration."""

    server: Server
    peers: Peers
    journal: Journal
    journal_sync: JournalSync


class Scheduler:
    """Runs a node's pending work at most once per loop iteration.

    Args:
        node: the owner. Its components receive `wake` and `schedule`, so they are created after the scheduler.
        replicas: by shard number; updated in place.
        call_soon: the event loop's method of that name.
        pace: decides whether writes are held back for a larger batch.
        fatal: called with any exception that escapes the work.

    Attributes:
        remote: the handles of the shards that have no replica on this node, by shard number.
        is_running: set by the node from a successful start until its shutdown. Otherwise `run` does nothing.
    """

    def __init__(
        self,
        node: Components,
        replicas: Mapping[int, Replica],
        call_soon: Callable[[Callable[[], None]], object],
        pace: BatchPacer,
        fatal: Callable[[BaseException], None],
    ) -> None:
        self.remote: dict[int, ShardHandle] = {}
        self.is_running = False
        self._node = node
        self._replicas = replicas
        self._call_soon = call_soon
        self._pace = pace
        self._fatal = fatal
        self._dirty: list[Replica] = []
        self._dirty_remote: dict[int, None] = {}  # an ordered set of shard numbers
        self._with_reads: dict[ShardHandle, None] = {}
        self._scheduled = False  # stays true during `run`, until only output is left

    def wake(self, shard: int) -> None:
        """Schedules a call of `run`, and marks the replica of `shard`, or else its handle, as having work."""
        replica = self._replicas.get(shard)
        if replica is None:
            self._dirty_remote[shard] = None
            self.schedule()
        elif not replica.dirty:
            replica.dirty = True
            self._dirty.append(replica)
            self.schedule()

    def wake_reads(self, handle: ShardHandle) -> None:
        """Schedules `run` for the waiting reads of `handle`. A follower forwards them without becoming dirty."""
        if handle not in self._with_reads:
            self._with_reads[handle] = None
            self.schedule()

    def forget(self, replica: Replica) -> None:
        """Drops the pending work of a replica that was removed from `replicas`. Must not be called during `run`."""
        self._dirty = [other for other in self._dirty if other is not replica]

    def schedule(self) -> None:
        """Schedules a call of `run` unless one is already scheduled or in progress."""
        if not self._scheduled:
            self._scheduled = True
            self._call_soon(self.run)

    def run(self) -> None:
        """Executes the commands that have arrived and sends everything that peers and clients are waiting for.

        Two steps come last because they would delay the replies: applying the Raft entries whose writes are already
        acknowledged to clients, and executing the commands that connections have deferred.
        """
        if not self.is_running:  # a failed start, or abandoning a suspended command at shutdown, leaves a call behind
            return
        node = self._node
        try:
            for replica in self._dirty:
                if replica.leader_role.answer_confirmed():
                    node.server.send_replies()
            node.server.begin_iteration()
            if self._with_reads:
                handles, self._with_reads = self._with_reads, {}
                for handle in handles:
                    handle.forward_reads()
            self._run_replicas()
            self._scheduled = False
            if self._dirty or self._dirty_remote or self._with_reads:
                self.schedule()
            node.peers.flush()
        except Exception as error:  # noqa: BLE001 - after a failed apply the state cannot be trusted
            self._fatal(error)
            return
        node.server.end_iteration()

    def _run_replicas(self) -> None:
        node = self._node
        dirty, self._dirty = self._dirty, []
        if dirty:
            self._pump(dirty)
        if self._dirty_remote:  # before the flush, so that a peer gets one frame
            self._pump_remote()
        node.peers.flush()
        has_written = node.journal.has_records and node.journal_sync.flush()
        node.server.send_replies()  # push messages must precede the commands that `end_iteration` resumes
        if has_written:
            dirty = self._sync(dirty)
        for replica in dirty:
            replica.apply_acknowledged()

    def _pump(self, dirty: list[Replica]) -> None:
        batched = 0
        for replica in dirty:
            batched += replica.handle.batcher.batched
            if replica.leader_role.execution.is_suspended:
                self._node.server.send_queued()  # the next slice of the suspended command takes several milliseconds
                if replica.leader_role.execution.is_slow:  # it may have steps that cannot be split
                    self._node.server.stalls.renew()
        if batched or self._pace.delays:
            self._pace.poll(batched)
        for replica in dirty:
            replica.pump()

    def _pump_remote(self) -> None:
        shards, self._dirty_remote = self._dirty_remote, {}
        for shard in shards:
            if shard in self.remote:  # it may have been removed, or have gained a replica
                self.remote[shard].pump()

    def _sync(self, pumped: list[Replica]) -> list[Replica]:
        """Syncs the journal if that is due, and sends what waited for it. Returns `pumped` and the dirty replicas."""
        syncer, waiting = self._node.journal_sync.syncer, len(self._dirty)
        sync_s = syncer.sync_inline()
        self._node.peers.flush()
        if self._dirty:
            pumped = list(dict.fromkeys(pumped + self._acknowledge_durable(waiting)))
        if sync_s is not None:  # no acknowledgement waits for the statistics
            syncer.record(sync_s)
        return pumped

    def _acknowledge_durable(self, waiting: int) -> list[Replica]:
        """Sends the replies that a sync on the event loop has completed. Returns the replicas that were dirty after it.

        The first `waiting` replicas in `_dirty` had other work before the sync, and stay dirty. The rest were woken
        only by the sync, so they get another iteration only if they have work left.
        """
        woken, self._dirty = self._dirty, self._dirty[:waiting]
        synced = woken[waiting:]
        for replica in synced:
            replica.dirty = False
        for replica in woken:
            replica.acknowledge_durable()
        self._node.server.send_replies()
        self._node.peers.flush()  # the responses to forwarded writes
        for replica in synced:
            if not replica.leader_role.is_idle:
                replica.handle.wake()
        return woken
