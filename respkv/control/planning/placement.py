"""Chooses replicas and preferred leaders for a membership change. It is not used for a new cluster.

A choice prefers live nodes, then zones that the shard does not use yet, then the nodes that hold the fewest replicas.
Replicas that a change does not have to move stay where they are. A `Placement` has the node ids of each shard's
replicas, starting with its preferred leader.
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
    led = Counter(replicas[0] for replicas in placement if replicas)
    is_improving = True
    while is_improving:
        is_improving = False
        for shard in reversed(shards):  # shard 0 last, because its leader coordinates the change
            replicas = result[shard]
            led[replicas[0]] -= 1
            leader = min(replicas, key=lambda node: (not is_alive(node), led[node]))
            led[leader] += 1
            if leader != replicas[0]:
                result[shard] = _led_by(replicas, leader)
                is_improving = True
    return tuple(result)


def _led_by(replicas: tuple[str, ...], leader: str) -> tuple[str, ...]:
    return (leader, *(node for node in replicas if node != leader))


def even_out_replicas(placement: Placement, receivers: Sequence[str], zone_of: Callable[[str], str]) -> Placement:
    """Moves replicas to nodes in `receivers` while a move gives a shard another zone or evens out the nodes' loads.

    No move reduces the number of zones of a shard.
    """
    result = list(placement)
    load = Counter(node for replicas in placement for node in replicas)
    while True:
        best: tuple[tuple[int, int], int, str, str] | None = None
        for shard, replicas in reversed(list(enumerate(result))):  # shard 0 and preferred leaders move last
            zones = len(set(map(zone_of, replicas)))
            for source in reversed(replicas):
                kept = {zone_of(node) for node in replicas if node != source}
                for target in receivers:
                    gain = (len(kept) + (zone_of(target) not in kept) - zones, load[source] - load[target] - 1)
                    if target not in replicas and gain > (best[0] if best else (0, 0)):
                        best = gain, shard, source, target
        if best is None:  # each move has added a zone, or has lowered the sum of the squared loads
            return tuple(result)
        _, shard, source, target = best
        result[shard] = tuple(target if node == source else node for node in result[shard])
        load[source] -= 1
        load[target] += 1


def even_out_leaders(placement: Placement) -> Placement:
    """Reorders replicas so that the numbers of preferred leaders per node are as even as the placement allows."""
    result = list(placement)
    while changes := _leader_chain(result):
        for shard, leader in changes:
            result[shard] = _led_by(result[shard], leader)
    return tuple(result)


def _leader_chain(placement: Sequence[tuple[str, ...]]) -> list[tuple[int, str]]:
    """Returns (shard, new leader) pairs that pass one leadership from a node to another that has at least two fewer.

    The nodes in between each gain one leadership and lose another. The list is empty if there is no such chain.
    """
    led: dict[str, list[int]] = {}
    for shard, replicas in reversed(list(enumerate(placement))):
        if replicas:
            led.setdefault(replicas[0], []).append(shard)
    for start in sorted(led, key=lambda node: -len(led[node])):
        chains: dict[str, list[tuple[int, str]]] = {start: []}
        queue = [start]
        for node in queue:
            if len(led.get(node, ())) <= len(led[start]) - 2:
                return chains[node]
            for shard in led.get(node, ()):
                for follower in placement[shard]:
                    if follower not in chains:
                        chains[follower] = [*chains[node], (shard, follower)]
                        queue.append(follower)
    return []
