"""Chooses replicas and preferred leaders for a membership change. It is not used for a new cluster.

A choice prefers live nodes, then zones (failure domains) that the shard does not use yet, then the nodes that hold the
fewest replicas. Replicas that a change does not have to move stay where they are. A `Placement` has the node ids of
each shard's replicas. The first is the shard's *preferred leader*, the node that should lead it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from respkv.cluster.map import Placement


@dataclass(frozen=True)
class Choice:
    """The nodes for one shard's replicas: all of `kept`, and `count` of the `candidates`, whose order breaks ties."""

    kept: tuple[str, ...]
    candidates: tuple[str, ...] = ()
    count: int = 0


def choose_replicas(
    choices: Sequence[Choice], zone_of: Callable[[str], str], is_alive: Callable[[str], bool]
) -> Placement:
    """Picks each shard's replicas from its `Choice`, and revises them while that evens out the replicas per node."""
    load = Counter(node for choice in choices for node in choice.kept)

    def best(choice: Choice) -> list[str]:
        nodes, rest = [], list(choice.candidates)
        used = set(map(zone_of, choice.kept))
        for _ in range(choice.count):
            node = min(rest, key=lambda node: (not is_alive(node), zone_of(node) in used, load[node]))
            nodes.append(node)
            rest.remove(node)
            used.add(zone_of(node))
        return sorted(nodes, key=choice.candidates.index)

    chosen: list[list[str]] = [[] for _ in choices]
    is_improving = True
    while is_improving:  # ends, because each revision lowers the sum of the squared loads
        is_improving = False
        for shard, choice in enumerate(choices):
            load.subtract(chosen[shard])
            nodes = best(choice)
            if len(nodes) > len(chosen[shard]) or _total(load, nodes) < _total(load, chosen[shard]):
                chosen[shard], is_improving = nodes, True
            load.update(chosen[shard])
    return tuple((*choice.kept, *nodes) for choice, nodes in zip(choices, chosen, strict=True))


def _total(load: Counter[str], nodes: Iterable[str]) -> int:
    return sum(load[node] for node in nodes)


def balance_leaders(placement: Placement, shards: Sequence[int], is_alive: Callable[[str], bool]) -> Placement:
    """Reorders the replicas of `shards` so that live nodes are the preferred leaders of similar numbers of shards."""
    result = list(placement)
    led = Counter(replicas[0] for replicas in placement)
    is_improving = True
    while is_improving:
        is_improving = False
        for shard in reversed(shards):  # shard 0 last, because its leader coordinates the change
            replicas = result[shard]
            led[replicas[0]] -= 1
            leader = min(replicas, key=lambda node: (not is_alive(node), led[node]))
            led[leader] += 1
            if leader != replicas[0]:
                result[shard] = (leader, *(node for node in replicas if node != leader))
                is_improving = True
    return tuple(result)
