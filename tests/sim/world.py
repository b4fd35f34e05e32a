"""The simulated world: one clock, one event queue and one seed, with its nodes, links and clients.

Time advances only from event to event. Events due at the same time run in the order in which they were scheduled. An
event belongs either to the world or to a node's process; it is dropped if that process has ended, and waits while it is
paused or busy.
"""

from __future__ import annotations

import asyncio
import heapq
import random
import re
import shutil
import string
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from respkv.cluster.map import ClusterMap
from respkv.cluster.topology import Topology
from respkv.shard.state.script_calls import Script
from tests.sim.checks.catalog import Check
from tests.sim.checks.excuses import Excuses
from tests.sim.checks.freshness import Freshness
from tests.sim.checks.invariants import UNIX_S, Broken, InvariantChecker
from tests.sim.checks.linearizable import History
from tests.sim.checks.slot_ownership import SlotOwnership
from tests.sim.checks.watch_check import WatchedExec
from tests.sim.disk import ProcessDied
from tests.sim.event_log import EventLog
from tests.sim.faults.aimed_faults import MIGRATION_STEPS, RECOVERY_STEPS, ROUND_STEPS
from tests.sim.faults.corrupt_blocks import BlockCorruption, LostBlocks
from tests.sim.faults.corrupt_replicas import Corruption
from tests.sim.faults.lost_copies import LostCopies
from tests.sim.network import Network
from tests.sim.node import SimNode, address_of
from tests.sim.parameters import Parameters, small_tunables
from tests.sim.replica import SimReplica
from tests.sim.workloads.workload import Workload

if TYPE_CHECKING:
    from tests.sim.workloads.clients import Client
    from tests.sim.workloads.connection_order import OrderWorkload

INSTANT_STEPS_MAX = 1_000_000
_EARLIER = 1 << 60
Action = Callable[[], None]
Event = tuple[float, int, SimNode | None, int, Action]


@cache
def _topology(names: str, shards: int, replicas: int) -> Topology:
    return Topology.build(map(address_of, names), shards, replicas, cluster_id="sim")


