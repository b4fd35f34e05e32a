"""Runs a node's work for one event loop iteration: execute, replicate, sync, reply.

Any event that concerns a replica marks it dirty. `Scheduler.run` lets each dirty replica propose, send and apply, then
sends one batch of messages per peer, writes the journal once, and sends the replies that are complete. If the disk is
fast it also syncs the journal inline (on the event loop) and sends what was waiting for that sync: Raft
acknowledgements, and the replies to writes that need no other node. The handle of a shard without a local replica is
marked dirty in the same way. An iteration without a dirty replica or journal records only forwards and replies.

Until an iteration has applied its entries, a call of `Scheduler.schedule` has no effect, because all output is sent
after that. The next iteration is scheduled only if work is left: a dirty replica or handle, a new read, or what
`Server.end_iteration` finds.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Protocol

from respkv.node.journal_sync import JournalSync
from respkv.peers.peers import Peers
from respkv.raft.journal import Journal
from respkv.server.server import Server
from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.pace import BatchPacer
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
        """Schedules a call of `run` for the waiting reads of `handle`, which make only a leader dirty."""
        if handle not in self._with_reads:
            self._with_reads[handle] = None
            self.schedule()

    def forget(self, replica: Replica) -> None:
        """Never runs `replica` again, which has left `replicas`. Must not be called during `run`."""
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
            node.server.begin_iteration()
            if self._with_reads:
                handles, self._with_reads = self._with_reads, {}
                for handle in handles:
                    handle.forward_reads()
            if self._dirty or node.journal.has_records:
                self._run_replicas()
            else:
                if self._dirty_remote:
                    self._pump_remote()
                node.peers.flush()
                node.server.send_replies()  # push messages must precede the commands that `end_iteration` resumes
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
        server, peers = node.server, node.peers
        dirty, self._dirty = self._dirty, []
        batched = 0
        for replica in dirty:
            batched += replica.handle.batched
            if replica.leader_role.execution.is_suspended:
                server.send_queued()  # the next slice of the suspended command takes several milliseconds
                if replica.leader_role.execution.is_slow:  # it may have steps that cannot be split
                    server.stalls.renew()
        self._pace.poll(batched)
        for replica in dirty:
            replica.pump()
        if self._dirty_remote:  # before the flush, so that a peer gets one frame
            self._pump_remote()
        peers.flush()
        node.journal_sync.flush()
        server.send_replies()
        waiting = len(self._dirty)
        node.journal_sync.syncer.end_iteration()
        if self._dirty:
            dirty = list(dict.fromkeys(dirty + self._acknowledge_durable(waiting)))
        peers.flush()
        for replica in dirty:
            replica.apply_acknowledged()

    def _pump_remote(self) -> None:
        shards, self._dirty_remote = self._dirty_remote, {}
        for shard in shards:
            if shard in self.remote:  # it may have been removed, or have gained a replica
                self.remote[shard].pump()

    def _acknowledge_durable(self, waiting: int) -> list[Replica]:
        """Sends the replies that the inline sync has completed, and returns the replicas that were dirty after it.

        The first `waiting` of them were dirty before the sync and stay so. The others need no further iteration if they
        are idle afterwards and nothing else has woken them.
        """
        node = self._node
        node.peers.flush()
        woken, self._dirty = self._dirty, self._dirty[:waiting]
        synced = woken[waiting:]
        for replica in synced:
            replica.dirty = False
        for replica in woken:
            replica.acknowledge_durable()
        node.server.send_replies()
        for replica in synced:
            if not replica.leader_role.is_idle:
                replica.handle.wake()
        return woken
