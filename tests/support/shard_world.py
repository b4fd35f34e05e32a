"""A deterministic in-process cluster of several shards, with real Raft groups, storage and cross-shard transactions.

It has no server layer. The test routes commands, and plays the part of the coordinator of slot migrations. Monotonic
time advances with each step, and the time of day only when the test changes `now_ms`.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import respkv.commands  # noqa: F401  (fills the table)
from respkv.cluster.codec import decode, encode
from respkv.cluster.slots import SLOTS
from respkv.cluster.topology import Shard
from respkv.commands.core.table import resolve
from respkv.fileio.disk import Disk
from respkv.keyspace.system import CLUSTER_MAP, NONE, SystemRecord
from respkv.raft.configuration import Configuration, Indexed
from respkv.raft.group import Clock, Group, Timing
from respkv.raft.journal import Journal
from respkv.raft.messages import EXTEND_TIMEOUT, SNAPSHOT_ACK
from respkv.raft.validation import check
from respkv.reply import RespError
from respkv.shard.cross_shard.messages import SHAPES
from respkv.shard.cross_shard.ownership import Ownership
from respkv.shard.cross_shard.service import CrossShard
from respkv.shard.handle import ShardHandle
from respkv.shard.migration.handover import Handover, hand_over
from respkv.shard.migration.mover import Move, Mover, Phase, Status
from respkv.shard.pipeline.batcher import SingleCaller
from respkv.shard.protocol.cross_shard import CROSS_OP, shard_unavailable
from respkv.shard.protocol.operations import system_op
from respkv.shard.protocol.runs import sent_by
from respkv.shard.protocol.transaction import exec_args
from respkv.shard.state.machine import Machine
from respkv.storage.engine import Engine
from tests.sim.seams import SortedNodes
from tests.support.engines import open_test_engine
from tests.support.one_leader import T

SHARDS = 3
STEP_S = 0.005
STEPS_PER_TICK = 20


class _UnsyncedDisk(Disk):
    def sync(self, fd: int) -> None: ...

    def sync_dir(self, path: Path) -> None: ...


class ShardNode:
    """One process, with a replica of every shard."""

    def __init__(self, world: ShardWorld, name: str) -> None:
        self.world, self.name, self.is_up, self.is_awake = world, name, True, True
        self.handles: list[ShardHandle] = []
        self.groups: list[Group] = []
        self.machines: list[Machine] = []
        self._unsynced: list[int] = []
        path, disk = world.root / name, _UnsyncedDisk()
        self.journal = Journal.open(path / "journal", list(range(SHARDS)), segment_bytes=1 << 20, disk=disk)
        self.journal.sync_request = lambda _descriptors, sequence: self._unsynced.append(sequence)
        for shard in range(SHARDS):
            self._add_replica(
                shard, open_test_engine(path / str(shard), segment_bytes=1 << 20, disk=disk, cache_bytes=1 << 16)
            )
        self.cross_shard = CrossShard(name, self.handles, world.ownership, self._send, lambda _node: True)
        for shard, machine in enumerate(self.machines):
            machine.settings.cross_shard = self.cross_shard.hooks_for(shard)
        self.movers = [Mover(handle, self.handles.__getitem__) for handle in self.handles]
        self.adopt_map()

    def adopt_map(self) -> None:
        """Makes this node's later requests carry the slot epochs of the world's map."""
        for handle, slot_epoch in zip(self.handles, self.world.slot_epochs, strict=True):
            handle.route(slot_epoch)

    def _add_replica(self, shard: int, engine: Engine) -> None:
        names = self.world.names
        machine = Machine(engine, lambda: self.world.now_ms + self.world.skew_ms[shard])
        group = Group(
            shard,
            self.name,
            Indexed(0, Configuration.of(names)),
            self.journal.logs[shard],
            engine.applied,
            apply=partial(self._apply, shard),
            apply_configuration=partial(self._apply, shard),
            apply_chunked=partial(self._apply_chunked, shard),
            send=self._send,
            wake=self._wake,
            role_changed=self._wake,
            timing=Timing(),
            eager=self.name == names[shard % len(names)],
            lease=True,
        )
        group.core._SyncObj__otherNodes = SortedNodes(group.core._SyncObj__otherNodes)
        handle = ShardHandle(
            Shard(shard, (), tuple(names)), self.name, group, machine, send=self._send, wake=self._wake, now=Clock.now
        )
        machine.settings.restriction = lambda: handle.resource_restriction
        self.handles.append(handle)
        self.groups.append(group)
        self.machines.append(machine)

    def _apply(self, shard: int, *entry: Any) -> None:
        self.handles[shard].applier.apply(*entry)

    def _apply_chunked(self, shard: int, *entry: Any) -> bool:
        return self.handles[shard].applier.apply_chunked(*entry)

    def _wake(self) -> None:
        self.is_awake = True

    def _send(self, peer: str, message: Any) -> bool:
        if self.is_up:
            self.world.messages.append((self.name, peer, encode(message)))
        return self.is_up

    def receive(self, peer: str, message: Any) -> None:
        if message[0] <= SNAPSHOT_ACK or message[0] == EXTEND_TIMEOUT:
            self.groups[message[1]].receive(peer, check(message))
        elif message[0] in SHAPES:
            self.cross_shard.receive(peer, message)
        else:
            self.handles[message[1]].receive(peer, message)
        self._wake()

    def step(self, number: int) -> None:
        while self._unsynced:
            self.journal.sync_done(self._unsynced.pop(0))
            for group in self.groups:
                group.durable_advanced()
            self._wake()
        if number % (STEPS_PER_TICK // 4) == 0:
            for each in (*self.groups, *self.handles):
                each.tick()
        if number % STEPS_PER_TICK == 0:
            self.cross_shard.tick()
            for mover in self.movers if self.world.are_movers_running else ():
                mover.follow(self.world.move, self.world.ended_id)
                mover.tick()
        if self.is_awake:
            self.is_awake = False
            for handle in self.handles:
                handle.pump()
            self.journal.flush()
            for handle in self.handles:
                handle.leader_role.apply_acknowledged()

    def link_down(self, peer: str) -> None:
        for handle, group in zip(self.handles, self.groups, strict=True):
            handle.link_lost(peer)
            group.disconnected(peer)
        self.cross_shard.link_down(peer)

    def link_up(self, peer: str) -> None:
        for group in self.groups:
            group.connected(peer)

    def close(self) -> None:
        self.is_up = False
        for handle, mover, machine in zip(self.handles, self.movers, self.machines, strict=True):
            handle.leader_role.abandon_run()
            mover.close()
            machine.engine.close()
        self.journal.close()


class ShardWorld:
    """`size` nodes with `SHARDS` shards. Shard `owner` owns all slots at first.

    Attributes:
        move, ended_id: what the cluster map says about migrations.
        skew_ms: the error of each shard's time of day.
    """

    def __init__(self, root: Path, size: int, owner: int) -> None:
        self.root, self.names = root, "abc"[:size]
        self.steps = 0
        self.now_ms = T
        self.skew_ms = [0] * SHARDS
        self.owners = [owner] * SLOTS
        self.slot_epochs = [0] * SHARDS
        self.ownership = Ownership(self.owners, tuple(range(SHARDS)))
        self.move: Move | None = None
        self.ended_id = self.revision = 0
        self.are_movers_running = True
        self.messages: list[tuple[str, str, bytes]] = []
        self.nodes: dict[str, ShardNode] = {}

    # -- nodes and time

    def start(self, name: str) -> None:
        node = self.nodes[name] = ShardNode(self, name)
        for other in self.nodes.values():
            if other is not node:
                node.link_up(other.name)
                other.link_up(name)

    def restart(self, name: str) -> None:
        """Replaces a node's process. Its messages in flight are lost."""
        self.nodes[name].close()
        self.messages = [message for message in self.messages if name not in message[:2]]
        for other in self.nodes.values():
            if other.is_up:
                other.link_down(name)
        self.start(name)

    def step(self, count: int = 1) -> None:
        for _ in range(count):
            self.steps += 1
            messages, self.messages = self.messages, []
            for source, target, payload in messages:
                self.nodes[target].receive(source, decode(payload))
            for node in self.nodes.values():
                node.step(self.steps)

    def until(self, condition: Callable[[], Any]) -> Any:
        for _ in range(20_000):
            if found := condition():
                return found
            self.step()
        raise AssertionError(f"the condition was never met; {self.status()}")

    def leader(self, shard: int) -> ShardNode:
        """Waits until the shard has a leader that has applied an entry of the newest term."""

        def find() -> ShardNode | None:
            term = max(node.groups[shard].term for node in self.nodes.values())
            groups = ((node, node.groups[shard]) for node in self.nodes.values())
            return next((node for node, group in groups if group.readable and group.term == term), None)

        return self.until(find)

    def machine(self, shard: int) -> Machine:
        return self.leader(shard).machines[shard]

    # -- commands

    def submit(self, shard: int, args: list[bytes]) -> list[Any]:
        """Submits a command through the log, and returns the list that will receive its reply."""
        outcome: list[Any] = []
        self.leader(shard).handles[shard].write(SingleCaller(None, outcome.append, outcome.append), 0, args)
        return outcome

    def on(self, shard: int, command: str | list[bytes], database: int = 0) -> Any:
        """Executes a command on one shard, whoever owns its keys."""
        args = command.encode().split() if isinstance(command, str) else command
        outcome = self.submit(shard, sent_by(database, b"", args))
        reply = self.until(lambda: outcome)[0]
        self.step()  # an entry may be applied after its acknowledgment
        return reply

    def __call__(self, command: str | list[bytes], database: int = 0) -> Any:
        """Executes a command on the shards that own its keys."""
        args = command.encode().split() if isinstance(command, str) else command
        shards = self.ownership.shards_of(resolve(args), args)
        if len(shards) == 1:
            return self.on(shards.pop(), args, database)
        transaction = exec_args([], [sent_by(database, b"", args)], CROSS_OP)
        while (reply := self.on(0, transaction)) == shard_unavailable():
            self.step(STEPS_PER_TICK)
        return reply if isinstance(reply, RespError) else reply[1][0]

    # -- migrations

    def begin(self, source: int, target: int, slots: frozenset[int]) -> Move:
        self.move = Move(self.ended_id + 1, source, target, slots)
        return self.move

    def cancel(self) -> None:
        assert self.move is not None
        self.ended_id = self.move.id

    def status(self) -> Status | None:
        movers = [mover for node in self.nodes.values() for mover in node.movers]
        for mover in movers:
            mover.follow(self.move, self.ended_id)
        return next(filter(None, (mover.status() for mover in movers)), None)

    def wait_for(self, phase: Phase) -> Status:
        return self.until(lambda: (status := self.status()) is not None and status.phase is phase and status)

    def start_handover(self) -> list[RespError | None]:
        """Starts the handover, and returns the list that will receive its outcome."""
        assert self.move is not None
        outcome: list[RespError | None] = []
        new_map = SystemRecord(self.revision + 1, b"after %d" % self.move.id)
        handover = Handover(self.move, 10 * self.move.id, self.revision, new_map)
        hand_over(self.leader(0).cross_shard.coordinator, handover, outcome.append)
        return outcome

    def try_handover(self) -> RespError | None:
        outcome = self.start_handover()
        error = self.until(lambda: outcome)[0]
        assert self.adopt_map() == (error is None)
        return error

    def adopt_map(self) -> bool:
        """Reads the map through shard 0's log, and routes by it. Returns whether it shows a new handover."""
        assert self.move is not None
        revision = self.on(0, system_op(CLUSTER_MAP, NONE.version, NONE))[0]
        is_new, self.revision = revision > self.revision, revision
        for slot in self.move.slots if is_new else ():
            self.owners[slot] = self.move.target
        if is_new:
            self.slot_epochs[self.move.source] = self.slot_epochs[self.move.target] = 10 * self.move.id
        for node in self.nodes.values():
            node.adopt_map()
        return is_new

    def end(self) -> None:
        """Waits until the keys are dropped, and removes the migration from the map."""
        assert self.move is not None
        self.wait_for(Phase.DONE)
        self.move, self.ended_id = None, self.move.id

    def migrate(self, source: int, target: int, slots: frozenset[int]) -> None:
        self.begin(source, target, slots)
        self.wait_for(Phase.READY)
        assert self.try_handover() is None
        self.end()


@contextmanager
def shard_world(root: Path, size: int = 1, owner: int = 1, seed: int = 0) -> Iterator[ShardWorld]:
    world, state = ShardWorld(root, size, owner), random.getstate()
    random.seed(seed)  # PySyncObj draws its election timeouts from the global generator
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Clock, "now", staticmethod(lambda: 1000 + world.steps * STEP_S))
        patch.setattr("respkv.shard.state.executor.SLOW_RUN_S", float("inf"))  # it is measured in real time
        try:
            for name in world.names:
                (root / name).mkdir(parents=True)
                world.start(name)
            for shard in range(SHARDS):
                world.leader(shard)
            yield world
        finally:
            for node in world.nodes.values():
                node.close()
            random.setstate(state)