class World:
    """The state of one simulation. It must be used within `seams.installed`.

    Attributes:
        nodes, names: the machines that exist, which are named by one letter each. Not all of them are members.
        topology, founders: the topology with which the cluster was founded, and its nodes.
        cluster_map: the newest map that any node has adopted.
        change_step: called with the node and the kind of each step of a membership change, as the step is taken.
        round_step, migration_step: the same for each step of a cross-shard round, and of a slot migration.
        script_call: called before each call of a script that the coordinator executes, except in a scenario.
        delays_handover: set by a scenario, so that no source reports that it is ready for its handover.
        logs: the nodes' log events, each with its `event`, its `level` and the node that it occurred `on`.
        slot_tables: by pipeline, the slot tables that its node may have used to route it.
    """

    def __init__(self, seed: int, parameters: Parameters, root: Path) -> None:
        self.seed = seed
        self.parameters = parameters
        self.root = root
        self.rng = random.Random(seed)
        self.patches = ExitStack()  # those that are installed on demand
        self.now = 1000.0
        self.current: SimNode | None = None
        self.segment_bytes = parameters.segment_bytes
        self.journal_segment_bytes = parameters.journal_segment_bytes
        self.journal_keep_bytes = parameters.journal_keep_bytes
        self.timeout_ms = parameters.timeout_ms
        self.tunables = parameters.tunables or small_tunables(parameters)
        self.sync_s = parameters.sync_s
        self.inline_sync = parameters.inline_sync
        self.names = string.ascii_letters[: parameters.nodes]
        self.topology = _topology(self.names, parameters.shards, parameters.replicas)
        self.cluster_map = ClusterMap.initial(self.topology)
        self.change_step: Callable[[SimNode, str], None] = lambda _node, _kind: None
        self.round_step: Callable[[SimNode, str], None] = lambda _node, _kind: None
        self.migration_step: Callable[[SimNode, str], None] = lambda _node, _kind: None
        self.script_call: Callable[[SimNode, Script], None] = lambda _node, _script: None
        self.delays_handover = False
        self._copy_began_at = 0.0
        self.slot_tables: dict[object, list[tuple[int, ...]]] = {}
        self.damaged: SimNode | None = None  # the node that has lost its data, until the cluster has recovered
        self.shrink_requested_at = -1  # the revision at the last request for fewer than three replicas
        self.event_log = EventLog(lambda: self.now, hashes_payloads=not parameters.rocksdb_nodes)
        self.logs: list[dict[str, Any]] = []
        self.checks: Counter[Check] = Counter()  # how often each has run
        self.invariants = InvariantChecker(self)
        self.freshness = Freshness(self)
        self.slot_ownership = SlotOwnership(self)
        on_a_minority, on_a_majority = (
            (BlockCorruption, LostBlocks) if parameters.rocksdb_nodes else (Corruption, LostCopies)
        )
        self.corruption = on_a_majority(self) if parameters.loses_copies else on_a_minority(self)
        self.excuses = Excuses()
        self.last_flush_at = -1.0  # when a leader last executed FLUSHALL or FLUSHDB
        self.lacked_intact_copy_at = -1.0  # when a command last met corruption that no available replica could repair
        self.history = History()
        self.watched_execs: list[WatchedExec] = []
        self.network = Network(self)
        self.clients: list[Client] = []
        self.workload = Workload(parameters)
        self.order_workload: OrderWorkload | None = None
        self.elected: Callable[[SimNode], None] = lambda _node: None  # called for each new leader
        self.steps = self._steps_before_now = 0
        self.faults_ended = False  # faults have ended; a node that dies of an earlier one is restarted
        self._events: list[Event] = []
        self._count = 0
        self._replicas: dict[int, list[SimReplica]] = {}
        shutil.rmtree(root, ignore_errors=True)
        root.mkdir(parents=True)
        self.nodes = {name: SimNode(self, name) for name in self.names}
        self.founders = dict(self.nodes)
        for node in self.nodes.values():
            self._set_clocks(node)
        self._unused_names = list(string.ascii_letters[len(self.names) :])

    def start(self) -> None:
        parameters, network = self.parameters, self.network
        network.drop, network.duplicate, network.reorder = parameters.drop, parameters.duplicate, parameters.reorder
        network.again = parameters.again
        network.latency_s, network.late_s = parameters.latency_s, parameters.late_s
        for node in self.nodes.values():
            node.start()

    def _set_clocks(self, node: SimNode) -> None:
        parameters, rng = self.parameters, self.rng
        node.clock_rate = 1 + self._drift(node) * parameters.drift
        node.clock_offset = rng.random() * 1e5
        is_right = parameters.one_wrong_clock and node is not self.wrong_clock
        node.wall_offset_s = UNIX_S + rng.uniform(-1, 1) * parameters.wall_skew_s * (not is_right)

    def add_node(self, options: dict[str, Any] | None = None) -> SimNode:
        """Starts a new machine with `--join`, and with these fields of `Config`."""
        name = self._unused_names.pop(0)
        node = self.nodes[name] = SimNode(self, name)
        node.options |= options or {}
        self.names += name
        self._set_clocks(node)
        node.start()
        return node

    def retire(self, node: SimNode) -> None:
        """Takes a machine away for good."""
        if node.name in self.nodes:
            if node.up:
                node.kill()
            del self.nodes[node.name]
            self.names = self.names.replace(node.name, "")

    @property
    def wrong_clock(self) -> SimNode:
        """The node with the wrong wall clock in seeds that have only one. It is the preferred leader."""
        return self.founders[self.topology.shards[0].replicas[0]]

    @property
    def bad_disk(self) -> SimNode:
        """The only node whose records the fault "corruption" hits, so that the others can always repair it."""
        replicas = self.topology.shards[0].replicas
        return self.founders[replicas[self.seed // 2 % 2 % len(replicas)]]

    @property
    def has_corruption(self) -> bool:
        return any(node.disk.is_corrupt for node in (*self.founders.values(), *self.nodes.values()))

    def _drift(self, node: SimNode) -> float:
        """Returns the node's clock drift, from -1 to 1.

        It is random for odd seeds. For even seeds the preferred leader is at one extreme and all others at the opposite
        one.
        """
        one_end = self.seed // 2 % 2 * 2 - 1
        if self.seed % 2:
            return self.rng.uniform(-1, 1)
        return one_end if node.name == self.topology.shards[0].replicas[0] else -one_end

    def close(self) -> None:
        for node in self.nodes.values():
            if node.up:
                node.kill()
        self.patches.close()
        shutil.rmtree(self.root, ignore_errors=True)

    # -- time

    def at(self, time: float, node: SimNode | None, action: Action) -> None:
        if self.current is not None and self.current.is_busy:
            time = max(time, self.current.busy_until)
        self._count += 1
        heapq.heappush(self._events, (time, self._count, node, node.process_number if node is not None else 0, action))

    def first(self, node: SimNode, action: Action) -> None:
        """Schedules an event that waited during a pause, ahead of everything else that is due now."""
        self._count += 1
        heapq.heappush(self._events, (self.now, self._count - _EARLIER, node, node.process_number, action))

    def later(self, seconds: float, action: Action) -> None:
        """Schedules an event for the process that is currently running."""
        self.at((self.current or self).now + seconds, self.current, action)

    def fail(self, message: str) -> None:
        """Raises `Broken` in the next event, where the code under test cannot catch it."""

        def raise_broken() -> None:
            raise Broken(message)

        self.at(0.0, None, raise_broken)

    def act(self, node: SimNode, action: Action) -> None:
        """Runs `action` in the node's process, which may die as a result."""
        before, self.current = self.current, node
        loop = asyncio._get_running_loop()
        asyncio._set_running_loop(node.loop)
        try:
            action()
        except ProcessDied:
            node.kill(power=node.dies_by_power)
        else:
            if node.up:
                self.invariants.check_after_event(node)
        finally:
            self.current = before
            asyncio._set_running_loop(loop)

    def _step(self) -> None:
        now, _, node, process_number, action = heapq.heappop(self._events)
        self.steps += 1
        if now > self.now:
            self.now, self._steps_before_now = now, self.steps
        elif self.steps - self._steps_before_now > INSTANT_STEPS_MAX:
            raise Broken(f"no time passes, because {node.name if node else 'the world'} always has more to do")
        if node is None:
            action()
        elif process_number == node.process_number and node.up:
            if node.is_paused or node.is_busy:
                node.deferred.append(action)
            else:
                self.act(node, action)

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while self._events and self._events[0][0] <= end:
            self._step()
        self.now = end

    def step(self, end: float) -> None:
        """Runs the next event if it is due by `end`, and otherwise advances the time to `end`."""
        if self._events and self._events[0][0] <= end:
            self._step()
        else:
            self.now = max(self.now, end)

    def step_until(self, condition: Callable[[], bool], seconds: float) -> bool:
        """Runs until the event after which `condition` holds, for at most `seconds`. Returns whether it holds."""
        end = self.now + seconds
        while not condition():
            if self.now >= end:
                return False
            self.step(end)
        return True

    def run_until(self, condition: Callable[[], bool], seconds: float, what: str) -> None:
        """Runs until `condition` holds. Raises Broken if it does not within `seconds`."""
        end = self.now + seconds
        while not condition():
            step_end = min(end, self.now + 0.02)
            if self.now >= end:
                raise Broken(f"timed out after {seconds} s waiting until {what}")
            self.run(step_end - self.now)

    def clock(self) -> float:
        """Returns CLOCK_BOOTTIME of the process that is currently running."""
        return self.current.clock() if self.current is not None else self.now

    def wall_s(self) -> float:
        """Returns the wall clock of the process that is currently running."""
        return self.current.wall_s() if self.current is not None else self.now + UNIX_S

    # -- events reported by nodes

    def logged(self, event: str, level: str, values: dict[str, object]) -> None:
        self.logs.append(values | {"event": event, "level": level, "on": self.current and self.current.name})
        was_wiped = self.current is not None and self.current.was_wiped
        is_random = not self.parameters.is_scenario
        if event == "replica_damaged" and is_random and not (self.has_corruption or was_wiped):
            raise Broken(f"{self.current.name if self.current else ''}: corruption that was not injected: {values}")
        if event == "peer_history_differs" and is_random and not self.parameters.mistakes:
            raise Broken(f"{self.current.name if self.current else ''} refuses a peer's own directory: {values}")
        detail = " ".join(f"{key}={value}" for key, value in sorted(values.items()))
        detail = re.sub(r"/#\d+", "/#", detail)  # the path of an unnamed file has its inode, which differs in a replay
        self.event_log.record(self.current.name if self.current else "", event, detail.replace(str(self.root), ""))
        self.corruption.on_event(event)
        if event == "keys_rewritten":
            self.slot_ownership.expect_rewrite(values["shard"])
        elif event == "replica_created":
            self.network.end_replays(self.current.name, values["shard"])
        elif event == "map_proposed":
            self.change_step(self.current, event)
        elif event in ROUND_STEPS + RECOVERY_STEPS:
            self.round_step(self.current, event)
        elif event in MIGRATION_STEPS:
            if event == "import_proposed":
                self._copy_began_at = self.now
            self.migration_step(self.current, event)

    def adopted(self, node: SimNode, cluster_map: ClusterMap) -> None:
        """Notes the map with which a node starts, and each one that it adopts."""
        if node.own_directory is None:
            self.invariants.check_map(node, cluster_map)
            for client in self.clients:
                if client.node is node and client.waiting:
                    self.slot_tables[client.waiting[0].session].append(cluster_map.topology.slots)
            if cluster_map.revision > self.cluster_map.revision:
                before, self.cluster_map = self.cluster_map.last_change, cluster_map
                if (ended := cluster_map.last_change) != before and ended is not None:
                    outcome = "cancelled" if ended.is_cancelled else "completed"
                    self.event_log.record("", f"{outcome}: {' '.join(ended.title.split()[:2])}", ended.title)
                self.change_step(node, "map_published")

    @property
    def allows_handover(self) -> bool:
        """Whether a source that has caught up may report that it is ready."""
        return not self.delays_handover and self.now >= self._copy_began_at + self.parameters.staging_s

    def forget_lost_entries(self, replica: SimReplica) -> None:
        """Accepts that a shard's only replica has restarted without its unsynced entries, as `appendfsync` allows."""
        assert self.parameters.appendfsync != "always"
        for checker in (self.invariants, self.slot_ownership):
            checker.forget_after(replica.shard.id, replica.group.log.last_index)

    def ended(self, node: SimNode) -> None:
        """Disconnects the clients of a process that has ended, and restarts it if faults are over."""
        if self.faults_ended:
            self.at(self.now, None, node.start)
        for client in self.clients:
            if client.node is node:
                self.at(self.now, None, partial(client.lost, node.process_number))

    @property
    def shards(self) -> list[int]:
        """The shards of the newest map that have not been removed."""
        return [shard.id for shard in self.cluster_map.topology.live_shards]

    def replicas_of(self, shard: int) -> list[SimReplica]:
        """Returns the shard's replicas on running or paused nodes. A misplaced directory is not a replica."""
        nodes = [node for node in self.nodes.values() if node.up and node.own_directory is None]
        return [node.replicas[shard] for node in nodes if shard in node.replicas]

    def leader_of(self, shard: int) -> SimReplica | None:
        """Returns the shard's leader of the latest term."""
        leaders = [replica for replica in self.replicas_of(shard) if replica.group.leader]
        return max(leaders, key=lambda replica: replica.group.term, default=None)

    def is_at_target(self, shard: int) -> bool:
        """Returns whether exactly the replicas in the map exist, and all are healthy and know each other as voters."""
        wanted, replicas = set(self.cluster_map.placement[shard]), self.replicas_of(shard)
        return {replica.node for replica in replicas} == wanted and all(
            replica.is_healthy
            and replica.group.is_configuration_committed
            and replica.group.configuration.voters.keys() == wanted
            and not replica.group.configuration.non_voters
            for replica in replicas
        )

    def up(self) -> list[SimNode]:
        return [node for node in self.nodes.values() if node.up]
