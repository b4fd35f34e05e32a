"""A simulated node process: the real `NodeCore` on a simulated clock, disk and network.

Only the disk survives the end of the process. `kill` keeps everything that was written; with `power` it keeps only what
was durable. An error that respkv treats as fatal kills the process. A paused process does not run, and its events wait.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn

from respkv.cluster.map import NEWEST_VERSION, ClusterMap
from respkv.cluster.topology import Node, Topology
from respkv.config import Config
from respkv.config.live import Live
from respkv.config.tree import Cluster
from respkv.keyspace.collections.orphans import Orphans
from respkv.keyspace.digest import digest
from respkv.keyspace.system import INTENT_KEY, RECORDS_BUCKET
from respkv.node import startup
from respkv.node.core import MAINTENANCE_S, TICK_S, DataDirectory, Environment, NodeCore
from respkv.node.identity import manifest
from respkv.node.journal_sync import INTERVAL_S, SyncDone
from respkv.peers.link import Counts
from respkv.peers.messages import GATE_KINDS, PING, Ping, parse_ping
from respkv.peers.peers import Gate
from respkv.raft.journal import Journal
from respkv.reply import RespError
from respkv.server.server import Server
from respkv.shard.replica.repair import QUARANTINE_SUFFIX
from respkv.shard.replica.replica import Replica
from respkv.storage import Bitcask
from respkv.storage.errors import Damaged, Failed
from respkv.system.clock import Clock
from tests.sim.disk import Image, Injected, ProcessDied, SimDisk
from tests.sim.invariants import Broken
from tests.sim.loop import Loop, Worker
from tests.sim.seams import SortedNodes

if TYPE_CHECKING:
    from tests.sim.world import World

PING_S = 1.0
JOIN_RETRY_S = 0.5
FOREVER_S = 1e6
SHUTDOWN_S = 0.5  # the maximum duration of a graceful shutdown


def address_of(name: str) -> Node:
    return Node(name, f"host-{name}", 1, 2, 3)


def _raise(_connection: Any, error: Exception) -> None:
    raise error


class SimReplica(Replica):
    """A replica that reports what it applies, and its role changes, to the invariant checker."""

    def __init__(self, host: SimNode, *args: Any, **options: Any) -> None:
        self.host = host
        super().__init__(*args, **options)
        self.group.core._SyncObj__otherNodes = SortedNodes(self.group.core._SyncObj__otherNodes)
        host.replicas[self.shard.id] = self

    def _engine_opened(self, engine: Any) -> None:
        super()._engine_opened(engine)
        self.host.casks.append(engine)

    def _apply(self, index: int, term: int, command: bytes) -> None:
        self.host.world.invariants.applied(self, index, term, command, self.engine.applied)
        super()._apply(index, term, command)

    def _apply_configuration(self, index: int, term: int, command: bytes) -> None:
        world = self.host.world
        world.invariants.applied(self, index, term, command, self.engine.applied)
        super()._apply_configuration(index, term, command)
        if self.group.leader:
            world.change_step(self.host, "configuration_committed")

    def close(self) -> None:
        super().close()
        del self.host.replicas[self.shard.id]

    def _apply_chunked(self, index: int, term: int, head: bytes, body: list[memoryview]) -> bool:
        before, (command, *_) = self.engine.applied, self.group.log[index - self.group.log.base_index]
        is_over = super()._apply_chunked(index, term, head, body)
        if is_over:
            self.host.world.invariants.applied(self, index, term, command, before)
        return is_over

    def _role_changed(self) -> None:
        super()._role_changed()
        world = self.host.world
        world.invariants.role_changed(self)
        if self.group.leader:
            world.at(world.now, None, partial(world.elected, self.host))

    @property
    def is_healthy(self) -> bool:
        return self.corruption is None and self.group.votes

    def scan_for_corruption(self) -> None:
        """Reads all data, so that any undetected corruption is found."""
        with suppress(Damaged):
            self.digest()
            any(Orphans(self.engine, set()).find())  # reads the name records of collections, which the digest does not

    def digest(self) -> tuple[int, int, bytes, int]:
        """Returns the applied index, the shard's clock, and the digest and number of keys, including expired ones."""
        self.machine.db.now_ms = 0
        steps = digest(self.machine.db)
        while True:
            try:
                next(steps)
            except StopIteration as end:
                found = end.value
                return found.last_applied, self.engine.clock_ms, found.value, found.keys


