"""Extends `raft_world` with nodes that lose their stored state and rejoin the way a real node does."""

from __future__ import annotations

import shutil
from typing import Any

from respkv.raft.identity import Identity
from respkv.raft.journal import Journal
from respkv.raft.log import VoterStatus
from respkv.raft.messages import INTRODUCE
from respkv.raft.rejoin import VoterRecovery
from respkv.raft.validation import check
from tests.support.raft_world import SEGMENT_BYTES, World, WorldNode

LOSSES = ("journal", "data", "both", "running")


class StateLossNode(WorldNode):
    """A simulated node that can lose its journal, its data or both while down, or its data while running."""

    def start(self) -> None:
        if not hasattr(self, "repairs"):
            self.voter_status = VoterStatus.NEW  # the voter status in the journal, cached while the node is down
            self.repairs = 0
        if not self.path.exists():
            self._open_journal(VoterStatus.STRANGER if self.saved else VoterStatus.NEW).close()
        elif not self.saved:
            self._find_gap()
        super().start()
        self.voter_recovery = VoterRecovery(
            self.group, Identity(self.path, self.disk), send=self.send, repaired=self._repaired
        )
        connected = self.group.connected

        def connected_and_introduced(name: str) -> None:
            connected(name)
            self.voter_recovery.introduce(name)

        self.group.connected = connected_and_introduced  # type: ignore[method-assign]

    def _find_gap(self) -> None:
        """Handles missing data like a real node: gives up the vote if the journal cannot rebuild the data."""
        journal = self._open_journal(VoterStatus.NEW)
        shard_log = journal.logs[0]
        if shard_log.base_index > 1:
            shard_log.lose()
            if shard_log.voter_status is VoterStatus.VOTER:
                shard_log.set_voter_status(VoterStatus.LEARNER)
        self.voter_status = shard_log.voter_status
        journal.close()

    def _open_journal(self, voter_status: VoterStatus) -> Journal:
        return Journal.open(self.path, [0], segment_bytes=SEGMENT_BYTES, disk=self.disk, status_if_new=voter_status)

    def _repaired(self) -> None:
        self.repairs += 1

    def send(self, peer: str, message: Any) -> None:
        if peer in self.world.nodes:  # some nodes do not exist yet while the world is being built
            super().send(peer, message)

    def receive(self, peer: str, message: Any) -> None:
        if message[0] >= INTRODUCE:
            self.voter_recovery.receive(peer, check(message))
            self.wake()
        else:
            super().receive(peer, message)

    def _tick(self, start_count: int) -> None:
        if start_count == self.start_count and not self.is_paused:
            self.voter_recovery.tick()
        super()._tick(start_count)

    def crash(self) -> None:
        super().crash()
        journal = self._open_journal(VoterStatus.NEW)
        self.voter_status = journal.logs[0].voter_status
        journal.close()

    def lose(self, what: str) -> None:
        """Destroys the state named by `what` (see `LOSSES`). The node must be down unless `what` is "running"."""
        if what == "running":
            self.history.clear()
            self.saved, self.synced = [], 0
            self.group.start_over()
            self.voter_recovery.lost()
            return
        if what in {"data", "both"}:
            self.saved, self.synced = [], 0
        if what == "data":
            self._find_gap()
        else:
            shutil.rmtree(self.path, ignore_errors=True)
            self.voter_status = VoterStatus.STRANGER

    @property
    def impaired(self) -> bool:
        if not self.up:
            return self.voter_status is not VoterStatus.VOTER
        return not (self.group.votes and self.group.log.state_durable)  # until then, a crash would revoke its vote


class LossScenario:
    """A random scenario of writes, crashes, partitions and disk losses. Losses never impair more than a minority."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.rng = world.rng
        self.losses = 0
        self.written = 0

    def tell(self, steps: int) -> None:
        world, rng = self.world, self.rng
        world.drop, world.duplicate, world.reorder = rng.choice([(0, 0, 0), (0.05, 0.05, 0.1)])
        kinds = [self.write, self.write, self.crash, self.restart, self.partition, self.heal, self.trim, self.lose]
        for _ in range(steps):
            rng.choice(kinds)()
            world.supply_snapshots()
            world.run(rng.choice([0.01, 0.05, 0.3, 1.5]))

    def write(self) -> None:
        for leader in self.world.leaders_now():
            for _ in range(self.rng.randint(1, 20)):
                self.written += 1
                self.world.write(b"%d" % self.written, on=leader)

    def crash(self) -> None:
        node = self.rng.choice(list(self.world.nodes.values()))
        if node.up:
            node.crash()

    def restart(self) -> None:
        for node in self.world.nodes.values():
            if not node.up:
                node.start()

    def partition(self) -> None:
        names = list(self.world.names)
        self.rng.shuffle(names)
        at = self.rng.randint(1, len(names) - 1)
        self.world.partition("".join(names[:at]), "".join(names[at:]), notice=self.rng.random() < 0.5)

    def heal(self) -> None:
        self.world.heal()

    def trim(self) -> None:
        for node in self.world.nodes.values():
            if node.up and self.rng.random() < 0.5:
                node.trim()

    def lose(self) -> None:
        nodes = list(self.world.nodes.values())
        node = self.rng.choice(nodes)
        if sum(other.impaired for other in nodes if other is not node) >= (len(nodes) - 1) // 2:
            return
        what = self.rng.choice(LOSSES)
        if what == "running" and (not node.up or node.group.log.voter_status > VoterStatus.LEARNER):
            return
        if what != "running" and node.up:
            node.crash()
        node.lose(what)
        self.losses += 1
