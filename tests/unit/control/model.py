"""A model cluster for the planners, whose shards follow the map at once."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import partial

import pytest
from msgspec.structs import replace

from respkv.cluster.map import NEWEST_VERSION, ClusterMap
from respkv.cluster.reports import Report, ReportView, ShardReport
from respkv.cluster.topology import Node, Topology
from respkv.control.planning import planner, steps
from respkv.control.planning.planner import Plan, Refused, Request
from respkv.control.status import ClusterStatus, status_of


def node(number: int, port: int = 6379) -> Node:
    return Node(f"n{number}", f"10.0.0.{number}", port, port + 1000, port + 10000)


class Model:
    """A cluster founded with `nodes` nodes, which `spare` more have joined."""

    def __init__(
        self, nodes: int, shards: int, replicas: int, spare: int = 0, zones: Mapping[str, str] | None = None
    ) -> None:
        self.zones = dict(zones or {})
        topology = Topology.build([node(i + 1) for i in range(nodes)], shards, replicas, zones=zones)
        self.map = replace(ClusterMap.initial(topology), version=NEWEST_VERSION, revision=1)
        self.voters = list(self.map.placement)
        self.dead: set[str] = set()
        self.old: set[str] = set()
        self.reported: dict[str, dict[str, object]] = {}  # further fields of each node's report
        for number in range(nodes + 1, nodes + spare + 1):
            self.submit(partial(planner.join, node=node(number), zone=self.zones.get(f"n{number}", "")))

    @property
    def view(self) -> ReportView:
        alive = [name for name in self.map.node_ids if name not in self.dead]
        led: dict[str, list[ShardReport]] = {name: [] for name in alive}
        for shard, voters in enumerate(self.voters):
            if self.has_quorum(voters):
                is_at_target = set(voters) == set(self.map.placement[shard])
                leader = next(name for name in voters if name in alive)
                led[leader].append(ShardReport(shard=shard, term=1, voters=voters, is_at_target=is_at_target))
        epoch = self.map.topology.epoch
        reports = {name: Report(epoch=epoch, zone=self.zones.get(name, ""), shards=tuple(led[name])) for name in alive}
        unreachable = tuple(self.dead)
        reports = {
            name: replace(reports[name], unreachable=unreachable, **self.reported.get(name, {})) for name in alive
        }
        return ReportView({name: 1 if name in self.old else NEWEST_VERSION for name in alive}, reports)

    @property
    def status(self) -> ClusterStatus:
        return status_of(self.map, self.view, "n1", lambda _node: 0, {})

    def has_quorum(self, voters: Iterable[str]) -> bool:
        return sum(-1 if name in self.dead else 1 for name in voters) > 0

    def commit(self, changed: ClusterMap) -> None:
        self.map = ClusterMap.from_bytes(replace(changed, revision=self.map.revision + 1).to_bytes())

    def submit(self, request: Request) -> Plan:
        plan, changed = request(steps.with_reported_zones(self.map, self.view), self.view)
        if plan.state == "new":
            self.commit(changed)
        return plan

    def step(self) -> str | None:
        """Takes the coordinator's next step, or returns what it waits for."""
        step = steps.next_step(self.map, self.view)
        if isinstance(step, str):
            return step
        self.commit(step)
        return None

    def settle(self) -> None:
        """Lets every shard reach its target if it has a quorum and its new replicas are alive."""
        for shard, target in enumerate(self.map.placement):
            if self.has_quorum(self.voters[shard]) and not (set(target) - set(self.voters[shard])) & self.dead:
                self.voters[shard] = target

    def finish(self) -> None:
        for _ in range(len(self.voters) + 3):
            self.settle()
            if self.map.change is None:
                return
            assert self.step() is None
        raise AssertionError("the change does not end")

    def run(self, request: Request) -> Plan:
        plan = self.submit(request)
        self.finish()
        return plan

    def refusal(self, request: Request) -> str:
        with pytest.raises(Refused) as refused:
            self.submit(request)
        return str(refused.value)
