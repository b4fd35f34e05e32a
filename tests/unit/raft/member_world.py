"""Extends `world` with nodes that lose their stored state and rejoin, and with membership changes."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from respkv.raft.configuration import CONFIGURATION, UNKNOWN, Configuration, Indexed
from respkv.raft.identity import Identity
from respkv.raft.journal_reader import read_logs
from respkv.raft.log import VoterStatus
from respkv.raft.messages import DISMISSAL, INTRODUCE, INTRODUCED, INVITATION, Invitation
from respkv.raft.rejoin import VoterRecovery
from respkv.raft.validation import check
from respkv.shard.replica.membership import Membership, prepare_start
from respkv.shard.replica.replacement import able_successors
from tests.unit.raft.world import World, WorldNode

LOSSES = ("journal", "data", "both", "running")


class StateLossNode(WorldNode):
    """A simulated node that can lose its journal, its data or both while down, or its data while running."""

    repairs = 0

    @property
    def status_if_new(self) -> VoterStatus:
        return VoterStatus.STRANGER if self.saved else VoterStatus.NEW

    def open_journal(self) -> None:
        """Handles missing data like a real node: gives up the vote if the journal cannot rebuild the data."""
        super().open_journal(self.status_if_new)
        self.identity = Identity(self.path, self.disk)
        shard_log = self.journal.logs[0]
        if not self.saved and shard_log.base_index > 1:
            shard_log.lose()
            shard_log.set_voter_status(max(shard_log.voter_status, VoterStatus.LEARNER))
            self.journal.flush_and_wait()

    def open_replica(self) -> None:
        super().open_replica()
        self.recovery = VoterRecovery(self.group, self.identity, send=self.send, repaired=self._repaired)

    def _repaired(self) -> None:
        self.repairs += 1

    def receive(self, peer: str, fields: Any) -> None:
        if fields[0] in {INTRODUCE, INTRODUCED}:
            self.recovery.receive(peer, check(fields))
            self.wake()
        else:
            super().receive(peer, fields)

    def link_up(self, peer: str) -> None:
        super().link_up(peer)
        if peer in self.group.nodes:
            self.recovery.introduce(peer)

    def link_down(self, peer: str) -> None:
        super().link_down(peer)
        self.recovery.link_down(peer)

    def tick(self) -> None:
        self.recovery.tick()
        super().tick()

    def lose(self, what: str) -> None:
        """Destroys the state named by `what` (see `LOSSES`). Crashes the node first, unless `what` is "running"."""
        if what == "running":
            self.history.clear()
            self.group.start_over()
            self.recovery.lost()
        elif self.up:
            self.crash()
        if what != "journal":
            self.saved, self.synced = [], 0
        if what in {"journal", "both"}:
            self.disk.install({})

    @property
    def is_impaired(self) -> bool:
        """Whether the replica may not vote, or could not after a restart."""
        if self.up:
            return not (self.group.votes and self.group.log.state_durable)
        if not any(self.path.iterdir()):
            return True
        shard_log = read_logs(self.path)[0][0]
        return shard_log.voter_status is not VoterStatus.VOTER or (not self.saved and shard_log.base_index > 1)


class MemberNode(StateLossNode):
    """A simulated node that gains and loses its replica as its copy of the map (`target`, `epoch`) demands.

    That copy survives a crash. A node without a replica keeps a Raft group, because the world expects one, but it is a
    stranger that gets no messages.
    """

    world: ChangingWorld

    def __init__(self, world: ChangingWorld, name: str) -> None:
        self.target, self.epoch = world.founders, 1
        self.has_replica = name in world.founders
        self.removed_at = 0
        self.is_suspended = False
        self._invitation: Invitation | None = None
        super().__init__(world, name)

    @property
    def status_if_new(self) -> VoterStatus:
        if not self.has_replica:
            return VoterStatus.STRANGER
        return VoterStatus.VOTER if self.target == self.name else VoterStatus.NEW

    def open_replica(self) -> None:
        super().open_replica()
        self.membership = Membership(
            self.group,
            self.recovery,
            self.identity,
            send=self.send,
            must_defer=lambda: self.is_suspended,
            copied=lambda _: (0, 0),
            is_repair_source=lambda _: False,
            why_unverified=lambda _: "",
        )
        self.membership.follow(tuple(self.target), self.epoch)
        if self._invitation is not None:
            self.recovery.on_invitation(self._invitation)
        self._invitation = None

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
        if self.has_replica:
            super().send(peer, message)

    def receive(self, peer: str, fields: Any) -> None:
        message = check(fields)
        if not self.has_replica:
            if message.kind == INVITATION and self.epoch > 1 and message.index > self.removed_at:
                self._replace_replica(message)
        elif message.kind == INVITATION:
            self.membership.on_invitation(peer, message)
        elif message.kind == DISMISSAL:
            self.membership.on_dismissal(message)
        else:
            super().receive(peer, fields)
            if message.kind == INTRODUCE:
                self.membership.dismiss_if_removed(peer)
        self.wake()

    def tick(self) -> None:
        if self.has_replica:
            super().tick()
            self.membership.tick()
            if self.membership.must_leave and (able := able_successors(self.group)):
                self.group.transfer(able[0])
            self.wake()
            if self.membership.is_removed:
                self.removed_at = self.group.committed_configuration_index
                self._replace_replica(None)

    def install_from(self, other: WorldNode) -> None:
        if self.group.log.voter_status <= VoterStatus.LEARNER:
            super().install_from(other)

    def wipe(self, *, has_map: bool = True) -> None:
        """Crashes the node and empties its disk. Without `has_map`, it next starts from the founding configuration."""
        world = self.world
        self.lose("both")
        self.removed_at = 0
        self.target, self.epoch = (world.target, world.epoch) if has_map else (world.founders, 1)
        self.has_replica = self.epoch == 1 and self.name in world.founders
        world.impaired.add(self.name)

    def corrupt(self) -> None:
        """Makes the running replica lose its data and entries, but not its term."""
        self.lose("running")
        self.flush()
        for descriptor in self.journal.start_sync():
            self.disk.sync(descriptor)
        self.world.impaired.add(self.name)


class ChangingWorld(World):
    """A world of `size` nodes, of which `founders` hold the shard at first.

    Attributes:
        impaired: the nodes that have lost state and are not known to have recovered.
    """

    nodes: dict[str, MemberNode]

    def __init__(self, root: Path, founders: str = "abc", size: int = 5, **options: Any) -> None:
        self.founders = self.target = founders
        self.epoch = 1
        self.impaired: set[str] = set()
        super().__init__(root, size, node_class=MemberNode, **options)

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


class Scenario:
    """The random actions that `LossScenario` and `ChangeScenario` share."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.rng = world.rng
        self.written = 0

    def play(self, actions: list[Any], steps: int) -> None:
        world, rng = self.world, self.rng
        world.drop, world.duplicate, world.reorder = rng.choice([(0, 0, 0), (0.05, 0.05, 0.1)])
        for _ in range(steps):
            rng.choice(actions)()
            world.supply_snapshots()
            world.run(rng.choice([0.01, 0.05, 0.3, 1.5]))

    def end_faults(self) -> None:
        self.world.drop = self.world.duplicate = self.world.reorder = 0.0
        self.world.heal()
        self.restart()

    def _running(self) -> list[MemberNode]:
        return [node for node in self.world.nodes.values() if node.up]

    def write(self) -> None:
        for leader in self.world.leaders_now():
            if leader.group.transferring is None:
                for _ in range(self.rng.randint(1, 10)):
                    self.written += 1
                    self.world.write(b"%d" % self.written, on=leader)

    def crash(self) -> None:
        if running := self._running():
            self.rng.choice(running).crash()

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


