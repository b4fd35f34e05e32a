"""A deterministic test bed for Raft alone: groups and their journals on a virtual clock, network and disk.

The state machine is the list of applied entries. Whatever involves clients belongs in `tests.sim`, which runs whole
nodes.

Time advances only while the `World` runs, by popping the earliest event from a heap. A node's loop iteration matches a
real node's: pump, send, flush the journal, and request a sync, which completes `sync_s` later. A crash can lose
unsynced journal writes and unsynced state machine updates.

These invariants are checked continuously, and a violation raises `Broken`: each term has at most one leader; replicas
apply the same entries; a new leader holds every committed entry; and while a lease is valid, no newer leader exists and
no replica has applied more than the lease holder.
"""

from __future__ import annotations

import heapq
import random
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from respkv.constants.tunables import Tunables
from respkv.peers.codec import decode, encode
from respkv.raft.chunking import PIECE
from respkv.raft.configuration import CONFIGURATION, UNKNOWN, Configuration, Indexed
from respkv.raft.group import Group
from respkv.raft.journal import Journal
from respkv.raft.log import VoterStatus
from respkv.raft.messages import ACK, APPEND, SNAPSHOT_ACK, Append
from respkv.raft.timing import Timing
from respkv.raft.validation import check
from respkv.system.clock import Clock
from tests.sim.checks.invariants import Broken
from tests.sim.replica import SortedNodes
from tests.support.fault_disk import PowerLossDisk
from tests.unit.raft.journals import PAGE_BYTES

TICK_S = 0.025
SEGMENT_BYTES = 1 << 14