@dataclass(frozen=True)
class SimLink:
    """What INFO and CLUSTER LINKS show of a link."""

    created_ms: int
    waiting_bytes: int = 0
    is_tls: bool = False


class SimPeers:
    """Replaces `respkv.peers.peers.Peers`: the links of one process, on the simulated network."""

    gate: Gate

    def __init__(self, node: SimNode, core: NodeCore) -> None:
        self.links: dict[str, SimLink] = {}  # the peers that have passed vetting
        self.counts = Counts()
        self.out: dict[str, list[Any]] = {}
        self._node = node
        self._core = core

    def send(self, peer: str, message: Any) -> bool:
        if peer not in self.links:
            return False
        if peer in self.out:
            self.out[peer].append(message)
        else:
            self.out[peer] = [message]
            self._core.scheduler.schedule()
        return True

    def version_of(self, peer: str) -> int:
        return NEWEST_VERSION if peer in self.links else 0

    def use(self, cluster_map: ClusterMap) -> None:
        if cluster_map.has_changed:
            world = self._node.world
            world.at(world.now + world.rng.random() * 0.05, None, world.network.redial)

    def latest_failures(self) -> dict[str, Any]:
        return {}

    def waiting_bytes(self, peer: str) -> int:
        return 0

    def queued(self, peer: str) -> list[Any]:
        return self.out.get(peer, [])

    def flush(self) -> None:
        out, self.out = self.out, {}
        for peer, messages in out.items():
            self._node.world.network.post(self._node.name, peer, messages)

    def ping(self) -> None:
        for peer in self.links:
            self.send(peer, Ping(PING, int(self._node.wall_s() * 1000)))

    def receive(self, peer: str, message: Any) -> None:
        if message[0] == PING:
            unix_ms, claim = parse_ping(message)
            self._core.time_of_day.on_peer_time(peer, unix_ms)
            self.gate.on_ping(peer, claim)
        elif message[0] in GATE_KINDS:
            self.gate.receive(peer, message)
        elif peer in self.links:
            self._core.deliver(peer, message)

    # -- called by the gate

    def send_control(self, name: str, message: Any) -> None:
        self._node.world.network.post(self._node.name, name, [message])

    def close(self, name: str, reason: str) -> None:
        world = self._node.world
        world.network.unlink(self._node.name, name)
        world.at(world.now + PING_S, None, world.network.redial)

    def unblock(self, name: str) -> None:
        if self._node.own_directory is not None:
            raise Broken(f"{self._node.name} exchanges messages with {name}, although it has the wrong directory")
        if name not in self.links:
            self.links[name] = SimLink(int(self._node.wall_s() * 1000))
            self._core.link_up(name)

    def block(self, name: str) -> None:
        if name in self.links:
            del self.links[name]
            self.out.pop(name, None)
            self._core.link_down(name)


