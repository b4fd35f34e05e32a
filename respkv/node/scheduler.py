"""Runs a node's work for one event loop iteration: execute, replicate, sync, reply.

Any event that concerns a replica marks it dirty. `Scheduler.run` lets each dirty replica propose, send and apply, then
sends one batch of messages per peer, writes the journal once, and sends the replies that are complete. If the disk is
fast it also syncs the journal inline (on the event loop) and sends what was waiting for that sync: Raft
acknowledgements, and the replies to writes that need no other node.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Protocol

from respkv.node.journal_sync import JournalSync
from respkv.peers.peers import Peers
from respkv.server.server import Server
from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.pace import BatchPacer
from respkv.shard.replica.replica import Replica


class Components(Protocol):
    """The parts of a node that take part in every loop iteration."""

    server: Server
    peers: Peers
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
        remote: the handles of the shards that have no replica on this node.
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
        self.remote: list[ShardHandle] = []
        self.is_running = False
        self._node = node
        self._replicas = replicas
        self._call_soon = call_soon
        self._pace = pace
        self._fatal = fatal
        self._dirty: list[Replica] = []
        self._scheduled = False

    def wake(self, shard: int) -> None:
        """Schedules a call of `run`, and marks the replica of `shard`, if the node has one, as having work."""
        replica = self._replicas.get(shard)
        if replica is not None and not replica.dirty:
            replica.dirty = True
            self._dirty.append(replica)
            self.schedule()
        elif replica is None and not self._scheduled:
            self.schedule()

    def forget(self, replica: Replica) -> None:
        """Never runs `replica` again, which has left `replicas`. Must not be called during `run`."""
        self._dirty = [other for other in self._dirty if other is not replica]

    def schedule(self) -> None:
        """Schedules a call of `run` unless one is already scheduled."""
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
        server, peers, journal_sync = node.server, node.peers, node.journal_sync
        try:
            server.begin_iteration()
            self._scheduled = False
            dirty, self._dirty = self._dirty, []
            self._pace.poll(sum([replica.handle.batched for replica in dirty]))
            if any(replica.leader_role.is_suspended for replica in dirty):
                server.send_queued()  # the next slice of the suspended command takes several milliseconds
            for replica in dirty:
                replica.pump()
            for handle in self.remote:
                handle.pump()
            peers.flush()
            journal_sync.flush()
            server.send_replies()
            scheduled, self._scheduled = self._scheduled, True  # work that the sync unblocks needs no further `run`
            waiting = len(self._dirty)
            journal_sync.syncer.end_iteration()
            peers.flush()
            woken = self._dirty
            for replica in woken:
                replica.acknowledge_durable()
            peers.flush()  # the responses to forwarded writes, for which no further `run` is scheduled
            server.send_replies()
            # Only a replica that was woken by the sync alone can be idle now.
            self._dirty = woken[:waiting] + [replica for replica in woken[waiting:] if not replica.try_idle()]
            self._scheduled = scheduled
            if self._dirty:
                self.schedule()
            for replica in dirty + woken:
                replica.apply_acknowledged()
        except Exception as error:  # noqa: BLE001 - after a failed apply the state cannot be trusted
            self._fatal(error)
            return
        server.end_iteration()
