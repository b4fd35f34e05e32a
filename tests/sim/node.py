"""A simulated process: journal, replicas, proposers and server of one node, with the turn of a real one.

Everything in it but its disk is lost when it ends. `kill` leaves what was written, `lose_power` only what the disk
kept; a fault that respkv answers by stopping (`fatal`) kills. A paused process stands still: what comes for it waits.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, NoReturn

from respkv.cluster.link import PING
from respkv.cluster.timeofday import TimeOfDay, wall_ms
from respkv.config import Config
from respkv.config.live import Live
from respkv.config.tree import Cluster
from respkv.keyspace.collections.orphans import Orphans
from respkv.keyspace.digest import digest
from respkv.node import manifest
from respkv.node.scheduler import Turn
from respkv.node.vetting import Vetting
from respkv.raft.identity import Identity
from respkv.raft.journal import Journal
from respkv.raft.messages import REPLICA_KIND_MAX
from respkv.server.events.peer_messages import PUBLISH
from respkv.server.host.acks import ACKS_ASK
from respkv.server.server import Server
from respkv.shard.handle import Proposer
from respkv.shard.pipeline.pace import Pace
from respkv.shard.replica.repair import open_journal
from respkv.shard.replica.replica import Replica
from respkv.storage import Bitcask
from respkv.storage.errors import Damaged, Failed
from tests.sim.disk import Died, Image, Injected, SimDisk
from tests.sim.seams import SortedNodes, Worker
from tests.sim.watch import Broken

if TYPE_CHECKING:
    from tests.sim.world import World

TICK_S = 0.025
UPKEEP_S = 0.5
PING_TURNS = 40


def _raise(_connection: Any, error: Exception) -> None:
    raise error


class SimReplica(Replica):
    """A replica whose doings are watched."""

    host: SimNode

    def _engine_opened(self, engine: Any) -> None:
        super()._engine_opened(engine)
        self.host.casks.append(engine)

    def _apply(self, index: int, term: int, command: bytes) -> None:
        self.host.world.watch.applied(self, index, term, command, self.engine.applied)
        super()._apply(index, term, command)

    def _apply_long(self, index: int, term: int, head: bytes, body: list[memoryview]) -> bool:
        before, (command, *_) = self.engine.applied, self.group.log[index - self.group.log.base_index]
        is_over = super()._apply_long(index, term, head, body)
        if is_over:
            self.host.world.watch.applied(self, index, term, command, before)
        return is_over

    def _role_changed(self) -> None:
        super()._role_changed()
        world = self.host.world
        world.watch.role_changed(self)
        if self.group.leader:
            world.at(world.now, None, partial(world.elected, self.host))

    @property
    def is_whole(self) -> bool:
        return self.damage is None and self.group.votes

    def look_for_damage(self) -> None:
        """Meets what nobody has met so far."""
        with suppress(Damaged):
            self.digest()

    def digest(self) -> tuple[int, int, bytes, int]:
        """What it holds: applied index, the machine's clock, digest and number of keys (those due to expire too)."""
        self.machine.db.now_ms = 0
        steps = digest(self.machine.db)
        while True:
            try:
                next(steps)
            except StopIteration as end:
                found = end.value
                return found.last_applied, self.engine.clock_ms, found.value, found.keys


class _Links(dict[str, None]):
    """The peers that a node has a link to, as `Server` asks for them."""


class SimPeers:
    """In the place of `respkv.cluster.peers.Peers`: what a turn gathers leaves at its end."""

    def __init__(self, node: SimNode) -> None:
        self.links = _Links()
        self.out: dict[str, list[Any]] = {}
        self._node = node

    def send(self, peer: str, message: Any) -> bool:
        if peer not in self.links:
            return False
        if peer in self.out:
            self.out[peer].append(message)
        else:
            self.out[peer] = [message]
            self._node.turn.schedule()
        return True

    def present(self, name: str, claim: bytes) -> None:
        self._node.world.network.post(self._node.name, name, [(PING, wall_ms(), claim)])

    def unblock(self, name: str) -> None:
        node = self._node
        if node.own_directory is not None:
            raise Broken(f"{node.name} works with {name}, although it has the wrong directory")
        if name not in self.links:
            node.connected(name)

    def block(self, name: str) -> None:
        if name in self.links:
            self._node.disconnected(name)

    def waiting_bytes(self, peer: str) -> int:
        return 0

    def queued(self, peer: str) -> list[Any]:
        return self.out.get(peer, [])

    def flush(self) -> None:
        out, self.out = self.out, {}
        for peer, messages in out.items():
            if peer in self.links:
                self._node.world.network.post(self._node.name, peer, messages)


