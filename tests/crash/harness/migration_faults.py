"""Kills nodes at exact steps (`tests.crash.harness.breakpoints`) of shard changes. Each change must complete."""

from __future__ import annotations

import json
import signal
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from respkv.admin.client import Address, Client, ClientError
from tests.crash.harness.breakpoints import MIGRATION_STEPS, ROUTES, Hit, Point
from tests.crash.harness.change_faults import last_elected
from tests.crash.harness.scaling import ScalingTrial
from tests.support.cluster import REPLY_S, START_S, NodeProcess, wait_until

FROM_0, TO_0, BETWEEN_OTHERS = ROUTES
DOWN_S = (0.0, 1.5)
POLL_S = 0.3
CHANGE_S = 2 * START_S


class Kill(NamedTuple):
    """SIGKILL for the leader of the source, of the target or of shard 0 (the coordinator), or for all nodes."""

    victim: str
    point: Point

    def __str__(self) -> str:
        return f"{self.victim} at {self.point}"


def all_kills() -> list[Kill]:
    """Returns every combination of victim, step and route. The leader of shard 0 counts only as the coordinator."""
    leaders = {FROM_0: ["target"], TO_0: ["source"], BETWEEN_OTHERS: ["source", "target"]}
    points = {Point(step, route): leaders[route] for step in MIGRATION_STEPS for route in ROUTES}
    points |= {Point("founding"): ["target"], Point("growing"): ["target"], Point("removed"): ["source"]}
    return [Kill(victim, point) for point, victims in points.items() for victim in (*victims, "coordinator", "all")]


def run(trial: ScalingTrial, kills: Sequence[Kill]) -> None:
    """Alternately adds a shard and removes the oldest one but shard 0, until all `kills` have happened.

    The cluster must have two shards, so that the changes take every route.
    """
    remaining, changes_without_kill = list(kills), 0
    while remaining:
        count, shards = len(remaining), trial.cluster.shard_ids
        request = ("ADD-SHARD", shards[-1] + 1) if len(shards) == 2 else ("REMOVE-SHARD", shards[1])
        _run_change(trial, *request, remaining)
        changes_without_kill = 0 if len(remaining) < count else changes_without_kill + 1
        assert changes_without_kill < 2, f"these steps are never reached: {list(map(str, remaining))}"


def _run_change(trial: ScalingTrial, request: str, shard: int, remaining: list[Kill]) -> None:
    """Runs one change to its end, and takes the kills that happen during it out of `remaining`."""
    trial.record_event(f"{request} {shard}")
    breakpoints, has_ended = trial.breakpoints, threading.Event()
    breakpoints.arm(kill.point for kill in remaining)
    operator = threading.Thread(target=_request, args=(trial.cluster.nodes, request, shard, has_ended), daemon=True)
    operator.start()
    try:
        while True:
            wait_until(lambda: breakpoints.hit() or has_ended.is_set(), "a breakpoint or the end", CHANGE_S)
            if (hit := breakpoints.hit()) is None:
                break
            kill = next(each for each in remaining if each.point == hit.point)
            remaining.remove(kill)
            _inject(trial, kill, hit)
            breakpoints.arm(kill.point for kill in remaining)
    finally:
        has_ended.set()
    trial.finish_change("shard")


def _request(nodes: Sequence[NodeProcess], request: str, shard: int, has_ended: threading.Event) -> None:
    """Requests a change, and sets `has_ended` once all nodes have seen it end. A stopped node blocks this thread.

    The request is idempotent. It is repeated while no change runs, because a kill or an election may have lost it.
    """

    def is_done(node: NodeProcess) -> bool:
        with Client(Address(node.host, node.port), REPLY_S) as client:
            found = json.loads(client.call("CLUSTER", "CHANGE", "STATUS"))
            if found["change"] is not None:
                return False
            if (shard in (each["id"] for each in found["shards"])) == (request == "ADD-SHARD"):
                return True
            client.call("CLUSTER", "CHANGE", request, str(shard))
            return False

    while not has_ended.wait(POLL_S):
        with suppress(ClientError):
            if all(map(is_done, nodes)):
                has_ended.set()


def _inject(trial: ScalingTrial, kill: Kill, hit: Hit) -> None:
    """Kills the victims while the node of `hit` is stopped, and restarts them."""
    nodes = trial.cluster.nodes
    victims = nodes if kill.victim == "all" else [_leader(nodes, kill.victim, hit)]
    trial.cycles += 1
    trial.record_event(f"kill {kill}, shard {hit.source} to {hit.target}: {[node.name for node in victims]}")
    for victim in victims:
        victim.signal(signal.SIGKILL)
    for node in nodes:
        node.kill() if node in victims else node.thaw()
    time.sleep(trial.random.uniform(*DOWN_S))
    for victim in victims:
        victim.start()
    for victim in victims:
        wait_until(victim.answers, f"{victim.name} answers")


def _leader(nodes: Sequence[NodeProcess], role: str, hit: Hit) -> NodeProcess:
    if (hit.point.step, role) == ("founding", "target"):
        return next(node for node in nodes if node.name == hit.founder)
    return last_elected(nodes, {"source": hit.source, "target": hit.target, "coordinator": 0}[role])
