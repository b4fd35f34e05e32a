"""The simulated cluster that scenarios drive: real nodes on a simulated clock, network and disk.

A scenario is a plain function. Simulated time passes only while it calls `run` or `run_until`, or waits for a reply, so
it needs no sleeps and runs with the shipped timeouts. The invariants of `checks.invariants` are checked throughout.

    with Sim(nodes=3, shards=2) as sim:
        sim.call("b", "SET key value")
        sim.operate("ADD-SHARD 2", wait=False)
        sim.run_until("gate_closed")
        sim.kill(sim.leader(0))
        assert sim.call("c", "GET key") == b"value"

The commands of `invoke` and `start_clients` are recorded in the history. A scenario that has a history ends with the
final checks of the seeded runs (`verify`), so it only has to produce a schedule.

Nodes are named `a`, `b` and so on, and a set of nodes is a string of their names.

Further controls are functions in the modules of this package: `executions` (slow commands, and commands without a
connection), `slot_moves` (migrations and handovers), `storage` (files and log trimming), `cold` (cold reads) and
`command_line`.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any, Self, TypeVar

import redis
from pysyncobj import syncobj

from respkv.admin.client import parse_info
from respkv.cluster.map import NEWEST_VERSION
from respkv.constants.tunables import DEFAULT_TUNABLES, Tunables
from respkv.keyspace.hash_slot import slot_of
from respkv.raft.messages import ACK, PREVOTE
from respkv.shard.handle import ShardHandle
from respkv.shard.protocol.messages import VOUCH
from tests.sim import disk, seams
from tests.sim.checks import final_checks
from tests.sim.checks.invariants import Broken
from tests.sim.checks.linearizable import FOREVER, Operation
from tests.sim.network import Hold
from tests.sim.node import SimNode
from tests.sim.parameters import for_scenario
from tests.sim.replica import SimReplica
from tests.sim.sockets import RedisConnection, SimWire, Socket
from tests.sim.workloads.changes import Operator
from tests.sim.workloads.clients import Client, idle_client
from tests.sim.world import World
from tests.support.engines import ENGINE

WAIT_S = 60.0
POLL_S = 0.02

Filter = Callable[[Any], object]
_Result = TypeVar("_Result")


class Sim:
    """A cluster that is ready on entry: it has the newest cluster version, and the preferred replicas lead.

    Shard i prefers node i modulo their count. `options` are fields of `Config`. `replicas` is at most three by
    default. With `start=False`, the scenario starts the nodes itself.

    Attributes:
        world: the event queue, with `now`, `network` and the newest `cluster_map`.
        expects_internal_errors: otherwise a command that ends in an internal error fails the scenario on exit.
    """

    def __init__(
        self,
        nodes: int = 3,
        shards: int = 1,
        replicas: int | None = None,
        *,
        seed: int = 1,
        tunables: Tunables = DEFAULT_TUNABLES,
        start: bool = True,
        **options: Any,
    ) -> None:
        options = {"enable_debug_command": "yes"} | ({"engine": ENGINE} if ENGINE else {}) | options
        parameters = for_scenario(nodes, shards, replicas or min(nodes, 3), tunables, options)
        self.world = World(seed, parameters, disk.directory())
        self.expects_internal_errors = False
        self._starts = start
        self._ports = itertools.count(50_000)
        self._exit = ExitStack()

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            stack.enter_context(seams.installed(self.world))
            stack.callback(self.world.close)
            # The library's global clock would keep the whole cluster in memory.
            stack.callback(setattr, syncobj, "monotonicTime", syncobj.monotonicTime)
            if self._starts:
                self.world.start()
                self.wait_ready()
            self._exit = stack.pop_all()
        return self

    def __exit__(self, error_type: object, *_error: object) -> None:
        try:
            if error_type is None and self.world.history.operations and not self.world.faults_ended:
                self.verify()
        finally:
            print(self.world.event_log.last(200, messages=False))  # pytest shows this if the test fails
            self._exit.close()
        failures = [repr(logged) for logged in self.events("command_failed")]
        assert self.expects_internal_errors or not failures, failures
        assert not self.world.event_log.counts["prefetch_failed"], self.events("prefetch_failed")

    # -- inspection

    def __getitem__(self, name: str) -> SimNode:
        return self.world.nodes[name]

    @property
    def running(self) -> str:
        return "".join(node.name for node in self.world.up())

    def leader(self, shard: int = 0) -> str:
        """Waits until the shard has a leader that serves reads, and returns its name.

        That can be a leader that has just been cut off. `elect` waits for its successor.
        """

        def find() -> str | None:
            leader = self.world.leader_of(shard)
            return leader.node if leader is not None and leader.group.readable else None

        return self.run_until(find, f"shard {shard} has a leader")

    @property
    def leaders(self) -> str:
        """The leader of each shard, in shard order, or `-` for a shard that has none."""
        return "".join(leader.node if (leader := self.world.leader_of(shard)) else "-" for shard in self.world.shards)

    def replica(self, name: str, shard: int = 0) -> SimReplica:
        return self[name].replicas[shard]

    def log_entries(self) -> int:
        """Returns the number of entries that all shards have logged."""
        return sum(self.replica(self.leader(shard), shard).group.log.last_index for shard in self.world.shards)

    def handle(self, name: str, shard: int = 0) -> ShardHandle:
        return self[name].core.handles[shard]

    def shard_of(self, key: str | bytes) -> int:
        return self.world.cluster_map.topology.slots[slot_of(key.encode() if isinstance(key, str) else key)]

    def keys_of_shard(self, shard: int, count: int = 1, prefix: str = "k") -> list[str]:
        keys = (f"{prefix}{number}" for number in itertools.count())
        return list(itertools.islice((key for key in keys if self.shard_of(key) == shard), count))

    def info(self, name: str, section: str = "everything") -> dict[str, str]:
        return parse_info(self.call(name, f"INFO {section}").decode())

    def events(self, event: str, **fields: object) -> list[dict[str, Any]]:
        """Returns the log events of this name, with these field values. The field `on` is the node that logged it."""
        wanted = {"event": event, **fields}.items()
        return [logged for logged in self.world.logs if wanted <= logged.items()]

    # -- time

    def run(self, seconds: float) -> None:
        self.world.run(seconds)

    def run_until(
        self, goal: str | Callable[[], Any], what: str = "", seconds: float = WAIT_S, **fields: object
    ) -> Any:
        """Runs until a node logs the event `goal` with these field values, or until the function `goal` is truthy.

        Returns that event or value. Time stops right after the callback in which the goal was reached, so messages
        from that callback have not arrived yet. A function that sends commands is called every `POLL_S` instead.
        """
        world = self.world
        if isinstance(goal, str):
            what, goal = what or goal, self._next_event(goal, fields)
        end = world.now + seconds
        while True:
            steps = world.steps
            if value := goal():
                return value
            if world.now >= end:
                raise Broken(f"timed out after {seconds} simulated seconds: {what or 'the condition holds'}")
            if world.steps == steps:
                world.step(end)
            else:
                world.run(POLL_S)

    def _next_event(self, event: str, fields: dict[str, object]) -> Callable[[], dict[str, Any] | None]:
        logs, wanted = self.world.logs, {"event": event, **fields}.items()
        seen = len(logs)

        def find() -> dict[str, Any] | None:
            nonlocal seen
            new, seen = logs[seen:], len(logs)
            return next((logged for logged in new if wanted <= logged.items()), None)

        return find

    def wait_ready(self) -> None:
        """Waits until a new cluster is in the state that it has on entry."""
        nodes = self.world.up()
        self.run_until(
            lambda: all(node.accepts_clients and node.core.maps.current.version == NEWEST_VERSION for node in nodes),
            "the new cluster has raised its version",
        )
        for shard in self.world.topology.shards:
            self.transfer(shard.id, shard.replicas[0])
        self.wait_caught_up()

    def wait_for_leaders(self, names: str) -> None:
        self.run_until(lambda: self.leaders == names, f"the leaders are {names}")

    def wait_caught_up(self) -> None:
        """Waits until all running replicas have applied the whole log, and know their leaders."""
        world = self.world

        def is_caught_up(shard: int) -> bool:
            leader = world.leader_of(shard)
            return (
                leader is not None
                and all(each.group.applied == leader.group.log.last_index for each in world.replicas_of(shard))
                and all(node.core.maps.current.revision == world.cluster_map.revision for node in world.up())
                and all(each.group.leader_id == leader.node for each in world.replicas_of(shard))
            )

        self.run_until(lambda: all(map(is_caught_up, world.shards)), "all replicas have applied the whole log")

    def assert_replicas_equal(self) -> None:
        self.wait_caught_up()
        for shard in self.world.shards:
            digests = {replica.node: replica.digest() for replica in self.world.replicas_of(shard)}
            assert len(set(digests.values())) == 1, f"the replicas of shard {shard} differ: {digests}"

    def act(self, name: str, action: Callable[[], _Result]) -> _Result:
        """Calls `action` in the node's process. Use it for internal calls that change state or need the event loop."""
        results: list[_Result] = []
        self.world.act(self[name], lambda: results.append(action()))
        assert results, f"{name} has died"
        return results[0]

    # -- clients

    def socket(
        self, name: str, *, cluster_view: bool = False, sentinel: bool = False, host: str = "127.0.0.1"
    ) -> Socket:
        """Opens a connection from `host`."""
        node = self[name]

        def accept() -> Any:
            return node.server.sentinel.connect() if sentinel else node.server.connect(cluster_view)

        return Socket(node, accept, (host, next(self._ports)))

    def connect(self, name: str, *, cluster_view: bool = False, sentinel: bool = False) -> SimWire:
        """Opens a connection to the node's standalone view, cluster view or Sentinel port."""
        return SimWire(self.socket(name, cluster_view=cluster_view, sentinel=sentinel))

    def client(self, name: str, *, cluster_view: bool = False, **options: Any) -> redis.Redis:
        """Returns a redis-py client that does not retry."""
        connect = partial(self.socket, name, cluster_view=cluster_view)
        options = {"protocol": 2, "socket_timeout": WAIT_S} | options
        return redis.Redis(connection_pool=redis.ConnectionPool(RedisConnection, connect=connect, **options))

    def cluster_client(self, name: str) -> redis.RedisCluster:
        """Returns a redis-py cluster client that gets its first slot map from this node."""
        socket = self.socket

        class Connection(RedisConnection):
            def __init__(self, **options: Any) -> None:
                super().__init__(partial(socket, options["host"].removeprefix("host-"), cluster_view=True), **options)

        node = self.world.cluster_map.topology.node(name)
        url = f"redis://{node.host}:{node.cluster_port}"
        return redis.RedisCluster.from_url(url, connection_class=Connection, protocol=2, socket_timeout=WAIT_S)

    def call(self, name: str, command: str | Sequence[bytes]) -> Any:
        """Sends one command on a new connection and returns its reply, as `Wire` does."""
        with self.connect(name) as wire:
            return wire(command)

    def send(self, name: str, *commands: str | Sequence[Any], cluster_view: bool = False) -> SimWire:
        """Sends a pipeline on a new connection. No time passes, so the commands of several calls arrive together."""
        wire = self.connect(name, cluster_view=cluster_view)
        wire.send(*commands)
        return wire

    # -- the history

    def start_clients(self) -> None:
        """Starts two clients that send random commands to random nodes."""
        world = self.world
        world.clients += [Client(world, len(world.clients) + number) for number in range(2)]

    def invoke(self, name: str, *commands: str) -> Operation:
        """Sends a pipeline from a new client, and returns its last operation. No time passes.

        The commands are those of `checks.model`, such as `TRANSACTION - | INCR x | INCR y`. `-` stands for an empty
        argument. A key's first letter indicates its type (`model.read_of`), and only recorded commands may write it.
        """
        client = idle_client(self.world)
        assert client.connect(self[name]), f"{name} accepts no clients"
        client.send([[b"" if word == "-" else word.encode() for word in command.split()] for command in commands])
        return client.waiting[-1]

    def wait_applied(self, operation: Operation, seconds: float = 6.0) -> Any:
        """Waits for an operation's reply, checks that the operation was applied, and returns the reply."""
        self.run_until(lambda: operation.completed < FOREVER, f"this succeeds: {operation}", seconds)
        assert operation.outcome == "applied", f"this has failed: {operation}"
        return operation.reply

    def execute(self, name: str, *commands: str) -> Any:
        """Like `invoke`, but returns the last reply."""
        return self.wait_applied(self.invoke(name, *commands))

    def verify(self) -> None:
        """Ends the scenario: releases all holds, ends all faults, restarts all nodes, and runs the final checks.

        Every change must complete, the history must be linearizable, replicas must be equal, and nothing may leak.
        """
        world = self.world
        for hold in list(world.network.holds):
            hold.release()
        world.delays_handover = False
        final_checks.run(world, Operator(world))

    # -- operations

    def operate(self, request: str, through: str = "", *, wait: bool = True) -> dict[str, Any]:
        """Sends `CLUSTER CHANGE request`, such as `ADD-SHARD 1` or `MOVE 0 a d`, and returns its plan."""
        reply = self.call(through or self.running[0], f"CLUSTER CHANGE {request}")
        assert not isinstance(reply, Exception), reply
        if wait:
            self.wait_for_change()
        return json.loads(reply)

    def wait_for_change(self) -> None:
        """Waits until all running nodes have a map in which the change has ended."""
        world = self.world
        self.run_until(
            lambda: not world.cluster_map.change and all(n.core.maps.current == world.cluster_map for n in world.up()),
            "the change has ended",
            5 * WAIT_S,
        )

    def join(self, **options: Any) -> str:
        """Starts a new node with `--join`, waits until shard 0's leader considers it alive, and returns its name."""
        name = self.world.add_node(options).name

        def is_alive() -> bool:
            return any(each.id == name and each.is_alive for each in self[self.leader()].server.changes.status().nodes)

        self.run_until(lambda: self[name].accepts_clients and is_alive(), f"{name} has joined")
        return name

    def transfer(self, shard: int, name: str) -> None:
        """Makes a node the shard's leader."""

        def leads() -> bool:
            leader = self.leader(shard)
            if leader != name and not self.replica(leader, shard).group.transferring:
                self.begin_transfer(leader, name, shard)
                self.run(POLL_S)
            return leader == name

        self.run_until(leads, f"{name} leads shard {shard}")

    def begin_transfer(self, leader: str, successor: str, shard: int = 0) -> None:
        self.act(leader, partial(self.replica(leader, shard).group.transfer, successor))

    def elect(self, name: str, shard: int = 0) -> None:
        """Waits until a node has replaced the shard's lost leader. No other node campaigns meanwhile."""
        others = self.world.names.replace(name, "")
        prevotes = self.hold(PREVOTE, sources=others, where=lambda message: message[1] == shard)
        self.run_until(lambda: self.replica(name, shard).group.readable, f"{name} leads shard {shard}")
        prevotes.discard()

    # -- faults

    def kill(self, names: str, *, power: bool = False) -> None:
        """Ends the nodes' processes as `kill -9` does. With `power`, their disks also lose all unsynced data."""
        for name in names:
            self[name].kill(power=power, keeps_some=False)

    def start(self, names: str) -> None:
        """Starts nodes, with their `options`, and does not wait."""
        for name in names:
            self[name].start()

    def restart(self, names: str, *, power: bool = False) -> None:
        self.kill(names, power=power)
        self.start(names)

    def rejoin(self, names: str) -> None:
        """Starts nodes, and waits until they accept clients and have caught up."""
        self.start(names)
        self.run_until(lambda: all(self[name].accepts_clients for name in names), f"{names} accept clients")
        self.wait_caught_up()

    def partition(self, *groups: str, notice: bool = False) -> None:
        """Cuts the links between nodes that share no group, so a node that is in none is isolated.

        With `notice`, both ends see a reset at once.
        """
        self.world.network.partition(*groups, notice=notice)

    def isolate(self, names: str, *, notice: bool = False) -> None:
        self.partition(names, "".join(name for name in self.world.names if name not in names), notice=notice)

    def disconnect(self, name: str, peers: str) -> None:
        """Cuts a node's links to `peers`, which loses their messages in flight. Both ends notice at once."""
        for peer in peers:
            self.world.network.cut_off(name, peer, notice=True)
        self.run(0)

    def reconnect(self, name: str, peers: str) -> None:
        """Replaces a node's links to `peers`, whether they are cut or up, and waits until they carry traffic."""
        ends = {end for peer in peers for end in ((name, peer), (peer, name))}
        self.disconnect(name, peers)
        self.world.network.cut -= ends
        self.world.network.redial()
        self.run_until(lambda: all(other in self[one].core.peers.links for one, other in ends), f"{name} reconnects")

    def heal(self) -> None:
        self.world.network.heal()

    def slow_disk(self, name: str, seconds: float) -> None:
        """Makes each later sync and worker job of a node take `seconds`."""
        self[name].sync_s = (seconds, seconds)

    def repair_disk(self, name: str) -> None:
        self[name].sync_s = self.world.sync_s

    # -- messages

    def deliver(self, source: str, target: str, message: Any) -> None:
        """Hands a node a peer's message now, and lets it finish that loop iteration."""
        self.act(target, partial(self[target].deliver, source, message))
        self.run(0.0)

    def hold(self, *kinds: int, sources: str = "", targets: str = "", where: Filter = lambda _: True) -> Hold:
        """Holds back the messages of these kinds, between these nodes, that `where` selects. The links stay up.

        The default of each is all. A message is a list that starts with its kind and its shard.
        """
        return self.world.network.hold(sources, targets, lambda each: (not kinds or each[0] in kinds) and where(each))

    def hold_commits(self, shard: int | None = None) -> Hold:
        """Keeps every replica of `shard`, or of all shards, from committing. Reads are not confirmed either."""
        return self.hold(ACK, VOUCH, where=lambda each: shard in (None, each[1]))

    def hold_from(self, kind: int, source: str, target: str) -> Hold:
        """Holds back the next message of this kind and all that follow it, as a stalled TCP connection does."""
        hold = self.hold(sources=source, targets=target, where=lambda each: hold.messages or each[0] == kind)
        return hold

    def record(self, *kinds: int, sources: str = "", targets: str = "") -> list[Any]:
        """Returns a list that receives the messages that `hold` would select, unless an earlier hold takes them."""
        messages: list[Any] = []
        self.hold(*kinds, sources=sources, targets=targets, where=messages.append)
        return messages
