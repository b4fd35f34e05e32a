"""The node: puts the parts together, and starts and stops them in order. What it does in between is the `Turn`.

Start: lock and read the journal, open each shard's Bitcask log, join the groups, listen for peers, then for clients.
Stop (SHUTDOWN, or a signal: `respkv.system.signals`): stop listening, hand leadership over, answer what is under way,
close what is open, in the opposite order. What cannot be trusted any more (a failed fdatasync, an exception in apply)
stops the node at once with status 1.
"""

from __future__ import annotations

import asyncio
import functools
import gc
import itertools
import os
import signal
import time
from collections.abc import Callable, Coroutine
from typing import Any

import structlog
import uvloop

import respkv.server.commands  # noqa: F401 - fills the command table
from respkv.acl.users import UsersError
from respkv.cluster.peers import Peers
from respkv.cluster.timeofday import TimeOfDay
from respkv.cluster.topology import Topology
from respkv.config import Config, ConfigError
from respkv.config.example import FOUNDING_REFUSED, may_found
from respkv.config.live import Live
from respkv.fileio.disk import make_directory
from respkv.log import set_level
from respkv.net import tls
from respkv.net.schema import BadMessage
from respkv.node import manifest
from respkv.node.claims import State
from respkv.node.listeners import Doors
from respkv.node.scheduler import Turn
from respkv.node.vetting import Vetting
from respkv.raft.follower import LogDivergence
from respkv.raft.identity import Identity
from respkv.raft.journal import JournalInUse
from respkv.raft.log import ShardLog
from respkv.raft.messages import INTRODUCE, REPLICA_KIND_MAX
from respkv.raft.segment import JournalDamaged
from respkv.server.auth.users import SHARD, USERS_HAVE, USERS_TELL, SharedUsers
from respkv.server.clients.connection import Connection
from respkv.server.events.peer_messages import PUBLISH
from respkv.server.host.acks import ACKS_ASK
from respkv.server.host.endpoints import ANNOUNCE
from respkv.server.limits.disk_space import Headroom
from respkv.server.limits.eviction import SHARD_FULL
from respkv.server.limits.fd_budget import SparingDisk
from respkv.server.limits.maxclients import Places
from respkv.server.metrics.histogram import Histogram
from respkv.server.server import Server
from respkv.shard.handle import Proposer
from respkv.shard.pipeline.pace import Pace
from respkv.shard.protocol.entry import FORMAT
from respkv.shard.replica import shard_count
from respkv.shard.replica.repair import StartError, open_journal
from respkv.shard.replica.replica import Replica
from respkv.storage.errors import StorageError
from respkv.system import platform, signals
from respkv.system.threads import Syncer, Worker

log = structlog.get_logger()

TICK_S = 0.025
UPKEEP_S = 0.5
STOP_S = 5.0
JOIN_S = 4.0  # peers redial at least once a second
EVERYSEC_S = 1.0
SYNC_BYTES_AT_ONCE = 1 << 20  # what is longer is synced in the thread, however quick the disk
TRIM_TURNS = 40  # of the upkeep, at the least, between two returns of free memory
QUIET_COMMANDS = 100  # between two turns of the upkeep: so few clients notice a pause


def agreement(config: Config) -> str:
    """What nodes must have in common to understand each other; they compare it when they connect."""
    return f"log format {FORMAT}, election-timeout-ms={config.election_timeout_ms}"