class SimNode:
    """One node. `life` counts its processes."""

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        self.disk = SimDisk(world.root / name, world.rng, world.rng.choice((512, 4096)))
        self.life = 0
        self.up = False
        self.dies_by_power = False
        self.stands = False
        self.stands_since = self.stands_until = 0.0
        self.kept: list[Callable[[], None]] = []
        self.clock_rate, self.clock_offset = 1.0, 0.0
        self.wall_offset_s = 0.0
        self.sync_s = world.sync_s
        self.replicas: dict[int, SimReplica] = {}
        self.casks: list[Bitcask] = []
        self.journal: Journal | None = None
        self.vetting: Vetting | None = None  # only in scenarios with operator mistakes
        self.own_directory: Image | None = None  # kept aside while the node has a wrong one
        self.backup: tuple[str, int, Image] | None = None  # id of the directory, its last run, its files

    def clock(self) -> float:
        """CLOCK_BOOTTIME as this node has it."""
        return self.clock_offset + (self.world.now - self._stood_s()) * self.clock_rate

    def wall_s(self) -> float:
        """CLOCK_REALTIME."""
        return self.wall_offset_s + self.world.now - self._stood_s()

    def _stood_s(self) -> float:
        """For how long its clocks have stood since this pause began."""
        return self.world.now - self.stands_since if self.stands and self.world.scenario.clocks_stand else 0.0

    # -- life

    def config(self) -> Config:
        world = self.world
        return Config(
            dir=self.disk.root,
            node=self.name,
            read_mode=world.read_mode,
            segment_bytes=world.segment_bytes,
            journal_segment_bytes=world.journal_segment_bytes,
            journal_keep_bytes=world.journal_keep_bytes,
            read_cache_bytes=world.scenario.cache_bytes,
            cluster_timeout_ms=world.timeout_ms,
            cluster=Cluster(shards=len(world.topology.shards), replicas=len(world.topology.shards[0].replicas)),
        )

    def start(self) -> None:
        """A new process. It may die on the way."""
        world = self.world
        self.life += 1
        self.up = True
        self.stands = False
        self.stands_until = 0.0
        self.kept = []
        self._syncing = False
        self._sync_wanted: tuple[tuple[int, ...], int] | None = None
        self._sync_due: tuple[tuple[int, ...], int] | None = None
        self._pace = Pace(self.clock)
        if not world.in_step:
            self._pace.look = lambda _gathered: None  # type: ignore[method-assign]
        self.turn = Turn(partial(world.later, 0.0), self._pace, self.fatal)
        self.replicas = {}
        world.story.tell(self.name, "starts")
        world.act(self, self._open)
        if self.up:
            world.network.redial()

    def _open(self) -> None:
        world = self.world
        config = self.config()
        shards = world.topology.shards_of(self.name)
        self.peers = SimPeers(self)
        found = self._inspect() if world.scenario.mistakes else None
        self.journal = open_journal(config, shards, self.disk)
        identity = Identity(config.dir / "journal", self.disk)
        self.journal.on_failure = self.fatal
        self.time_of_day = TimeOfDay()
        self.journal.sync_request = self._request_sync
        for shard in shards:
            SimReplica.host = self  # for the constructor, which opens files
            replica = SimReplica(
                shard, self.name, config, self.journal, send=self.peers.send, wake=self.turn.wake, worker=Worker(world),
                fatal=self.fatal, disk=self.disk, now=self.clock, identity=identity, pace=self._pace,
                unix_ms=self.time_of_day.now_ms,
            )  # fmt: skip
            replica.host = self
            replica.machine.scripts.limit_s = inf  # it would be measured in real time
            replica.group._SyncObj__otherNodes = SortedNodes(replica.group._SyncObj__otherNodes)
            self.replicas[shard.id] = replica
        if found is not None:
            groups = {shard: replica.group for shard, replica in self.replicas.items()}
            self.vetting = Vetting(
                config.dir, found, world.topology, self.name, identity=identity, groups=groups, links=self.peers,
                disk=self.disk,
            )  # fmt: skip
        self.proposers = [self._proposer(shard) for shard in world.topology.shards]
        self.server = Server(
            Live(config), world.topology, self.name, self.proposers, list(self.replicas.values()), self.journal,
            self.peers, wake=self.turn.schedule, stop=lambda: None,
        )  # fmt: skip
        self.server.fault = _raise
        self.turn.take(self.server, self.peers, self.journal, self._sync_at_once)  # type: ignore[arg-type]
        world.later(world.rng.random() * TICK_S, partial(self._tick, 0))
        world.later(world.rng.random() * UPKEEP_S, self._keep_up)

    def _inspect(self) -> manifest.Manifest:
        try:
            return manifest.inspect(self.disk.root, self.world.topology, self.name)
        except manifest.WrongDirectory as error:
            self.fatal(error)

    def _proposer(self, shard: Any) -> Proposer:
        if shard.id in self.replicas:
            return self.replicas[shard.id].proposer
        proposer = Proposer(shard, self.name, None, None, send=self.peers.send, wake=self.turn.schedule, now=self.clock)
        self.turn.remote.append(proposer)
        return proposer

    def kill(self, *, power: bool = False) -> None:
        """The process ends at once; with `power` its disk forgets, too."""
        self.up = False
        self.life += 1
        self.kept = []
        self.world.story.tell(self.name, "loses power" if power else "is killed")
        for other in self.world.names:
            if other != self.name:
                self.world.network.unlink(self.name, other)
        if self.journal is not None:
            self.journal._failed = True
            self.journal.close()
        for replica in self.replicas.values():
            for task in (replica.upkeep.round, replica.cleanup.round):
                if task is not None:
                    task.close()  # type: ignore[attr-defined]
            for sender in replica.snapshots.senders.values():
                sender.source.close()
        for cask in self.casks:
            cask.failed = True
            if not cask.closed:
                cask.close()
        self.casks = []
        self.disk.process_ends()
        self.replicas = {}
        self.journal = None
        if power:
            self.disk.lose_power()
        self.world.ended(self)

    def pause(self, seconds: float) -> None:
        self.world.story.tell(self.name, "stands still", f"for {seconds:.3f} s")
        if not self.stands:
            self.stands, self.stands_since = True, self.world.now
        self.stands_until = max(self.stands_until, self.world.now + seconds)
        self.world.at(self.stands_until, None, partial(self._go_on, self.life))

    def go_on(self) -> None:
        """The pause is over, now."""
        self.stands_until = self.world.now
        self._go_on(self.life)

    def _go_on(self, life: int) -> None:
        if life == self.life and self.stands and self.stands_until <= self.world.now:
            stood_s, self.stands = self._stood_s(), False
            if stood_s:
                self.clock_offset -= stood_s * self.clock_rate
                self.wall_offset_s -= stood_s
                self.world.at(self.world.now + self.world.rng.random(), None, partial(self._set_wall_clock, stood_s))
            kept, self.kept = self.kept, []
            for action in kept:
                self.world.first(self, action)

    def _set_wall_clock(self, stood_s: float) -> None:
        """Something has told the machine what time it is."""
        self.wall_offset_s += stood_s

    def fatal(self, error: BaseException) -> NoReturn:
        """respkv stops the node: right if the disk failed or the directory is wrong, a bug otherwise."""
        is_refusal = isinstance(error, manifest.WrongDirectory) and self.own_directory is not None
        if not is_refusal and not isinstance(error, Injected | Failed if self.disk.hurt else ()):
            self.world.watch.node_failed(self, error)
        self.world.story.tell(self.name, "stops", str(error).replace(str(self.world.root), ""))
        raise Died

    def deliver(self, peer: str, message: Any) -> None:
        kind, shard = message[0], message[1]
        try:
            if kind == PING:
                self.time_of_day.heard(peer, message[1])
                if self.vetting is not None and len(message) > 2:
                    self.vetting.heard(peer, message[2])
            elif self.vetting is not None and peer not in self.peers.links:
                return
            elif kind <= REPLICA_KIND_MAX:
                if shard in self.replicas:
                    self.replicas[shard].receive(peer, message)
            elif kind >= PUBLISH:
                self.server.peer_messages.receive(peer, message)
            elif kind >= ACKS_ASK:
                self.server.acks.receive(peer, message)
            else:
                self.proposers[shard].receive(peer, message)
        except Exception as error:  # noqa: BLE001 - as the node does
            self.fatal(error)

    def link_up(self, peer: str) -> None:
        if self.vetting is None:
            self.connected(peer)
        else:
            self.vetting.link_up(peer)

    def link_down(self, peer: str) -> None:
        if self.vetting is None:
            self.disconnected(peer)
        else:
            self.peers.block(peer)
            self.vetting.link_down(peer)

    def connected(self, peer: str) -> None:
        self.peers.links[peer] = None
        self.peers.send(peer, (PING, wall_ms()))
        for replica in self.replicas.values():
            replica.link_up(peer)

    def disconnected(self, peer: str) -> None:
        self.peers.links.pop(peer, None)
        self.peers.out.pop(peer, None)
        for replica in self.replicas.values():
            replica.link_down(peer)
        for proposer in self.turn.remote:
            proposer.link_lost(peer)

    def _tick(self, turn: int) -> None:
        for replica in self.replicas.values():
            replica.tick()
        if turn % PING_TURNS == 0:
            for peer in self.peers.links:
                self.peers.send(peer, (PING, wall_ms()))
        if turn % 4 == 0:
            for proposer in self.proposers:
                proposer.tick()
                proposer.remove_expired()
        self.world.later(TICK_S, partial(self._tick, turn + 1))

    def _keep_up(self) -> None:
        assert self.journal is not None
        if self.vetting is not None:
            try:
                self.vetting.review()
            except (OSError, manifest.WrongDirectory) as error:
                self.fatal(error)
        self.journal.release()
        for replica in self.replicas.values():
            replica.start_upkeep()
            replica.send_snapshots()
            replica.place_leader(self.world.return_after_s)
        self.world.later(UPKEEP_S, self._keep_up)

    # -- the disk

    def _request_sync(self, descriptors: tuple[int, ...], sequence: int) -> None:
        """As `respkv.system.threads.Syncer`: one at a time, and what is asked for meanwhile is one."""
        if self.world.in_step and not self._syncing and self.sync_s[0] < 0.001 and self.world.rng.random() < 0.9:
            self._sync_due = (descriptors, sequence)
            return
        self._sync_wanted = (descriptors, sequence)
        if not self._syncing:
            self._begin_sync()

    def _sync_at_once(self) -> None:
        if self._sync_due is not None:
            (descriptors, sequence), self._sync_due = self._sync_due, None
            self._sync(descriptors, sequence, self.disk.begin_sync())

    def _begin_sync(self) -> None:
        assert self._sync_wanted is not None
        (descriptors, sequence), self._sync_wanted = self._sync_wanted, None
        self._syncing = True
        begun = self.disk.begin_sync()
        self.world.later(self.world.rng.uniform(*self.sync_s), partial(self._end_sync, descriptors, sequence, begun))

    def _end_sync(self, descriptors: tuple[int, ...], sequence: int, begun: int) -> None:
        self._sync(descriptors, sequence, begun)
        self._syncing = False
        if self._sync_wanted is not None:
            self._begin_sync()

    def _sync(self, descriptors: tuple[int, ...], sequence: int, begun: int) -> None:
        error: BaseException | None = None
        try:
            for descriptor in descriptors:
                self.disk.sync(descriptor, begun)
        except OSError as caught:
            error = caught
        assert self.journal is not None
        for shard_log in self.journal.sync_done(sequence, error):
            self.replicas[shard_log.shard].group.durable_moved()

    # -- at the end

    def leftovers(self) -> list[str]:
        """What should be gone once nothing is under way."""
        found = []
        for proposer in self.proposers:
            outcomes = proposer.outcomes
            open_ones = {
                "gathered": proposer.callers,
                "queued": outcomes.queue,
                "forwarded": outcomes.forwards,
                "proposed": outcomes.proposals,
                "reads": proposer.reads,
            }
            found += [f"shard {proposer.shard}: {name}" for name, left in open_ones.items() if left]
            if len(proposer.blocked):
                found.append(f"shard {proposer.shard}: clients that wait for keys")
            if proposer.machine is not None and proposer.machine.lines.of_key:
                found.append(f"shard {proposer.shard}: tickets {proposer.machine.lines.of_key}")
            if proposer.reads.asked:
                found.append(f"shard {proposer.shard}: forwarded reads")
            if proposer.pending_bytes:
                found.append(f"shard {proposer.shard}: pending_bytes {proposer.pending_bytes}")
        for replica in self.replicas.values():
            group = replica.group
            where = f"shard {replica.shard.id}"
            if group.receiving._held or group.elections._held:
                found.append(f"{where}: held acknowledgements or votes")
            if group.leader and any(window.bytes or window.sent for window in group.sending._windows.values()):
                found.append(f"{where}: a window that is not empty")
            if replica.snapshots.senders or replica.receiver.busy or replica.store.incoming_path.exists():
                found.append(f"{where}: a snapshot under way")
            if any(Orphans(replica.engine, set()).find()):
                found.append(f"{where}: parts of collections that are gone")
        found += [f"client {number}" for number in self.server.busy_clients()]
        return found