class SimSyncer:
    """Replaces `respkv.system.threads.Syncer`: one sync runs at a time, and requests made meanwhile are merged."""

    def __init__(self, node: SimNode, done: SyncDone) -> None:
        self._node = node
        self._done = done
        self._is_syncing = False
        self._queued: tuple[tuple[int, ...], int] | None = None
        self._inline: tuple[tuple[int, ...], int] | None = None

    def request(self, descriptors: tuple[int, ...], sequence: int) -> None:
        self._queued = (descriptors, sequence)
        if not self._is_syncing:
            self._begin()

    def request_inline(self, descriptors: tuple[int, ...], sequence: int) -> None:
        world = self._node.world
        if world.inline_sync and not self._is_syncing and self._node.sync_s[0] < 0.001 and world.rng.random() < 0.9:
            self._inline = (descriptors, sequence)
        else:
            self.request(descriptors, sequence)

    def end_iteration(self) -> None:
        if self._inline is not None:
            request, self._inline = self._inline, None
            self._sync(*request, self._node.disk.begin_sync())

    def stop(self) -> None: ...

    def _begin(self) -> None:
        assert self._queued is not None
        node, request, self._queued = self._node, self._queued, None
        self._is_syncing = True
        node.world.later(node.world.rng.uniform(*node.sync_s), partial(self._end, *request, node.disk.begin_sync()))

    def _end(self, descriptors: tuple[int, ...], sequence: int, begun: int) -> None:
        self._sync(descriptors, sequence, begun)
        self._is_syncing = False
        if self._queued is not None:
            self._begin()

    def _sync(self, descriptors: tuple[int, ...], sequence: int, begun: int) -> None:
        error: BaseException | None = None
        try:
            for descriptor in descriptors:
                self._node.disk.sync(descriptor, begun)
        except OSError as caught:
            error = caught
        self._done(sequence, error)