class LossScenario(Scenario):
    """A random schedule of writes, crashes, partitions and disk losses. Losses never impair more than a minority."""

    def run(self, steps: int) -> None:
        faults = [self.crash, self.partition, self.trim, self.lose]
        self.play([*faults, self.write, self.write, self.restart, self.world.heal], steps)

    def lose(self) -> None:
        nodes = list(self.world.nodes.values())
        node = self.rng.choice(nodes)
        if sum(other.is_impaired for other in nodes if other is not node) >= (len(nodes) - 1) // 2:
            return
        what = self.rng.choice(LOSSES)
        if what != "running" or (node.up and node.group.log.voter_status <= VoterStatus.LEARNER):
            node.lose(what)


class ChangeScenario(Scenario):
    """A random schedule of changes, writes, crashes, partitions and disk losses that a majority survives."""

    def run(self, steps: int) -> None:
        world, rng = self.world, self.rng
        world.complete()
        world.sync_s = rng.choice([world.sync_s, (0.005, 0.08)])
        faults = [self.crash, self.partition, self.trim, self.lose, self.lose, self.pause]
        progress = [self.write, self.write, self.retarget, self.gossip, self.gossip, self.restart, world.heal]
        self.play(faults + progress, steps)

    def finish(self) -> None:
        """Ends all faults and waits until the last change is complete and the replicas agree."""
        world = self.world
        self.end_faults()
        for node in world.nodes.values():
            node.follow()
        world.run(3)  # the slowest message arrives
        world.complete()
        world.supply_snapshots()  # a voter may need one although the change is complete
        index = world.write(b"last")
        world.run_until(lambda: all(world.nodes[name].group.applied >= index for name in world.target))

    def retarget(self) -> None:
        target = self.rng.sample(self.world.names, self.rng.choice([1, 2, 3, 3, 3, 4, 5]))
        self.world.retarget("".join(target), informed="")
        self.gossip()

    def gossip(self) -> None:
        for node in self._running():
            if self.rng.random() < 0.8:
                node.follow()

    def pause(self) -> None:
        for leader in self.world.leaders_now():
            leader.pause(self.rng.uniform(0.1, 3))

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
