"""Extends `raft_world` with membership changes: nodes that gain and lose a replica and follow a map, as real ones do.

A node without a replica keeps a Raft group, because the world expects one, but it is a stranger that gets no messages.
"""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

from respkv.raft.configuration import CONFIGURATION, UNKNOWN, Configuration, Indexed
from respkv.raft.identity import Identity
from respkv.raft.journal import Journal
from respkv.raft.log import VoterStatus
from respkv.raft.messages import INTRODUCE, Dismissal, Introduce, Introduced, Invitation
from respkv.raft.rejoin import VoterRecovery
from respkv.raft.validation import check
from respkv.shard.replica.membership import Membership, prepare_start
from tests.support.raft_world import SEGMENT_BYTES, World, WorldNode


class MemberNode(WorldNode):
    """A simulated node with its own copy of the map (`target`, `epoch`), which survives a crash."""

    world: ChangingWorld

    def __init__(self, world: ChangingWorld, name: str) -> None:
        self.target, self.epoch = world.founders, 1
        self.has_replica = name in world.founders
        self.removed_at = 0
        self.is_suspended = False
        self._invitation: Invitation | None = None
        super().__init__(world, name)

    def start(self) -> None:
        if not self.path.exists():
            is_alone = self.has_replica and self.target == self.name
            status = VoterStatus.NEW if self.has_replica else VoterStatus.STRANGER
            self._open_journal(VoterStatus.VOTER if is_alone else status).close()
        self.identity = Identity(self.path, self.disk)
        super().start()
        self.recovery = VoterRecovery(self.group, self.identity, send=self.send)
        self.membership = Membership(
            self.group,
            self.recovery,
            self.identity,
            send=self.send,
            is_suspended=lambda: self.is_suspended,
            copied=lambda _: (0, 0),
        )
        self.membership.follow(tuple(self.target), self.epoch)
        if self._invitation is not None:
            self.recovery.on_invitation(self._invitation)
        self._invitation = None

    def _open_journal(self, status: VoterStatus = VoterStatus.STRANGER) -> Journal:
        return Journal.open(self.path, [0], segment_bytes=SEGMENT_BYTES, disk=self.disk, status_if_new=status)

    def known_configuration(self) -> Indexed:
        if not self.has_replica:
            return UNKNOWN
        founders = tuple(self.target) if self.epoch == 1 else None
        known, applied = (
            prepare_start(self.journal.logs[0], self.identity, founders, self._invitation),
            self.applied_configuration(),
        )
        return applied if applied.at > known.at else known

    def follow(self) -> None:
        """Adopts the world's map. An empty founder that sees its first change waits for an invitation instead."""
        was_founding, self.target, self.epoch = self.epoch == 1, self.world.target, self.world.epoch
        if not self.up:
            return
        self.membership.follow(tuple(self.target), self.epoch)
        if was_founding and self.epoch > 1 and not self.group.votes and self.group.log.last_index == 1:
            self._replace_replica(None)

    def _replace_replica(self, invitation: Invitation | None) -> None:
        """Creates an empty replica for `invitation`, or drops the replica, without closing a link. The term is kept."""
        self.group.log.lose()
        self.group.log.set_voter_status(VoterStatus.STRANGER)
        self.journal.close()
        self.saved, self.has_replica, self._invitation = [], invitation is not None, invitation
        self.start()

    def send(self, peer: str, message: Any) -> None:
        if self.has_replica and peer in self.world.nodes:
            super().send(peer, message)

    def receive(self, peer: str, fields: Any) -> None:
        message = check(fields)
        if not self.has_replica:
            if isinstance(message, Invitation) and self.epoch > 1 and message.index > self.removed_at:
                self._replace_replica(message)
        elif isinstance(message, Introduce | Introduced):
            self.recovery.receive(peer, message)
            if message.kind == INTRODUCE:
                self.membership.dismiss_if_removed(peer)
        elif isinstance(message, Invitation):
            self.membership.on_invitation(peer, message)
        elif isinstance(message, Dismissal):
            self.membership.on_dismissal(message)
        else:
            super().receive(peer, fields)
        self.wake()

    def _tick(self, start_count: int) -> None:
        if start_count == self.start_count and not self.is_paused and self.has_replica:
            for peer in [peer for peer in self.recovery.reports if not self.group.is_connected(peer)]:
                self.recovery.link_down(peer)
            self.recovery.tick()
            self.membership.tick()
            self.wake()
            if self.membership.is_removed:
                self.removed_at = self.group.committed_configuration_index
                self._replace_replica(None)
        super()._tick(start_count)

    def install_from(self, other: WorldNode) -> None:
        if self.group.log.voter_status <= VoterStatus.LEARNER:
            super().install_from(other)

    def wipe(self, *, has_map: bool = True) -> None:
        """Crashes the node and empties its disk. Without `has_map`, it next starts from the founding configuration."""
        world = self.world
        if self.up:
            self.crash()
        shutil.rmtree(self.path, ignore_errors=True)
        self.saved, self.removed_at = [], 0
        self.target, self.epoch = (world.target, world.epoch) if has_map else (world.founders, 1)
        self.has_replica = self.epoch == 1 and self.name in world.founders
        world.impaired.add(self.name)

    def corrupt(self) -> None:
        """Makes the running replica lose its data and entries, but not its term."""
        self.history.clear()
        self.saved, self.synced = [], 0
        self.group.start_over()
        self.recovery.lost()
        self.journal.flush()
        for descriptor in self.journal.start_sync():
            self.disk.sync(descriptor)
        self.world.impaired.add(self.name)