class SimNode:
    """One node. `process_number` changes whenever its process starts or ends.

    Attributes:
        expects_refusal: set by a scenario, so that the node may stop once because of a wrong directory.
        refusal: the message of that stop.
    """

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        self.disk = SimDisk(world.root / name, world.rng, world.rng.choice((512, 4096)))
        self.process_number = 0
        self.up = False
        self.dies_by_power = False
        self.is_paused = False
        self.paused_since = self.paused_until = 0.0
        self.deferred: list[Callable[[], None]] = []
        self.clock_rate, self.clock_offset = 1.0, 0.0
        self.wall_offset_s = 0.0
        self.clocks_freeze = world.parameters.clocks_freeze
        self.sync_s = world.sync_s
        self.replicas: dict[int, SimReplica] = {}
        self.casks: list[Bitcask] = []
        self.journal: Journal | None = None
        self.core: NodeCore
        self.loop = Loop(self)
        self.options = dict(world.parameters.options)  # fields of `Config`; a change takes effect at the next start
        self.own_directory: Image | None = None  # the node's real directory while it runs with a wrong one
        self.backup: tuple[str, int, Image] | None = None  # the directory's id, its last node start and its files
        self.was_wiped = False  # the node has lost its disk at some time
        self.expects_refusal = False
        self.refusal = ""
        self._is_joining = False

    def clock(self) -> float:
        """Returns this node's CLOCK_BOOTTIME."""
        if not self.is_paused:  # saves a call in the simulation's most frequent function
            return self.clock_offset + self.world.now * self.clock_rate
        return self.clock_offset + (self.world.now - self._frozen_s()) * self.clock_rate

    def wall_s(self) -> float:
        """Returns this node's CLOCK_REALTIME."""
        return self.wall_offset_s + self.world.now - self._frozen_s()

    def _frozen_s(self) -> float:
        """Returns how long the node's clocks have been frozen in the current pause."""
        return self.world.now - self.paused_since if self.is_paused and self.clocks_freeze else 0.0

    def set_clock_rate(self, rate: float) -> None:
        self.clock_offset += self.world.now * (self.clock_rate - rate)
        self.clock_rate = rate

    # -- lifecycle

    def config(self) -> Config:
        world = self.world
        config = Config(
            dir=self.disk.root,
            node=self.name,
            join="" if self._is_listed else "member:1",
            appendfsync=world.parameters.appendfsync,
            read_mode=world.read_mode,
            segment_bytes=world.segment_bytes,
            journal_segment_bytes=world.journal_segment_bytes,
            journal_keep_bytes=world.journal_keep_bytes,
            snapshot_bytes_per_second=world.parameters.snapshot_bytes_per_second,
            zone=world.parameters.zones.get(self.name, ""),
            read_cache_bytes=world.parameters.cache_bytes,
            cluster_timeout_ms=world.timeout_ms,
            cluster=Cluster(shards=len(world.topology.shards), replicas=len(world.topology.shards[0].replicas)),
        )
        return replace(config, **self.options)

    @property
    def _is_listed(self) -> bool:
        """Whether the node is configured as a founder. A single founder is given `--join` before it loses its disk."""
        founders = self.world.founders
        return self.name in founders and not (len(founders) == 1 and self.was_wiped)

    def start(self, joined: ClusterMap | None = None) -> None:
        """Starts a new process, which may die during startup. With `--join` and no map, it asks a member first."""
        world = self.world
        if self.up or self.name not in world.nodes:
            return
        stored = joined or startup.changed_map(self.disk.root)
        if stored is not None and self.name in stored.removed:
            world.retire(self)
            return
        if stored is None and not self._is_listed and self.own_directory is None:
            if not self._is_joining:
                self._is_joining = True
                self._ask_to_join()
            return
        self._is_joining = False
        self.process_number += 1
        self.up = True
        self.is_paused = False
        self.paused_until = 0.0
        self.deferred = []
        self.replicas = {}
        self.loop = Loop(self)
        world.event_log.record(self.name, "starts")
        world.act(self, partial(self._open, joined))
        if self.up:
            world.network.redial()

    def _ask_to_join(self) -> None:
        """Sends a join request to some node, and again until the process has started. A reply may be lost."""
        world = self.world
        if not self._is_joining or self.name not in world.nodes:
            return
        if self.name in world.cluster_map.removed:
            world.retire(self)
            return

        def done(outcome: ClusterMap | RespError) -> None:
            if isinstance(outcome, ClusterMap) and world.rng.random() < 0.9:
                world.at(world.now + world.rng.random() * 0.1, None, partial(self._start_if_joining, outcome))

        if members := [node for node in world.up() if node.own_directory is None]:
            member = world.rng.choice(members)
            known = world.cluster_map
            address = known.topology.node(self.name) if self.name in known.node_ids else address_of(self.name)
            world.at(world.now, member, lambda: member.server.changes.join(address, "", done))
        world.at(world.now + JOIN_RETRY_S, None, self._ask_to_join)

    def _start_if_joining(self, joined: ClusterMap) -> None:
        if self._is_joining:
            self.start(joined)

    def _open(self, joined: ClusterMap | None) -> None:
        try:
            self._open_core(joined)
        except manifest.WrongDirectory as error:
            self.fatal(error)

    def _open_core(self, joined: ClusterMap | None) -> None:
        world, config = self.world, self.config()
        configured = world.topology
        if not self._is_listed:
            configured = Topology.build([address_of(self.name)], len(configured.shards), 1, cluster_id="sim")
        clock, tunables = Clock(self.clock, self.wall_s), world.tunables
        startup.must_join(config)  # refuses data that has no map
        directory = DataDirectory.open(config, configured, self.disk, joined, clock=clock, tunables=tunables)
        self.journal = directory.journal
        environment = Environment(
            clock=clock,
            tunables=tunables,
            call_soon=partial(world.later, 0.0),
            disk=self.disk,
            worker=Worker(self.loop, lambda: world.rng.uniform(*self.sync_s)),
            make_syncer=partial(SimSyncer, self),
            make_peers=partial(SimPeers, self),
            make_replica=partial(SimReplica, self),
            fatal=self.fatal,
            stop=partial(self._after_shutdown, self._exit),
            restart=partial(self._after_shutdown, self._restart),
        )
        self.core = core = NodeCore(Live(config), directory, environment)
        core.server.fault = _raise
        core.server.readiness.phase = None
        core.maps.watch(partial(world.adopted, self))
        if not world.inline_sync:
            core.pace.poll = lambda _batched: None
        for interval_s, action in ((TICK_S, core.tick), (MAINTENANCE_S, core.maintain), (PING_S, core.peers.ping)):
            world.later(world.rng.random() * interval_s, partial(self._repeat, interval_s, action))
        if config.appendfsync != "always":
            world.later(INTERVAL_S, partial(self._repeat, INTERVAL_S, core.journal_sync.tick))

    def _after_shutdown(self, action: Callable[[], None]) -> None:
        """Lets the process run for the duration of a graceful shutdown."""
        world, process_number = self.world, self.process_number
        end = world.now + world.rng.random() * SHUTDOWN_S
        world.at(end, None, lambda: action() if self.process_number == process_number else None)

    def _exit(self) -> None:
        if self.name not in self.world.cluster_map.removed:
            raise Broken(f"{self.name} exits, although it has not been removed")
        self.world.event_log.record(self.name, "exits")
        self.world.retire(self)

    def _restart(self) -> None:
        self.kill()
        self.start()

    def _repeat(self, interval_s: float, action: Callable[[], None]) -> None:
        try:
            action()
        except Exception as error:  # noqa: BLE001 - fatal in a real process too
            self.fatal(error)
        self.world.later(interval_s, partial(self._repeat, interval_s, action))

    @property
    def server(self) -> Server:
        return self.core.server

    @property
    def accepts_clients(self) -> bool:
        """Whether the node is up and knows the ACL users. Until then it would refuse every command."""
        return self.up and self.core.server.access.known

    def kill(self, *, power: bool = False, keeps_some: bool = True) -> None:
        """Ends the process immediately. With `power`, the disk also loses unsynced data; see `lose_power`."""
        power = power and self.world.parameters.power_fails
        self.up = False
        self.process_number += 1
        self.deferred = []
        self.world.event_log.record(self.name, "loses power" if power else "is killed")
        for other in self.world.names:
            if other != self.name:
                self.world.network.unlink(self.name, other)
        if self.journal is not None:
            self.journal._failed = True
            self.journal.close()
        self.loop.close()
        for replica in self.replicas.values():
            for sender in replica.snapshots.senders.values():
                sender.source.close()
        for cask in self.casks:
            cask.failed = True
            if not cask.closed:
                cask.close()
        self.casks = []
        self.disk.on_process_exit()
        self.replicas = {}
        self.journal = None
        if power:
            self.disk.lose_power(keeps_some=keeps_some)
        self.world.ended(self)

    def pause(self, seconds: float = FOREVER_S, *, freezes_clocks: bool = False) -> None:
        """Stops the process for `seconds` or until `resume`. With `freezes_clocks`, it is paused like a VM."""
        self.clocks_freeze |= freezes_clocks
        self.world.event_log.record(self.name, "is paused", f"for {seconds:.3f} s")
        if not self.is_paused:
            self.is_paused, self.paused_since = True, self.world.now
        self.paused_until = max(self.paused_until, self.world.now + seconds)
        self.world.at(self.paused_until, None, partial(self._resume_if_due, self.process_number))

    def resume(self) -> None:
        """Ends the pause now."""
        self.paused_until = self.world.now
        self._resume_if_due(self.process_number)

    def _resume_if_due(self, process_number: int) -> None:
        if process_number == self.process_number and self.is_paused and self.paused_until <= self.world.now:
            frozen_s, self.is_paused = self._frozen_s(), False
            if frozen_s:
                self.clock_offset -= frozen_s * self.clock_rate
                self.wall_offset_s -= frozen_s
                self.world.at(self.world.now + self.world.rng.random(), None, partial(self._set_wall_clock, frozen_s))
            deferred, self.deferred = self.deferred, []
            for action in deferred:
                self.world.first(self, action)

    def _set_wall_clock(self, frozen_s: float) -> None:
        """Corrects the wall clock after a pause, as NTP would."""
        self.wall_offset_s += frozen_s

    def fatal(self, error: BaseException) -> NoReturn:
        """Handles a fatal error. It is expected after a disk fault or with a wrong directory, and a bug otherwise."""
        newest = self.world.cluster_map
        is_fenced = bool(newest.former_clusters) and self.name in newest.removed
        is_admission_error = isinstance(error, manifest.WrongDirectory) and (
            self.own_directory is not None or is_fenced
        )
        if isinstance(error, manifest.WrongDirectory) and self.expects_refusal:
            self.expects_refusal, self.refusal = False, str(error)
        elif not is_admission_error and not isinstance(error, Injected | Failed if self.disk.has_failed else ()):
            self.world.invariants.node_failed(self, error)
        self.world.event_log.record(self.name, "stops", str(error).replace(str(self.world.root), ""))
        raise ProcessDied

    # -- called by the network

    def dials(self, peer: str) -> bool:
        return peer in self.core.maps.current.node_ids

    def deliver(self, peer: str, message: Any) -> None:
        self.core.peers.receive(peer, message)

    def link_up(self, peer: str) -> None:
        self.core.peers.gate.link_up(peer, NEWEST_VERSION)

    def link_down(self, peer: str) -> None:
        self.core.peers.block(peer)
        self.core.peers.gate.link_down(peer)

    # -- final checks

    def leftovers(self) -> list[str]:
        """Describes the state that should have been released once nothing is in flight."""
        found = []
        for handle in self.core.handles:
            inflight = handle.inflight
            open_ones = {
                "batched": handle.batcher.callers,
                "queued": inflight.queue,
                "forwarded": inflight.forwards,
                "proposed": inflight.proposals,
                "reads": handle.reads,
            }
            found += [f"shard {handle.shard}: {name}" for name, left in open_ones.items() if left]
            if len(handle.blocked):
                found.append(f"shard {handle.shard}: blocked clients")
            if handle.machine is not None and handle.machine.wait_queues.of_key:
                found.append(f"shard {handle.shard}: waiters {handle.machine.wait_queues.of_key}")
            if handle.reads.asked:
                found.append(f"shard {handle.shard}: forwarded reads")
            if handle.pending_bytes:
                found.append(f"shard {handle.shard}: pending_bytes {handle.pending_bytes}")
        for replica in self.replicas.values():
            group = replica.group
            where = f"shard {replica.shard.id}"
            if group.follower._held or group.elections._held:
                found.append(f"{where}: held acknowledgements or votes")
            if group.leader and any(window.bytes or window.sent for window in group.replicator._windows.values()):
                found.append(f"{where}: a window that is not empty")
            if replica.snapshots.senders or replica.receiver.busy or replica.store.incoming_path.exists():
                found.append(f"{where}: a snapshot transfer")
            if any(Orphans(replica.engine, set()).find()):
                found.append(f"{where}: orphaned pages of collections")
        found += self._round_leftovers()
        gate = self.server.gate
        if gate.is_closed or gate._held or gate._deferred:
            found.append("a closed gate, or clients that it holds")
        held = {f"shard-{shard}" for shard in self.replicas}
        stray = [path.name for path in sorted(self.disk.root.glob("shard-*")) if path.name not in held]
        found += [f"the directory {name}" for name in stray if QUARANTINE_SUFFIX not in name]
        found += [f"client {number}" for number in self.server.busy_clients()]
        return found

    def _round_leftovers(self) -> list[str]:
        service = self.server.cross_shard
        coordinator = service.coordinator
        state = {
            "a coordinator's round": coordinator._round or coordinator._decided,
            "shards marked as unavailable": coordinator._unavailable,
        }
        for shard, participant in service.participants.items():
            state[f"shard {shard}: a participant's round"] = participant._part or participant._next
        for shard, replica in self.replicas.items():
            state[f"shard {shard}: an intent"] = replica.engine.has(INTENT_KEY, RECORDS_BUCKET)
            state[f"shard {shard}: locks"] = replica.machine.locks.are_held
        return [name for name, left in state.items() if left]