class WorldNode:
    """A simulated node process. Only `path`, `disk` and `saved` survive a crash."""

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        self.path = world.root / name
        self.disk = PowerLossDisk(self.path, world.rng)
        self.saved: list[tuple[int, int, bytes]] = []
        self.start_count = 0
        self.up = False
        self.group: Group

    def start(self) -> None:
        world = self.world
        self.start_count += 1
        self.up = True
        self.scheduled = False
        self.history = list(self.saved)
        self.synced = len(self.saved)
        self.paused_until = 0.0
        self.is_paused = False
        self.kept: list[Callable[[], None]] = []
        self.open_journal()
        self.syncs = True  # false: frames are written, but not synced
        self.open_replica()
        for other in world.nodes.values():
            if other is not self and other.up and world.linked(self.name, other.name):
                world.link(self.name, other.name)
        world.after(world.rng.random() * TICK_S, partial(self._on_timer, self.start_count))
        self.wake()

    def open_journal(self, status_if_new: VoterStatus = VoterStatus.VOTER) -> None:
        self.journal = Journal.open(
            self.path,
            [0],
            segment_bytes=SEGMENT_BYTES,
            disk=self.disk,
            clock=self.world.clock,
            tunables=self.world.tunables,
            status_if_new=status_if_new,
        )

    def open_replica(self) -> None:
        world, shard_log = self.world, self.journal.logs[0]
        applied, applied_term = (self.history[-1][0], self.history[-1][1]) if self.history else (0, 0)
        if applied > shard_log.last_index or (applied and shard_log.term_at(applied) not in {None, applied_term}):
            shard_log.reset(applied, applied_term)
        self.group = Group(
            0,
            self.name,
            self.known_configuration(),
            shard_log,
            applied,
            callbacks=self,
            clock=world.clock,
            tunables=world.tunables,
            timing=world.timing,
            eager=self.name == world.names[0],
            lease=world.lease,
        )
        self.group.core._SyncObj__otherNodes = SortedNodes(self.group.core._SyncObj__otherNodes)

    def known_configuration(self) -> Indexed:
        """Returns the committed configuration with which the group starts."""
        return Indexed(0, Configuration.of(self.world.names))

    def applied_configuration(self) -> Indexed:
        for index, _, command in reversed(self.history):
            if command[0] == CONFIGURATION:
                return Indexed(index, Configuration.from_entry(command))
        return UNKNOWN

    def pause(self, seconds: float) -> None:
        """Freezes the process for `seconds`. Its events are deferred until it resumes."""
        self.paused_until = max(self.paused_until, self.world.now + seconds)
        self.is_paused = True
        self.world.at(self.paused_until, partial(self._resume_after_pause, self.start_count))

    def _resume_after_pause(self, start_count: int) -> None:
        if start_count == self.start_count and self.paused_until <= self.world.now:
            self.is_paused = False
            kept, self.kept = self.kept, []
            for action in kept:
                action()

    def crash(self) -> None:
        world = self.world
        self.up = False
        self.start_count += 1
        self.journal._failed = True
        self.journal.close()
        self.disk.lose_power()
        self.saved = self.history[: world.rng.randint(self.synced, len(self.history))]
        for other in world.nodes.values():
            if other is not self:
                world.unlink(self.name, other.name)

    def apply(self, index: int, term: int, command: bytes) -> None:
        self.world.check_applied(self, index, term, command)
        self.history.append((index, term, command))

    apply_configuration = apply

    def may_apply(self, index: int) -> bool:
        return True

    def leader_synced(self) -> None:
        pass

    def members_changed(self) -> None:
        pass

    def role_changed(self) -> None:
        if self.group.leader:
            self.world.check_elected(self)

    def send(self, peer: str, message: Any) -> None:
        self.world.post(self.name, peer, message)

    def receive(self, peer: str, fields: Any) -> None:
        self.group.receive(peer, check(fields))
        self.wake()

    def link_up(self, peer: str) -> None:
        self.group.connected(peer)

    def link_down(self, peer: str) -> None:
        self.group.disconnected(peer)

    def wake(self) -> None:
        if not self.scheduled and self.up:
            self.scheduled = True
            start_count = self.start_count
            self.world.after(0.0, lambda: self._iterate(start_count))

    def _held(self, start_count: int, action: Callable[[], None]) -> bool:
        """Returns whether to skip `action`: it is dropped after a crash and deferred while the process is paused."""
        if start_count != self.start_count:
            return True
        if self.is_paused:
            self.kept.append(action)
        return self.is_paused

    def _iterate(self, start_count: int) -> None:
        if self._held(start_count, lambda: self._iterate(start_count)):
            return
        self.scheduled = False
        self.iterate()

    def iterate(self) -> None:
        if self.group.leader:
            self.group.move_commit()
        self.group.apply_committed()
        self.group.feed()
        self.flush()

    def flush(self) -> None:
        if not (self.journal.flush() and self.syncs):
            return
        descriptors, sequence, start_count = self.journal.start_sync(), self.journal.sequence, self.start_count

        def done() -> None:
            if self._held(start_count, done):
                return
            for descriptor in descriptors:
                self.disk.sync(descriptor)
            for shard_log in self.journal.sync_done(sequence):
                assert shard_log is self.group.log
                self.group.durable_advanced()

        self.world.after(self.world.sync_delay(), done)

    def _on_timer(self, start_count: int) -> None:
        again = partial(self._on_timer, start_count)
        if not self._held(start_count, again):
            self.tick()
            self.world.after(TICK_S, again)

    def tick(self) -> None:
        self.group.tick()

    def trim(self) -> None:
        """Mimics replica maintenance: syncs the data, then trims the journal up to a random applied index."""
        self.synced = len(self.history)
        if self.history:
            self.saved = list(self.history)
            index = self.world.rng.randint(self.group.log.base_index, self.history[-1][0])
            self.group.log.trim(index)
            self.wake()
        self.journal.release()

    def install_from(self, other: WorldNode) -> None:
        """Installs a snapshot of `other` instantly."""
        if not other.history or other.history[-1][0] <= self.group.applied:
            return
        self.history[:] = other.history
        self.saved = list(self.history)
        self.synced = len(self.history)
        index, term, _ = self.history[-1]
        self.group.installed(index, term, self.applied_configuration())