class ChangingWorld(World):
    """A world of `size` nodes, of which `founders` hold the shard at first.

    Attributes:
        impaired: the nodes that have lost state and are not known to have recovered.
    """

    nodes: dict[str, MemberNode]  # type: ignore[assignment]

    def __init__(self, root: Path, founders: str, size: int = 5, **options: Any) -> None:
        self.founders = self.target = founders
        self.epoch = 1
        self.impaired: set[str] = set()
        super().__init__(root, size, **options)

    def make_node(self, name: str) -> WorldNode:
        return MemberNode(self, name)

    def retarget(self, target: str, *, informed: str | None = None) -> None:
        """Starts a new epoch with these replicas, and gives the map to the `informed` nodes, by default all."""
        self.target, self.epoch = target, self.epoch + 1
        for name in self.names if informed is None else informed:
            self.nodes[name].follow()

    def holders(self) -> str:
        return "".join(name for name, node in self.nodes.items() if node.has_replica)

    def is_complete(self) -> bool:
        """Whether a leader has reached the target, and every running node holds a healthy replica or none."""
        running = [node for node in self.nodes.values() if node.up]
        return (
            any(node.group.readable and node.membership.progress().is_complete for node in running)
            and all(node.has_replica == (node.name in self.target) for node in running)
            and all(node.group.votes and node.membership.progress().is_complete for node in running if node.has_replica)
        )

    def complete(self, seconds: float = 30.0) -> None:
        """Runs, supplying snapshots, until `is_complete`."""
        end = self.now + seconds
        while not self.is_complete():
            assert self.now < end, [node.membership.progress() for node in self.nodes.values() if node.has_replica]
            self.run(0.05)
            self.supply_snapshots()

    def configurations(self) -> list[str]:
        """Returns the committed configurations in order, such as "abc+d", without repetitions."""
        found: list[str] = []
        for _, (_, command) in sorted(self.committed.items()):
            if command[0] == CONFIGURATION:
                each = Configuration.from_entry(command)
                text = "+".join(filter(None, ("".join(sorted(each.voters)), "".join(sorted(each.non_voters)))))
                if found[-1:] != [text]:
                    found.append(text)
        return found


