"""A deterministic single-threaded cluster: Raft groups, journals and shard handles on a virtual clock, network and
disk.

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
from types import SimpleNamespace
from typing import Any

from respkv.cluster.codec import decode, encode
from respkv.cluster.timeofday import wall_ms
from respkv.cluster.topology import Shard
from respkv.fileio.disk import Disk
from respkv.keyspace.suspension import Suspender
from respkv.raft.chunking import LAST, LAST_HEAD_BYTES, PIECE
from respkv.raft.configuration import CONFIGURATION, UNKNOWN, Configuration, Indexed
from respkv.raft.group import Clock, Group, Timing
from respkv.raft.journal import Journal
from respkv.raft.messages import APPEND, EXTEND_TIMEOUT, SNAPSHOT_ACK
from respkv.raft.validation import check
from respkv.reply import RespError
from respkv.shard.handle import ShardHandle
from respkv.shard.pipeline.batcher import Caller
from respkv.shard.protocol.entry import columns_of, decode_entry
from respkv.shard.protocol.large_values import Slices, values_of
from respkv.shard.protocol.operations import REFUSED_OP
from respkv.shard.protocol.runs import LargePut, Puts
from respkv.shard.protocol.transaction import EXEC_OP, transaction_of
from respkv.shard.state.wait_queues import WaitQueues
from respkv.shard.state.watches import Watches
from respkv.storage.batch import Columns
from respkv.storage.cache import ReadCache
from respkv.storage.record import STRING, LargeRecord
from respkv.storage.record import encode as encode_record
from tests.sim.invariants import Broken
from tests.sim.seams import SortedNodes

TICK_S = 0.025
SEGMENT_BYTES = 1 << 14


class VolatileDisk(Disk):
    """A disk that buffers writes until they are synced. A crash may lose or tear any unsynced write."""

    def __init__(self) -> None:
        self.pending: dict[int, list[tuple[int, bytes]]] = {}

    def write(self, fd: int, data: bytes | memoryview, offset: int) -> None:
        self.pending.setdefault(fd, []).append((offset, bytes(data)))

    def sync(self, fd: int) -> None:
        for offset, data in self.pending.pop(fd, ()):
            super().write(fd, data, offset)

    def sync_dir(self, path: Path) -> None:
        """Does nothing, because directory entries are durable immediately in this model."""

    def close(self, fd: int) -> None:
        self.sync(fd)
        super().close(fd)

    def crash(self, rng: random.Random) -> None:
        """Keeps a random part of the unsynced writes and discards the rest."""
        for fd, writes in self.pending.items():
            for offset, data in writes:
                kept = rng.choice((0, 0, len(data), rng.randrange(len(data) + 1)))
                super().write(fd, data[:kept], offset)
        self.pending.clear()


class Recorder:
    """A stub state machine that records the keys of the applied writes in `ops`.

    Each command writes an empty record whose key is its first argument. A transaction writes one record per queued
    command.
    """

    get_plain = staticmethod(lambda slot, key: False)
    can_run = can_read = staticmethod(lambda args: True)
    next_timestamp_ms = staticmethod(wall_ms)

    def __init__(self, history: list[tuple[int, int, bytes]]) -> None:
        self.db = SimpleNamespace()
        self.suspender = Suspender()
        self.locks = SimpleNamespace(are_held=False)
        self.slot_epoch = 0
        self.watches = Watches()
        self.wait_queues = WaitQueues(0)
        self.cache = ReadCache(0)
        self.history = history
        self.ops: list[bytes] = []
        self.is_slow = False
        for _, _, command in history:
            if command[0] == 0:
                self.ops += columns_of(decode_entry(command).writes).keys
            elif command[0] == LAST:
                self.ops += columns_of(decode_entry(b"\0" + command[LAST_HEAD_BYTES:]).writes).keys

    def reset_leader_state(self) -> None:
        self.watches.clear()

    def run(self, now_ms: int, runs: list[Any], body: Any = (), may_stop: Any = None, admit: Any = None) -> Any:
        values = values_of(runs, body)
        written: list[tuple[bytes, bytes | LargeRecord]] = []
        replies = []
        for run in runs:
            if isinstance(run, Puts):
                written += [(key, _record(key)) for key in run.keys]
            elif isinstance(run, LargePut):
                written.append((run.key, LargeRecord(run.key, next(values))))
            else:
                for args in run.commands:
                    if args[0] == REFUSED_OP:
                        replies.append(RespError(args[1].decode()))
                        continue
                    written += [(key, _record(key)) for key in _written_by(args)]
                    replies.append(len(self.ops) + len(written))
                    if self.is_slow and may_stop(len(replies)):
                        return SimpleNamespace(
                            replies=replies, changes=_Written(written), slow=(), served=(), script_flushes=()
                        )
        return SimpleNamespace(replies=replies, changes=_Written(written), slow=(), served=(), script_flushes=())

    def apply(self, index: int, term: int, now_ms: int, columns: Columns, result: Any = None) -> None:
        self.ops += columns.keys

    @property
    def applied(self) -> int:
        return len(self.ops)

    def apply_noop(self, index: int, term: int) -> None: ...

    def read(self, args: list[bytes]) -> Any:
        return len(self.ops)

    def large_value(self, args: list[bytes]) -> None: ...

    def apply_in_slices(
        self, index: int, term: int, now_ms: int, columns: Columns, body: list[memoryview], result: Any = None
    ) -> Slices:
        """Applies a large entry after yielding twice."""
        assert sum(map(len, body)) == sum(columns.sizes)
        yield lambda: None
        yield lambda: None
        self.ops += columns.keys

    def due(self, limit: int) -> list[bytes]:
        return []


def _record(key: bytes) -> bytes:
    return encode_record(STRING, 0, key, b"")


def _written_by(args: list[bytes]) -> list[bytes]:
    if args[0] == EXEC_OP:
        return [b"".join(each) for each in transaction_of(args).commands]
    return [] if args[0] == b"READ" else [args[1]]


class _Written:
    """A stub for `respkv.keyspace.db.Changes` and its batch."""

    def __init__(self, records: list[tuple[bytes, bytes | LargeRecord]]) -> None:
        self.batch = self
        self.value_bytes = sum(len(record) for _, record in records)
        self._records = records

    def columns(self) -> Columns:
        columns, records = self.in_parts()
        return columns._replace(records=b"".join(map(bytes, records)))

    def in_parts(self) -> tuple[Columns, list[bytes | LargeRecord]]:
        keys, records = [key for key, _ in self._records], [record for _, record in self._records]
        return Columns([0] * len(keys), keys, list(map(len, records)), b"", [0] * len(keys)), records


class Client(Caller):
    """A caller that submits several commands and records their replies."""

    __slots__ = ("_client", "answers", "ended", "ids", "invoked", "node", "ok", "ok_failed", "seen")

    def __init__(self, node: str, ids: list[bytes], client: Client | None = None) -> None:
        """Creates a caller. Pass an earlier caller as `client` to share its connection."""
        super().__init__(size=10 * len(ids))
        self._client = client or self
        self.node = node
        self.ids = ids
        self.answers: dict[int, Any] = {}
        self.ok_failed: RespError | None = None
        self.ended = 0

    @property
    def client(self) -> Client:
        return self._client

    def put(self, token: int, value: Any) -> None:
        if token in self.answers:
            raise Broken(f"{self.ids[token]!r} got two replies")
        self.answers[token] = value

    def fail(self, ok: bytes, error: RespError) -> None:
        self.ok_failed = error

    def done(self) -> None:
        self.ended += 1
        if self.ended > 1:
            raise Broken(f"{self.ids} ended twice")


class WorldNode:
    """A simulated node process. Only `path`, `disk` and `saved` survive a crash."""

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        self.path = world.root / name
        self.disk = VolatileDisk()
        self.saved: list[tuple[int, int, bytes]] = []
        self.start_count = 0
        self.up = False
        self.group: Group
        self.start()

    def start(self) -> None:
        world = self.world
        self.start_count += 1
        self.up = True
        self.scheduled = False
        self.history = list(self.saved)
        self.synced = len(self.saved)
        self.machine = Recorder(self.history if world.handles else [])
        self.handle: ShardHandle | None = None
        self.paused_until = 0.0
        self.is_paused = False
        self.kept: list[Callable[[], None]] = []
        self.journal = Journal.open(self.path, [0], segment_bytes=SEGMENT_BYTES, disk=self.disk)
        self.journal.sync_request = self._sync_requested
        shard_log = self.journal.logs[0]
        applied, applied_term = (self.history[-1][0], self.history[-1][1]) if self.history else (0, 0)
        if applied > shard_log.last_index or (applied and shard_log.term_at(applied) not in {None, applied_term}):
            shard_log.reset(applied, applied_term)
        self.group = Group(
            0,
            self.name,
            self.known_configuration(),
            shard_log,
            applied,
            apply=self._apply,
            apply_configuration=self._apply,
            apply_chunked=self._apply_chunked,
            send=self.send,
            wake=self.wake,
            role_changed=self._role_changed,
            timing=world.timing,
            eager=self.name == world.names[0],
            lease=world.lease,
        )
        self.group.core._SyncObj__otherNodes = SortedNodes(self.group.core._SyncObj__otherNodes)
        if world.handles:
            self.handle = ShardHandle(
                Shard(0, (), tuple(world.names)),
                self.name,
                self.group,
                self.machine,  # type: ignore[arg-type]
                send=self.send_checked,
                wake=self.wake,
                now=lambda: world.now,
            )
            self.handle.timeout_s = world.timeout_s
        for other in world.names:
            node = world.nodes.get(other)
            if node is not None and node is not self and node.up and world.linked(self.name, other):
                world.linked_up.add(frozenset((self.name, other)))
                self.group.connected(other)
                node.group.connected(self.name)
        start_count = self.start_count
        world.after(world.rng.random() * TICK_S, lambda: self._tick(start_count))
        self.wake()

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
        self.disk.crash(world.rng)
        self.journal._failed = True
        self.journal.close()
        self.disk.pending.clear()
        self.saved = self.history[: world.rng.randint(self.synced, len(self.history))]
        for other in world.nodes.values():
            if other is not self:
                world.unlink(self.name, other.name)

    def _apply(self, index: int, term: int, command: bytes) -> None:
        self.world.check_applied(self, index, term, command)
        self.history.append((index, term, command))
        if self.handle is not None:
            self.handle.applier.apply(index, term, command)

    def _apply_chunked(self, index: int, term: int, head: bytes, body: list[memoryview]) -> bool:
        assert self.handle is not None
        if not self.handle.applier.apply_chunked(index, term, head, body):
            return False
        command = self.group.log[index - self.group.log.base_index][0]
        self.world.check_applied(self, index, term, command)
        self.history.append((index, term, command))
        return True

    def _role_changed(self) -> None:
        if self.group.leader:
            self.world.check_elected(self)

    def send(self, peer: str, message: Any) -> None:
        self.world.post(self.name, peer, message)

    def send_checked(self, peer: str, message: Any) -> bool:
        if not self.world.has_link(self.name, peer):
            return False
        self.world.post(self.name, peer, message)
        return True

    def receive(self, peer: str, message: Any) -> None:
        if message[0] <= SNAPSHOT_ACK or message[0] == EXTEND_TIMEOUT:
            self.group.receive(peer, check(message))
        elif self.handle is not None:
            self.handle.receive(peer, message)
        self.wake()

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
        if self.handle is not None:
            self.handle.pump()
        else:
            self.group.pump()
        self.journal.flush()
        if self.handle is not None:
            self.handle.leader_role.apply_acknowledged()

    def _sync_requested(self, descriptors: tuple[int, ...], sequence: int) -> None:
        start_count = self.start_count

        def done() -> None:
            if self._held(start_count, done):
                return
            for descriptor in descriptors:
                self.disk.sync(descriptor)
            for shard_log in self.journal.sync_done(sequence):
                assert shard_log is self.group.log
                self.group.durable_advanced()

        self.world.after(self.world.sync_delay(), done)

    def _tick(self, start_count: int) -> None:
        if self._held(start_count, lambda: self._tick(start_count)):
            return
        self.group.tick()
        if self.handle is not None:
            self.handle.tick()
        self.world.after(TICK_S, lambda: self._tick(start_count))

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
        self.machine = Recorder(self.history if self.world.handles else [])
        index, term, _ = self.history[-1]
        if self.handle is not None:
            self.handle.use(self.machine)  # type: ignore[arg-type]
            self.handle.installed()
        self.group.installed(index, term, self.applied_configuration())


class World:
    """The simulated cluster with its clock and network."""

    def __init__(
        self,
        root: Path,
        size: int = 3,
        *,
        seed: int = 0,
        timing: Timing | None = None,
        lease: bool = True,
        handles: bool = False,
    ) -> None:
        self.root = root
        self.rng = random.Random(seed)
        random.seed(seed)  # PySyncObj draws its election timeouts from the global generator
        self.now = 1000.0
        self.timing = timing or Timing()
        self.lease = lease
        self.handles = handles
        self.timeout_s = 2.0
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
        self.nodes: dict[str, WorldNode] = {}
        Clock.now = staticmethod(lambda: self.now)
        for name in self.names:
            self.nodes[name] = self.make_node(name)

    def make_node(self, name: str) -> WorldNode:
        return WorldNode(self, name)

    def close(self) -> None:
        for node in self.nodes.values():
            if node.up:
                node.up = False
                node.start_count += 1
                node.journal._failed = True
                node.disk.pending.clear()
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
        unreliable = (
            message[0] <= SNAPSHOT_ACK
        )  # harsher than a real link: Raft must tolerate this, shard handles need not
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
                if node.handle is not None:
                    node.handle.link_lost(peer)
                node.group.disconnected(peer)

    def relink(self, one: str, other: str) -> None:
        self.unlink(one, other)
        if self.nodes[one].up and self.nodes[other].up and self.linked(one, other):
            self.linked_up.add(frozenset((one, other)))
            self.nodes[one].group.connected(other)
            self.nodes[other].group.connected(one)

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


def writes(
    world: World, node: WorldNode, ids: list[bytes], *, plain: bool = False, behind: Client | None = None
) -> Client:
    """Submits one write per id through `node`. With `behind`, the writes follow that caller's on its connection."""
    client = Client(node.name, ids, behind)
    handle = node.handle
    assert handle is not None
    if plain:
        handle.batcher.join(client)
        for key in ids:
            handle.batcher.put(0, key, b"v")
    else:
        for token, name in enumerate(ids):
            handle.write(client, token, [b"ADD", name])
    return client


def reads(node: WorldNode, count: int = 1) -> Client:
    """Submits `count` reads through `node`. Each returns the number of writes applied so far."""
    client = Client(node.name, [b"read"] * count)
    assert node.handle is not None
    client.pending += 1
    for token in range(count):
        node.handle.read(client, token, [b"READ"])
    client.pending -= 1
    if client.pending == 0:
        client.done()
    return client


__all__ = ["Broken", "Client", "World", "WorldNode", "reads", "writes"]
