"""The turn: what a node does once per turn of its event loop, if anything has happened.

Whatever happens marks its replica dirty. `Turn.run` lets each dirty replica propose, send and apply, sends one frame
per peer, writes the journal once, and writes the replies that are complete. Where the disk is quick it waits for that
to be synced, and sends what has waited for it: acknowledgements, and the replies to what no other node has to have.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from respkv.cluster.peers import Peers
    from respkv.raft.journal import Journal
    from respkv.server.server import Server
    from respkv.shard.handle import Proposer
    from respkv.shard.pipeline.pace import Pace
    from respkv.shard.replica.replica import Replica


class Turn:
    """That of one node. `call_soon` is the loop's; `fatal` is called with what must not happen.

    remote   proposers of the shards that have no replica here
    is_over  the node is closed
    """

    def __init__(
        self, call_soon: Callable[[Callable[[], None]], object], pace: Pace, fatal: Callable[[BaseException], None]
    ) -> None:
        self.remote: list[Proposer] = []
        self.is_over = False
        self._call_soon = call_soon
        self._pace = pace
        self._fatal = fatal
        self._dirty: list[Replica] = []
        self._scheduled = False
        self._server: Server
        self._peers: Peers
        self._journal: Journal
        self._sync: Callable[[], None]

    def take(self, server: Server, peers: Peers, journal: Journal, sync: Callable[[], None]) -> None:
        """What it works with, before the first turn. `sync` syncs the journal if the disk is quick."""
        self._server, self._peers, self._journal, self._sync = server, peers, journal, sync

    def wake(self, replica: Replica) -> None:
        """Something has happened that concerns `replica`."""
        if not replica.dirty:
            replica.dirty = True
            self._dirty.append(replica)
            self.schedule()

    def schedule(self) -> None:
        """Something has happened."""
        if not self._scheduled:
            self._scheduled = True
            self._call_soon(self.run)

    def run(self) -> None:
        """Runs what clients have sent. What others wait for leaves first then; what is applied, and commands that were
        put off, come behind it."""
        if self.is_over:  # a command that was given up wants to be run again
            return
        server, peers = self._server, self._peers
        try:
            server.begin_turn()
            self._scheduled = False
            dirty, self._dirty = self._dirty, []
            self._pace.look(sum([replica.proposer.gathered for replica in dirty]))
            if any(replica.leading.is_suspended for replica in dirty):
                server.send_posted()  # its next part takes some milliseconds
            for replica in dirty:
                replica.pump()
            for proposer in self.remote:
                proposer.pump()
            peers.flush()
            self._journal.flush()
            server.send_answers()
            scheduled, self._scheduled = self._scheduled, True  # what waits for the disk leaves in this turn
            waiting = len(self._dirty)
            self._sync()
            peers.flush()
            woken = self._dirty
            for replica in woken:
                replica.answer_durable()
            server.send_answers()
            # Only what the disk has woken may be through with that.
            self._dirty = woken[:waiting] + [replica for replica in woken[waiting:] if not replica.goes_idle()]
            self._scheduled = scheduled
            if self._dirty:
                self.schedule()
            for replica in dirty + woken:
                replica.apply_answered()
        except Exception as error:  # noqa: BLE001 - what escapes apply leaves a state nobody may trust
            self._fatal(error)
            return
        server.end_turn()