class ChangeScenario:
    """A random schedule of changes, writes, crashes, partitions and disk losses that a majority survives."""

    def __init__(self, world: ChangingWorld) -> None:
        self.world = world
        self.rng = world.rng
        self.written = 0

    def run(self, steps: int) -> None:
        world, rng = self.world, self.rng
        world.complete()
        world.drop, world.duplicate, world.reorder = rng.choice([(0, 0, 0), (0.05, 0.05, 0.1)])
        world.sync_s = rng.choice([world.sync_s, (0.005, 0.08)])
        faults = [self.crash, self.partition, self.trim, self.lose, self.lose, self.pause]
        progress = [self.write, self.write, self.retarget, self.gossip, self.gossip, self.restart, world.heal]
        for _ in range(steps):
            rng.choice(faults + progress)()
            world.supply_snapshots()
            world.run(rng.choice([0.01, 0.05, 0.3, 1.0]))

    def finish(self) -> None:
        """Ends all faults and waits until the last change is complete and the replicas agree."""
        world = self.world
        world.drop = world.duplicate = world.reorder = 0.0
        world.heal()
        self.restart()
        for node in world.nodes.values():
            node.follow()
        world.run(3)  # the slowest message arrives
        world.complete()
        world.supply_snapshots()  # a voter may need one although the change is complete
        index = world.write(b"last")
        world.run_until(lambda: all(world.nodes[name].group.applied >= index for name in world.target))

    def _running(self) -> list[MemberNode]:
        return [node for node in self.world.nodes.values() if node.up]

    def write(self) -> None:
        for leader in self.world.leaders_now():
            if leader.group.transferring is None:
                for _ in range(self.rng.randint(1, 10)):
                    self.written += 1
                    self.world.write(b"%d" % self.written, on=leader)

    def retarget(self) -> None:
        target = self.rng.sample(self.world.names, self.rng.choice([1, 2, 3, 3, 3, 4, 5]))
        self.world.retarget("".join(target), informed="")
        self.gossip()

    def gossip(self) -> None:
        for node in self._running():
            if self.rng.random() < 0.8:
                node.follow()

    def crash(self) -> None:
        if running := self._running():
            self.rng.choice(running).crash()

    def pause(self) -> None:
        for leader in self.world.leaders_now():
            leader.pause(self.rng.uniform(0.1, 3))

    def restart(self) -> None:
        for node in self.world.nodes.values():
            if not node.up:
                node.start()

    def partition(self) -> None:
        names = self.rng.sample(self.world.names, len(self.world.names))
        at = self.rng.randint(1, len(names) - 1)
        self.world.partition("".join(names[:at]), "".join(names[at:]), notice=self.rng.random() < 0.5)

    def trim(self) -> None:
        for node in self._running():
            if self.rng.random() < 0.5:
                node.trim()

    def lose(self) -> None:
        node = self.rng.choice(list(self.world.nodes.values()))
        if not self._tolerates_loss_of(node.name):
            return
        if self.rng.random() < 0.7:
            # Without the map, a single founder would found the shard again; nothing in Raft can prevent that.
            node.wipe(has_map=len(self.world.founders) == 1 or self.rng.random() < 0.7)
        elif node.up and not node.is_paused and node.group.log.voter_status <= VoterStatus.LEARNER:
            node.corrupt()

    def _tolerates_loss_of(self, victim: str) -> bool:
        """Whether every configuration that may still be committed keeps a majority of intact voters."""
        world = self.world
        world.impaired -= {node.name for node in self._running() if node.group.votes and node.group.log.state_durable}
        groups = [node.group for node in world.nodes.values()]
        committed = max(groups, key=lambda group: group.committed_configuration_index)
        later = [
            group.configuration
            for group in groups
            if group.configuration_index >= committed.committed_configuration_index
        ]
        lost = world.impaired | {victim}
        possible = [committed.committed_configuration, *later]
        return all(2 * len(lost & each.voters.keys()) < len(each.voters) for each in possible if each.voters)
