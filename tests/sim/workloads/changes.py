"""The simulated operator, who requests membership and shard changes from any node through its real `server.changes`.

Requests are made blindly while faults are injected, so many are refused, time out or race with each other. Afterwards
the operator replaces a lost machine and cancels a migration that wrong clocks block. Every other change must complete.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from respkv.cluster.map import NEWEST_VERSION, ClusterMap, Transfer
from respkv.control.planning import planner, shard_planner
from respkv.control.planning.planner import Decision, Request
from respkv.keyspace.hash_slot import as_ranges, slot_of
from respkv.replies.reply import RespError
from tests.sim.checks.catalog import Check
from tests.sim.checks.invariants import Broken
from tests.sim.checks.model import keys_of
from tests.sim.faults import data_loss
from tests.sim.workloads.cross_shard_workload import KEY_SLOTS

if TYPE_CHECKING:
    from tests.sim.node import SimNode
    from tests.sim.world import World

NODES_MAX = 6
SHARDS_MAX = 4
FINISH_S = 60.0
MIGRATION_SLOTS = 16


class Operator:
    """Makes the requests of one simulation. It uses no randomness and schedules nothing unless it is asked to."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = random.Random(f"operator {world.seed}")
        self._counts = itertools.cycle(world.parameters.replica_counts)
        self._count = next(self._counts)
        self._in_flight: list[tuple[SimNode, int]] = []  # the node and its process number for each unanswered request
        self._choices: dict[str, Callable[[ClusterMap], Request | None]] = {
            "join": self._join,
            "replace": self._replace,
            "remove": lambda seen: partial(planner.remove, node=self._rng.choice(seen.node_ids)),
            "replicas": self._set_replicas,
            "move": self._move,
            "address": self._set_address,
            "add shard": self._add_shard,
            "remove shard": self._remove_shard,
            "rebalance": lambda _seen: self._with_few_slots(shard_planner.rebalance),
            "cancel": lambda _seen: partial(planner.cancel, rolls_back=self._rng.random() < 0.6),
        }

    def submit(self, node: SimNode, request: Request) -> None:
        """Sends a request to a running node, without waiting for the outcome."""
        world, request_key = self._world, (node, node.process_number)

        def done(outcome: Decision | RespError) -> None:
            self._in_flight.remove(request_key)
            if isinstance(outcome, RespError):
                world.event_log.record(node.name, "request failed", outcome.text)
            elif outcome.plan.state == "new":
                world.event_log.record(node.name, "request accepted", outcome.plan.title)

        self._in_flight.append(request_key)
        world.at(world.now, node, lambda: node.server.changes.submit(request, done))

    @property
    def is_waiting(self) -> bool:
        """Whether a request is unanswered on a process that still runs."""
        return any(node.process_number == process_number for node, process_number in self._in_flight)

    # -- while faults are injected

    def make_random_requests(self) -> None:
        """Makes a request now and then until the faults end."""
        world, rng = self._world, self._rng
        if world.faults_ended or world.event_log.counts["request accepted"] >= world.parameters.requests_max:
            return
        world.at(world.now + rng.random() * world.parameters.request_s, None, self.make_random_requests)
        if nodes := [node for node in world.up() if node.own_directory is None]:
            node = rng.choice(nodes)
            if request := self._choose(node.core.maps.current):
                self.submit(node, request)

    def _choose(self, seen: ClusterMap) -> Request | None:
        """Returns a request that suits the map `seen`, which may be outdated."""
        rng, weights = self._rng, self._world.parameters.requests
        if seen.version < NEWEST_VERSION:
            return planner.upgrade
        if self._lost(seen) and rng.random() < 0.5:
            return self._replace_lost(seen)
        (name,) = rng.choices(list(weights), list(weights.values()))
        return self._choices[name](seen)

    def _join(self, _seen: ClusterMap) -> None:
        """Adds a machine, unless a directory is misplaced: a new node could not tell that it is an old copy."""
        world = self._world
        if len(world.nodes) < NODES_MAX and all(node.own_directory is None for node in world.nodes.values()):
            world.add_node()

    def _replace(self, seen: ClusterMap) -> Request | None:
        old = self._rng.choice(seen.node_ids)
        spares = [name for name in seen.node_ids if name != old and not seen.topology.shards_of(name)]
        if not spares:
            return self._join(seen)
        return partial(planner.replace_node, old=old, new=self._rng.choice(spares))

    def _set_replicas(self, seen: ClusterMap) -> Request | None:
        world = self._world
        if all(len(shard.replicas) == self._count for shard in seen.topology.live_shards):
            self._count = next(self._counts)
        if self._count > len(seen.node_ids):
            return self._join(seen)
        if self._count < data_loss.VOTERS_MIN:
            if not data_loss.has_recovered(world):
                return None
            world.shrink_requested_at = world.cluster_map.revision
        return partial(planner.set_replicas, count=self._count)

    def _move(self, seen: ClusterMap) -> Request | None:
        shard = self._rng.choice(seen.topology.live_shards)
        targets = [name for name in seen.node_ids if name not in shard.replicas]
        if not targets:
            return self._join(seen)
        source, target = self._rng.choice(shard.replicas), self._rng.choice(targets)
        return partial(planner.move, shard=shard.id, source=source, target=target)

    def _add_shard(self, seen: ClusterMap) -> Request:
        if len(seen.topology.live_shards) >= max(SHARDS_MAX, self._world.parameters.shards + 1):
            return self._remove_shard(seen)
        return self._with_few_slots(partial(shard_planner.add, shard=len(seen.topology.shards)))

    def _remove_shard(self, seen: ClusterMap) -> Request:
        if len(seen.topology.live_shards) == 1:
            return self._add_shard(seen)
        return partial(shard_planner.remove, shard=self._rng.choice(seen.topology.live_shards[1:]).id)

    def _with_few_slots(self, request: Request) -> Request:
        """Returns `request`, changed so that its first target gets only a share of the slots that clients use.

        The planned transfers would take many migrations, nearly all of whose slots are empty.
        """
        used = {slot_of(key) for each in self._world.history.operations for key in keys_of(each.args)}
        shuffled = sorted({*KEY_SLOTS, *used})
        self._rng.shuffle(shuffled)

        def plan(current: ClusterMap, view: Any) -> Decision:
            decision = request(current, view)
            changed = decision.map
            if decision.plan.state != "new" or changed.change is None or not changed.change.transfers:
                return decision
            topology, target = changed.topology, changed.change.transfers[0].target
            share = sorted(shuffled[: len(shuffled) // len(topology.live_shards)])
            transfers = []
            for source in topology.owning_shards:
                slots = [slot for slot in share if topology.slots[slot] == source.id != target]
                parts = (slots[at : at + MIGRATION_SLOTS] for at in range(0, len(slots), MIGRATION_SLOTS))
                transfers += [Transfer(source.id, target, as_ranges(part)) for part in parts]
            change = replace(changed.change, transfers=tuple(transfers) or changed.change.transfers[:1])
            return Decision(decision.plan, replace(changed, change=change))

        return plan

    def _set_address(self, seen: ClusterMap) -> Request:
        node = self._rng.choice(seen.topology.nodes)
        return partial(planner.set_address, node=replace(node, host=f"{node.host}x"))

    def _lost(self, seen: ClusterMap) -> list[str]:
        """Returns the members whose machine is gone."""
        return [name for name in seen.node_ids if name not in self._world.nodes]

    def _replace_lost(self, seen: ClusterMap) -> Request | None:
        """Returns the next request towards removing a lost member. A change that waits for it is cancelled first."""
        lost, change = self._lost(seen)[0], seen.change
        if change is not None and change.replaced != lost:
            return (
                None
                if lost in change.leaving and not change.is_cancelled
                else partial(planner.cancel, rolls_back=False)
            )
        if max(map(len, seen.placement)) < len(seen.node_ids):
            return partial(planner.remove, node=lost)
        if all(name in seen.node_ids or name in seen.removed for name in self._world.names):
            self._world.add_node()
        return None

    # -- after the faults

    def finish(self) -> None:
        """Removes a lost member, and waits until no change is running and all nodes have the same map."""
        world = self._world
        if not (world.parameters.requests or world.parameters.is_scenario):
            return
        world.checks[Check.CHANGES_END] += 1
        end = world.now + FINISH_S
        while reason := self._unfinished():
            if world.now >= end:
                raise Broken(f"{FINISH_S} s after the last fault, {reason}")
            newest = world.cluster_map
            members = [node for node in world.up() if node.name in newest.node_ids]
            if members and not self.is_waiting:
                request: Request | None = planner.upgrade if newest.version < NEWEST_VERSION else None
                if self._is_blocked_by_clocks():
                    world.event_log.record("", "blocked by clocks")
                    request = partial(planner.cancel, rolls_back=False)
                if request := self._replace_lost(newest) if self._lost(newest) else request:
                    self.submit(self._rng.choice(members), request)
            world.run(0.3)

    def _is_blocked_by_clocks(self) -> bool:
        """Whether a handover waits for the clocks of two shards to agree. After a clock fault, that can take hours."""
        leader = self._world.leader_of(0)
        report = leader.host.server.changes.view().reports.get(leader.node) if leader is not None else None
        return report is not None and "clock is" in report.handover_problem

    def _unfinished(self) -> str:
        world = self._world
        newest = world.cluster_map
        if newest.change is not None:
            return f"`{newest.change.title}` is still running"
        if newest.version < NEWEST_VERSION or self.is_waiting:
            return "a request has no outcome"
        if set(world.names) != set(newest.node_ids):
            return f"the machines are {world.names}, but the members {''.join(newest.node_ids)}"
        if behind := [name for name, node in world.nodes.items() if not node.up or node.core.maps.current != newest]:
            return f"the newest map is not in effect on {behind}"
        if pending := [shard.id for shard in newest.topology.shards if not world.is_at_target(shard.id)]:
            return f"the replicas of shards {pending} are not those of the map"
        if any(world.leader_of(shard) is None for shard in world.shards):
            return "a shard has no leader"
        return ""