class Node:
    """One node of the cluster, or the only one.

    `begins_anew` is true when it stops because the cluster has another number of shards than it has guessed.
    """

    def __init__(self, config: Config) -> None:
        self.begins_anew = False
        manifest.refuse_newer_formats(config.dir)
        self.config = config = shard_count.settled(config)
        self.live = Live(config)
        self.live.watch(lambda current: set_level(current.log_level))
        self.topology = Topology.from_config(config)
        self.exit_status = 0
        self._loop = asyncio.get_running_loop()
        self._disk = SparingDisk()
        self._guess = shard_count.Guess(config, self.topology, self._disk)
        self._stopping = asyncio.Event()
        self._known = False  # other nodes and clients may have heard of it
        self._pace = Pace()
        self.turn = Turn(self._loop.call_soon, self._pace, self.fatal)
        self._time_of_day = TimeOfDay()
        self._doors = Doors(self._loop, self.live, self._accept)
        self._tasks: list[asyncio.Task[None]] = []
        self._stop_metrics: Callable[[], None] = lambda: None

    # -- start

    async def start(self) -> None:
        """Opens everything and serves.

        Raises:
            OSError and those of `_CANNOT_START`: with a text for the operator.
        """
        config = self.config
        if not config.huge_pages:
            platform.disable_huge_pages()
        found = manifest.inspect(config.dir, self.topology, config.node)
        self._open_journal()
        self._make_replicas()
        self._vet_peers(found)
        self._make_server()
        self.server.shared_users.start()
        if config.metrics_port:
            from respkv.server.metrics import endpoint

            self._stop_metrics = await endpoint.serve(self.server, self._fsync_seconds)
        self._disk.on_use = functools.partial(self._loop.call_soon_threadsafe, self._share_descriptors)
        self._known = True
        await self.peers.start(config.bind_addresses, config.peer_port)
        await self._join_or_refuse()
        _tame_collector()
        self._keep_running(self._tick())
        self._keep_running(self._keep_up())
        await self.server.shared_users.hear(len(self.topology.nodes) // 2, 2 * config.election_timeout_ms / 1000)
        await self._doors.open()
        self.server.readiness.phase = None
        if tls.is_used(config):
            self._follow_certificates()
        log.info(
            "node_started",
            node=config.node,
            port=config.port,
            cluster_port=config.cluster_port,
            shards=len(self.replicas),
            pid=os.getpid(),
        )
        if reason := self.server.access.warning():
            log.warning("no_password", reason=reason)
        self.journal.clear_rest(self._worker.submit)

    def _open_journal(self) -> None:
        config = self.config
        make_directory(config.dir, self._disk)
        self.journal = open_journal(config, self.topology.shards_of(config.node), self._disk)
        self._identity = Identity(config.dir / "journal", self._disk)
        self.journal.on_failure = self.fatal
        pid_file = config.dir / "respkv.pid"
        pid_file.touch(0o644)
        pid_file.write_text(f"{os.getpid()}\n")
        self._worker = Worker(self._loop, "upkeep")
        self._fsync_seconds = Histogram()
        self._syncer = Syncer(self._loop, self._synced, self._disk.sync, self._fsync_took)

    def _make_replicas(self) -> None:
        """The groups, and the links that they speak over; nobody listens yet."""
        config = self.config
        self.peers = Peers(
            self.topology,
            config.node,
            config.cluster.secret.encode(),
            agreement(config),
            deliver=self._deliver,
            connected=functools.partial(self._or_fatal, self._link_up),
            disconnected=functools.partial(self._or_fatal, self._link_down),
            dirty=self.turn.schedule,
            tls=tls.peer_contexts(config),
            heard_time=self._time_of_day.heard,
            other_map=functools.partial(self._or_fatal, self._correct_guess),
        )
        self.replicas = {shard.id: self._make_replica(shard) for shard in self.topology.shards_of(config.node)}
        self._disk.sync_dir(config.dir)  # the names of the journal's directory and of theirs
        self.proposers = [self._proposer(shard) for shard in self.topology.shards]
        self._headroom = Headroom(self.live, self._disk, [replica.proposer for replica in self.replicas.values()])
        self._places = Places(self.live, self.replicas.values())
        self.live.watch(self._choose_sync)
        self._keep_running(self._sync_every_second())

    def _vet_peers(self, found: manifest.Manifest) -> None:
        self._vetting = Vetting(
            self.config.dir,
            found,
            self.topology,
            self.config.node,
            identity=self._identity,
            groups={shard: replica.group for shard, replica in self.replicas.items()},
            links=self.peers,
            disk=self._disk,
            may_found=may_found(self.config),
        )
        self.peers.gate = _FatalGate(self._vetting, self.fatal)

    async def _join_or_refuse(self) -> None:
        """Gives an empty node that must not found a cluster time to reach an existing one. Raises StartError."""
        deadline = self._loop.time() + JOIN_S
        while self._vetting.state is State.JOINING:
            if self._loop.time() > deadline:
                await self.peers.stop()
                self._remove_pid()
                raise StartError(FOUNDING_REFUSED)
            await asyncio.sleep(TICK_S)

    def _make_server(self) -> None:
        config = self.config
        self.server = Server(
            self.live,
            self.topology,
            config.node,
            self.proposers,
            list(self.replicas.values()),
            self.journal,
            self.peers,
            wake=self.turn.schedule,
            stop=self.stop,
        )
        self.turn.take(self.server, self.peers, self.journal, self._syncer.end_turn)
        self.server.sync_journal = self._ask_sync
        self.server.shared_users = SharedUsers(
            self.server.access,
            self.proposers[SHARD],
            self.replicas.get(SHARD),
            self.peers,
            config.dir / "users",
            self._worker,
            self._disk,
        )

    def _make_replica(self, shard: Any) -> Replica:
        return Replica(
            shard,
            self.config.node,
            self.config,
            self.journal,
            send=self.peers.send,
            wake=self.turn.wake,
            worker=self._worker,
            fatal=self.fatal,
            disk=self._disk,
            now=self._loop.time,
            identity=self._identity,
            pace=self._pace,
            unix_ms=self._time_of_day.now_ms,
        )

    def _proposer(self, shard: Any) -> Proposer:
        replica = self.replicas.get(shard.id)
        if replica is not None:
            return replica.proposer
        proposer = Proposer(
            shard, self.config.node, None, None, send=self.peers.send, wake=self.turn.schedule, now=self._loop.time
        )
        self.turn.remote.append(proposer)
        return proposer

    def _accept(self, cluster_view: bool) -> Connection:
        return self.server.connect(cluster_view)

    # -- certificates

    def _follow_certificates(self) -> None:
        """From now on new ones are taken up: by CONFIG SET, or on SIGHUP."""
        self._tls_wanted = tls.options_of(self.config)
        self.live.guard(tls.check)
        self.live.watch(self._watch_tls)
        self._loop.add_signal_handler(signal.SIGHUP, self.renew_tls)

    def _watch_tls(self, config: Config) -> None:
        """CONFIG SET of something about TLS."""
        if tls.options_of(config) != self._tls_wanted:
            self._tls_wanted = tls.options_of(config)
            self.renew_tls()

    def renew_tls(self) -> None:
        """Certificates are read anew, for what connects from now on: CONFIG SET, or SIGHUP as their files changed."""
        task = self._loop.create_task(self._renew_tls(self.live.config))
        self._tasks.append(task)
        task.add_done_callback(self._tasks.remove)

    async def _renew_tls(self, config: Config) -> None:
        try:
            tls.check(config)
            await self._doors.renew(config)
            await self.peers.renew(tls.peer_contexts(config))
        except ConfigError as error:
            log.warning("certificates_not_renewed", option=error.option, reason=error.reason)
        else:
            log.info("certificates_renewed")

    # -- the disk

    def _choose_sync(self, config: Config) -> None:
        """`always` asks for an fdatasync after each write; otherwise what is written counts at once."""
        if config.appendfsync == "always":
            self.journal.sync_request = self._request_sync
            self._ask_sync()
        else:
            self.journal.sync_request = lambda _descriptors, _sequence: self._durable(self.journal.count_written())

    def _request_sync(self, descriptors: tuple[int, ...], sequence: int) -> None:
        if self.journal.frame_bytes <= SYNC_BYTES_AT_ONCE:
            self._syncer.request_at_once(descriptors, sequence)
        else:
            self._syncer.request(descriptors, sequence)

    def _ask_sync(self) -> None:
        if self.journal.sequence > self.journal.synced:
            self._syncer.request(self.journal.ask_sync(), self.journal.sequence)

    async def _sync_every_second(self) -> None:
        """With `everysec` all that was written; with `no` only what would keep segments from being freed; with `always`
        there is nothing left."""
        while True:
            await asyncio.sleep(EVERYSEC_S)
            mode = self.live.config.appendfsync
            if mode == "everysec" or (mode == "no" and self.journal.rolled):
                self._syncer.request(self.journal.ask_sync(), self.journal.sequence)

    def _synced(self, sequence: int, error: BaseException | None) -> None:
        self._durable(self.journal.sync_done(sequence, error))

    def _fsync_took(self, seconds: float) -> None:
        self._fsync_seconds.observe(seconds)
        self.server.timekeeper.latency.note("aof-fsync-always", seconds)

    def _durable(self, logs: list[ShardLog]) -> None:
        for shard_log in logs:
            self.replicas[shard_log.shard].group.durable_moved()

    # -- other nodes

    def _deliver(self, peer: str, message: Any) -> None:
        """Raises BadMessage: the link is to be broken. Anything else that goes wrong is fatal: a contradiction in the
        log, or a fault of ours in the middle of a change."""
        kind, shard = message[0], message[1] if len(message) > 1 else None
        if type(shard) is not int or not 0 <= shard < len(self.proposers):
            raise BadMessage(f"no shard {shard!r:.40}")
        try:
            if kind <= REPLICA_KIND_MAX:
                replica = self.replicas.get(shard)
                if replica is not None and not self._guess.is_open:
                    self._receive(replica, peer, message)
            elif kind in {USERS_TELL, USERS_HAVE}:
                self.server.shared_users.receive(peer, message)
            elif kind == ANNOUNCE:
                self.server.endpoints.receive(peer, message)
            elif kind == SHARD_FULL:
                self.server.evictor.receive(peer, message)
            elif kind >= PUBLISH:
                self.server.peer_messages.receive(peer, message)
            elif kind >= ACKS_ASK:
                self.server.acks.receive(peer, message)
            else:
                self.proposers[shard].receive(peer, message)
        except BadMessage:
            raise
        except Exception as error:  # noqa: BLE001
            self.fatal(error)

    def _receive(self, replica: Replica, peer: str, message: Any) -> None:
        if message[0] == INTRODUCE and not self._vetting.introduced(peer, message):
            return
        try:
            replica.receive(peer, message)
        except LogDivergence:
            self._vetting.diverged(peer, replica.shard.id)

    def _correct_guess(self, fingerprint: str) -> None:
        """Another node of this cluster has the map of this fingerprint."""
        if not self.begins_anew and self._guess.correct(fingerprint):
            self.stop()
            self.begins_anew = True

    def _link_up(self, peer: str) -> None:
        self._guess.confirm(peer)
        self.peers.send(peer, self.server.endpoints.message())
        for replica in self.replicas.values():
            replica.link_up(peer)
        self.server.notifier.link_up(peer)
        self.server.shared_users.link_up(peer)

    def _link_down(self, peer: str) -> None:
        self.server.link_down(peer)
        for replica in self.replicas.values():
            replica.link_down(peer)
        for proposer in self.turn.remote:
            proposer.link_lost(peer)
        self.server.shared_users.link_down(peer)

    # -- time

    async def _tick(self) -> None:
        for turn in itertools.count():
            if not self._guess.is_open:
                for replica in self.replicas.values():
                    replica.tick()
            if turn % 4 == 0:
                self._headroom.look()
                self._share_descriptors()
                self.server.tick()
                self.server.shared_users.tick()
                self.server.readiness.tick()
                for proposer in self.proposers:
                    proposer.tick()
            due_at = self._loop.time() + TICK_S
            await asyncio.sleep(TICK_S)
            self.server.timekeeper.tick(self._loop.time() - due_at)

    def _share_descriptors(self) -> None:
        """Clients get what files leave; some have to go where files had to take what was held back for them."""
        self._places.look()
        if self._disk.refill():
            self.server.close_surplus()

    async def _keep_up(self) -> None:
        trimmed, commands = 0, 0
        for turn in itertools.count(TRIM_TURNS):
            before, commands = commands, self.server.stats.commands
            if turn - trimmed >= TRIM_TURNS and commands - before < QUIET_COMMANDS:
                self._worker.submit(platform.trim_heap, lambda _error: None)
                trimmed = turn
            await asyncio.sleep(UPKEEP_S)
            self.server.close_idle()
            self.server.outbox.tick()
            self.server.stats.sample()
            self.server.client_limits.look()
            self._vetting.review()
            self.journal.release()
            for replica in self.replicas.values():
                replica.start_upkeep()
                replica.send_snapshots()
                replica.place_leader(follow_clients=self.live.config.follow_clients)

    # -- stop

    def fatal(self, error: BaseException) -> None:
        """Stops the node at once: nothing more is acknowledged."""
        if isinstance(error, manifest.WrongDirectory):
            log.critical("node_cannot_start", error=str(error))
            self._remove_pid()
        else:
            log.critical("node_failed", error=f"{type(error).__name__}: {error}", exc_info=error)
        os._exit(1)

    def _or_fatal(self, action: Callable[[str], None], what: str) -> None:
        """An exception leaves parts of the node that were not told: they would wait for ever."""
        try:
            action(what)
        except Exception as error:  # noqa: BLE001
            self.fatal(error)

    def _keep_running(self, work: Coroutine[Any, Any, None]) -> None:
        """Until the node stops: without it the node is not whole."""

        def ended(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and (error := task.exception()) is not None:
                self.fatal(error)

        task = self._loop.create_task(work)
        task.add_done_callback(ended)
        self._tasks.append(task)

    def stop(self) -> None:
        """Asks for an orderly stop."""
        self.begins_anew = False
        self._stopping.set()

    def end(self, at_once: bool) -> None:
        """Asked for by a signal. A node that nobody knows yet owes nothing, and may still have much to read."""
        if at_once or not self._known:
            log.warning("node_ended_at_once", node=self.config.node, during="stop" if self._known else "start")
            self._remove_pid()
            os._exit(int(at_once))
        self._loop.call_soon_threadsafe(self.stop)

    def _remove_pid(self) -> None:
        file = self.config.dir / "respkv.pid"
        if file.exists() and file.read_text() == f"{os.getpid()}\n":
            file.unlink()

    async def run_until_stopped(self) -> None:
        await self._stopping.wait()
        await self._shut_down()

    async def _shut_down(self) -> None:
        log.info("node_stopping", node=self.config.node)
        self.server.readiness.phase = "stopping"
        self._doors.close()
        self.server.acks.stop()
        self.server.shared_users.stop()
        end = time.monotonic() + STOP_S
        await self._wait_while(self._is_wanted, end)
        self.server.close_blocked()
        for connection in list(self.server.clients.values()):
            connection.close_when_answered()
        await self._wait_while(self._busy, end)
        self._vetting.stopping()
        await self.peers.leave()
        await self._wait_while(self._owes, end)
        for task in self._tasks:
            task.cancel()
        for connection in list(self.server.clients.values()):
            connection.close_now()
        await self.peers.stop()
        self._stop_metrics()
        self._syncer.stop()
        self.turn.is_over = True
        self.journal.close()
        for replica in self.replicas.values():
            replica.close()
        self._worker.stop()
        self._disk.release()
        self._remove_pid()
        log.info("node_stopped", node=self.config.node)

    async def _wait_while(self, condition: Callable[[], bool], end: float) -> None:
        self._step_aside()
        while time.monotonic() < end and condition():
            await asyncio.sleep(0.01)
            self._step_aside()  # should leadership have come back meanwhile

    def _step_aside(self) -> None:
        for replica in self.replicas.values():
            replica.step_aside()

    def _is_wanted(self) -> bool:
        """Whether leadership is still here while somebody could take it."""
        return any(replica.group.leader and replica.group.transferring for replica in self.replicas.values())

    def _owes(self) -> bool:
        """Whether another node waits for an outcome."""
        return any(replica.proposer.outcomes.owes for replica in self.replicas.values())

    def _busy(self) -> bool:
        """Whether anybody waits for this node."""
        withdrawing = any(proposer.blocked for proposer in self.server.proposers)
        return self._is_wanted() or self._owes() or withdrawing or bool(self.server.busy_clients())


class _FatalGate:
    """Passes link events to `Vetting`, and stops the node on any error other than a malformed message."""

    def __init__(self, vetting: Vetting, fatal: Callable[[BaseException], None]) -> None:
        self.link_up = vetting.link_up
        self.link_down = vetting.link_down
        self._vetting = vetting
        self._fatal = fatal

    def heard(self, name: str, claim: Any) -> None:
        try:
            self._vetting.heard(name, claim)
        except BadMessage:
            raise
        except Exception as error:  # noqa: BLE001
            self._fatal(error)


def _tame_collector() -> None:
    """What there is before the first client stays: no collection need look at it again, and few need be made."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(50_000, 20, 100)


_CANNOT_START = (StartError, JournalDamaged, JournalInUse, StorageError, UsersError, ConfigError)


def run(config: Config, on_listening: Callable[[], None] = lambda: None) -> int:
    """Runs a node in the foreground until it is told to stop; returns the exit status. Logging is set up already.

    `on_listening` is called whenever the node has opened its client listeners.
    """
    status = None
    while status is None:
        try:
            status = uvloop.run(_main(config, on_listening))
        except (*_CANNOT_START, OSError) as error:
            log.critical("node_cannot_start", error=str(error))
            return 1
    return status


async def _main(config: Config, on_listening: Callable[[], None]) -> int | None:
    """The node's exit status; None if it is to begin anew."""
    node = Node(config)
    signals.heed(node.end)
    await node.start()
    on_listening()
    await node.run_until_stopped()
    return None if node.begins_anew else node.exit_status