class World:
    """The simulated cluster with its clock and network. Further keyword arguments are tunables."""

    def __init__(
        self,
        root: Path,
        size: int = 3,
        *,
        seed: int = 0,
        lease: bool = True,
        node_class: type[WorldNode] = WorldNode,
        **tunables: Any,
    ) -> None:
        self.root = root
        self.rng = random.Random(seed)
        random.seed(seed)  # PySyncObj draws its election timeouts from the global generator
        self.now = 1000.0
        self.clock = Clock(lambda: self.now, lambda: self.now)
        self.tunables = Tunables(journal_page_bytes=PAGE_BYTES, **tunables)
        self.timing = Timing()
        self.lease = lease
        self.latency = (0.0005, 0.003)
        self.sync_s = (0.0005, 0.004)
        self.drop = self.duplicate = self.reorder = 0.0
        self.cut: set[frozenset[str]] = set()
        self.intercept: Callable[[str, str, Any], bool] = lambda source, target, message: True
        self.sent: list[tuple[str, str, Any]] = []
        self.record = False
        self.names = "abcdefg"[:size]
        self.leaders: dict[int, str] = {}
        self.committed: dict[int, tuple[int, bytes]] = {}
        self.committed_in: dict[int, int] = {}
        self.linked_up: set[frozenset[str]] = set()
        self._link_numbers: Counter[frozenset[str]] = Counter()
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._count = 0
        self._last_arrival: dict[tuple[str, str], float] = {}
        self.nodes = {name: node_class(self, name) for name in self.names}
        for node in self.nodes.values():
            node.start()

    def close(self) -> None:
        for node in self.nodes.values():
            if node.up:
                node.up = False
                node.start_count += 1
                node.journal._failed = True
                node.journal.close()

    # -- time

    def after(self, delay: float, action: Callable[[], None]) -> None:
        self.at(self.now + delay, action)

    def at(self, time: float, action: Callable[[], None]) -> None:
        """Schedules `action`. Actions that are due at the same time run in the order in which they were scheduled."""
        self._count += 1
        heapq.heappush(self._events, (time, self._count, action))

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while self._events and self._events[0][0] <= end:
            self.now, _, action = heapq.heappop(self._events)
            action()
            self.check_lease()
        self.now = end

    def run_until(self, condition: Callable[[], bool], seconds: float = 10.0) -> None:
        end = self.now + seconds
        while not condition():
            if not self._events or self._events[0][0] > end:
                raise AssertionError("the condition did not hold before the deadline")
            self.now, _, action = heapq.heappop(self._events)
            action()
            self.check_lease()

    def sync_delay(self) -> float:
        return self.rng.uniform(*self.sync_s)

    # -- the network

    def linked(self, one: str, other: str) -> bool:
        return frozenset((one, other)) not in self.cut

    def has_link(self, one: str, other: str) -> bool:
        return frozenset((one, other)) in self.linked_up

    def post(self, source: str, target: str, message: Any) -> None:
        if self.record:
            self.sent.append((source, target, message))
        if not self.has_link(source, target) or not self.intercept(source, target, message):
            return
        payload = encode(message)
        rng = self.rng
        unreliable = message[0] <= SNAPSHOT_ACK  # harsher than a real link, but Raft must tolerate it
        for _ in range(1 + (unreliable and rng.random() < self.duplicate)):
            if unreliable and rng.random() < self.drop:
                continue
            arrival = self.now + rng.uniform(*self.latency)
            if not (unreliable and rng.random() < self.reorder):
                arrival = max(arrival, self._last_arrival.get((source, target), 0.0))
                self._last_arrival[source, target] = arrival
            elif rng.random() < 0.3:
                arrival += rng.random() * 2
            receiver = self.nodes[target]
            link = self._link_numbers[frozenset((source, target))]
            self.at(arrival, partial(self._deliver, source, receiver, receiver.start_count, link, payload))

    def _deliver(self, source: str, receiver: WorldNode, start_count: int, link: int, payload: bytes) -> None:
        if receiver._held(start_count, partial(self._deliver, source, receiver, start_count, link, payload)):
            return
        pair = frozenset((source, receiver.name))
        if receiver.up and pair not in self.cut and self._link_numbers[pair] == link:
            receiver.receive(source, decode(payload))

    def partition(self, *groups: str, notice: bool = True) -> None:
        """Lets only nodes in the same group communicate. With `notice`, nodes detect the broken links."""
        for one in self.names:
            for other in self.names:
                if one < other:
                    together = any(one in group and other in group for group in groups)
                    pair = frozenset((one, other))
                    if together and pair in self.cut:
                        self.cut.discard(pair)
                        self.relink(one, other)
                    elif not together and pair not in self.cut:
                        self.cut.add(pair)
                        if notice:
                            self.unlink(one, other)

    def heal(self) -> None:
        self.partition(self.names)

    def isolate(self, name: str, *, notice: bool = True) -> None:
        self.partition(name, "".join(other for other in self.names if other != name), notice=notice)

    def unlink(self, one: str, other: str) -> None:
        if frozenset((one, other)) not in self.linked_up:
            return
        self.linked_up.discard(frozenset((one, other)))
        self._link_numbers[frozenset((one, other))] += 1  # drops the messages in flight
        for node, peer in ((self.nodes[one], other), (self.nodes[other], one)):
            if node.up:
                node.link_down(peer)

    def relink(self, one: str, other: str) -> None:
        self.unlink(one, other)
        if self.nodes[one].up and self.nodes[other].up and self.linked(one, other):
            self.link(one, other)

    def link(self, one: str, other: str) -> None:
        self.linked_up.add(frozenset((one, other)))
        self.nodes[one].link_up(other)
        self.nodes[other].link_up(one)

    # -- roles

    def leaders_now(self) -> list[WorldNode]:
        return [node for node in self.nodes.values() if node.up and node.group.leader]

    def leader(self) -> WorldNode:
        """Waits until a leader can serve reads, and returns the leader with the highest term."""
        self.run_until(lambda: any(node.group.readable for node in self.leaders_now()))
        return max(self.leaders_now(), key=lambda node: node.group.term)

    def followers(self) -> list[WorldNode]:
        leader = self.leader()
        return [node for node in self.nodes.values() if node is not leader]

    def write(self, *commands: bytes, on: WorldNode | None = None) -> int:
        """Proposes entries on the leader; returns the last one's index."""
        node = on or self.leader()
        index = 0
        for command in commands:
            index = node.group.propose(b"\0" + command)
        node.wake()
        return index

    def settle(self, seconds: float = 2.0) -> None:
        self.run(seconds)

    # -- invariants

    def check_applied(self, node: WorldNode, index: int, term: int, command: bytes) -> None:
        known = self.committed.setdefault(index, (term, bytes(command)))
        self.committed_in.setdefault(index, node.group.term)
        if known != (term, command):
            raise Broken(f"{node.name} applies {(term, command)} at {index}, another replica {known}")
        last = node.history[-1][0] if node.history else 1
        shard_log = node.group.log
        between = shard_log[last + 1 - shard_log.base_index : index - shard_log.base_index]
        if index != 2 and not (index > last and all(entry[0][0] == PIECE for entry in between)):
            raise Broken(f"{node.name} applies {index} after {last}")

    def check_elected(self, node: WorldNode) -> None:
        term = node.group.term
        if self.leaders.setdefault(term, node.name) != node.name:
            raise Broken(f"term {term} has the leaders {self.leaders[term]} and {node.name}")
        shard_log = node.group.log
        for index, (entry_term, _) in self.committed.items():
            if self.committed_in[index] >= term:
                continue
            if index > shard_log.base_index and shard_log.term_at(index) != entry_term:
                raise Broken(f"leader {node.name} of term {term} lacks the committed entry {index}")

    def supply_snapshots(self) -> None:
        """Instantly installs the snapshots that replica maintenance would send to lagging followers."""
        for leader in self.leaders_now():
            for name in list(leader.group.needs_snapshot):
                if self.nodes[name].up and self.has_link(leader.name, name):
                    self.nodes[name].install_from(leader)

    def check_lease(self) -> None:
        holders = [node for node in self.leaders_now() if node.group.lease_until > self.now]
        if not holders:
            return
        if len(holders) > 1:
            raise Broken(f"{[node.name for node in holders]} hold a lease at the same time")
        holder = holders[0]
        applied = holder.group.applied
        for node in self.nodes.values():
            if node.up and node.group.applied > applied:
                raise Broken(f"{node.name} has applied {node.group.applied}, the lease's holder only {applied}")
            if node.up and node.group.leader and node.group.term > holder.group.term:
                raise Broken(f"{node.name} leads while {holder.name} has a lease")

    def appends(self) -> Iterator[tuple[str, str, Any]]:
        """Returns the recorded `APPEND` messages that carried entries."""
        return (item for item in self.sent if item[2][0] == APPEND and item[2][7])


def applied(node: WorldNode) -> list[bytes]:
    return [command[1:] for _, _, command in node.history if command[0] == 0]


def last_ack(world: World, source: str) -> Any:
    return [message for sender, _, message in world.sent if sender == source and message[0] == ACK][-1]


def append(world: World, leader: WorldNode, prev: tuple[int, int], entries: list[Any], commit: int = 0) -> Any:
    return Append(APPEND, 0, leader.group.term, commit, *prev, world.now, entries)
