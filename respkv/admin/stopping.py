"""Waits until a node can stop without costing one of its shards the majority.

Several nodes may be asked to stop at once, and must not count on each other. Each waiter therefore publishes its
*intent* as the name of a connection to its node, which ends with the waiter. It declares `LEAVING`, pauses, and checks
again. Of two waiters, at least one then sees the other, and retries after a random delay if it needs that node. The
pause also covers the time between a waiter's exit and the signal to its node.

If all members are to stop, as when a cluster is uninstalled, none can wait for the others, so all may stop.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from enum import StrEnum
from functools import partial
from typing import Final, NamedTuple

from respkv.admin.client import Address, Client, ClientError, connect, parse_info
from respkv.admin.overview import NodeStatus, gather, node_order, own_address
from respkv.admin.summary import Summary, check
from respkv.admin.summary.document import ShardSummary

_PAUSE_S: Final = 5.0  # long enough for every other waiter to see the intent
_RETRY_S: Final = (0.5, 2.0)
_TIMEOUT_S: Final = 5.0


class Intent(StrEnum):
    """What a node is about to do. The values are client names."""

    STAYING = ""
    WAITING = "respkv-stop-waiting"
    LEAVING = "respkv-stop-leaving"


_DECLARED: Final = (Intent.LEAVING, Intent.WAITING)


class Survey(NamedTuple):
    """The state of a cluster. `intents` lacks the nodes that could not be asked."""

    nodes: Sequence[NodeStatus]
    summary: Summary
    intents: Mapping[str, Intent]


def wait_until_stoppable(address: Address, report: Callable[[str], object]) -> str:
    """Returns why the node at `address` can stop, once it can. Until then, calls `report` with each obstacle.

    Raises ClientError if the node is not running, or has not started to serve.
    """
    waiter = Waiter(partial(_survey, address))
    while True:
        try:
            with Client(address, _TIMEOUT_S, is_admin=True) as client:
                name = parse_info(client.text("INFO", "everything"))["node"]
                if verdict := waiter.attempt(name, partial(client.call, "CLIENT", "SETNAME"), report):
                    return verdict
        except ClientError as error:
            if error.code == "LOADING" or _refuses_connections(address):
                raise
            report(str(error))  # the node may still be needed
            time.sleep(_PAUSE_S)


class Waiter:
    """Decides when one node can stop."""

    def __init__(self, survey: Callable[[], Survey], sleep: Callable[[float], object] = time.sleep) -> None:
        self._survey = survey
        self._sleep = sleep
        self._all_stop = False  # remembered, because the others leave while this waiter pauses

    def attempt(self, name: str, declare: Callable[[Intent], object], report: Callable[[str], object]) -> str | None:
        """Returns why the node `name` can stop, or None after a delay."""
        declare(Intent.WAITING)
        if self._decide(name, report):
            declare(Intent.LEAVING)
            self._sleep(_PAUSE_S)
            if verdict := self._decide(name, report):
                declare(Intent.LEAVING)  # fails if the connection, and with it the intent, was lost meanwhile
                return verdict
            declare(Intent.WAITING)
        self._sleep(random.uniform(*_RETRY_S))
        return None

    def _decide(self, name: str, report: Callable[[str], object]) -> str | None:
        found = self._survey()
        if found.summary.cluster is None:
            report(found.nodes[0].reason)
            return None
        holders = {node for shard in found.summary.shards for node in (*(shard.voters or ()), *(shard.target or ()))}
        # A node that is down may be about to return, unless no shard waits for it.
        others = [each.node for each in found.nodes if each.node != name and (not each.error or each.node in holders)]
        self._all_stop |= bool(others) and all(map(found.intents.get, others))
        if self._all_stop:
            return "all nodes are stopping"
        own = [each for each in found.summary.shards if name in (*(each.voters or ()), *(each.target or ()))]
        if obstacle := next(filter(None, (_obstacle(name, shard, found) for shard in own)), None):
            report(obstacle)
            return None
        if fragile := [str(shard.shard) for shard in own if _is_fragile(shard)]:
            return f"with fewer than three replicas, these shards are unavailable without it: {', '.join(fragile)}"
        return "its shards keep a majority without it"


def _is_fragile(shard: ShardSummary) -> bool:
    """Whether the shard has too few replicas to ever keep a majority while one stops."""
    return len({*(shard.voters or ()), *(shard.target or ())}) < 3


def _obstacle(name: str, shard: ShardSummary, found: Survey) -> str | None:
    """Returns why `shard` needs the node `name`, or None. A non-voter counts, because it may be promoted at once."""
    others = set(shard.voters or ()) - {name}
    needed = len(others) if _is_fragile(shard) else max(2, (len(others) + 1) // 2 + 1)
    nodes = {node.node: node for node in found.nodes}
    candidates = sorted({*others, *(shard.target or ())} - {name}, key=node_order)
    faults = {each: fault for each in candidates if (fault := _fault(nodes.get(each), shard, found))}
    fit = others - faults.keys()
    if len(fit) < needed:
        causes = ", ".join(f"{each} {fault}" for each, fault in faults.items())
        return f"shard {shard.shard} needs {name} for its majority: {causes}"
    if needed and all(_reached(nodes[each], fit) < needed for each in fit):
        return f"shard {shard.shard} needs {name} for its majority: the other voters are not connected to each other"
    return None


def _fault(node: NodeStatus | None, shard: ShardSummary, found: Survey) -> str | None:
    """Returns why `shard` cannot count on the replica on `node`, or None."""
    if node is None:
        return "is unknown"
    state = next(each.state for each in found.summary.nodes if each.node == node.node)
    if state != "up":
        return "refuses queries" if state == "refuses" else f"is {state}"
    if node.node not in found.intents:
        return "does not answer CLIENT LIST"
    if found.intents[node.node] is Intent.LEAVING:
        return "is about to stop"
    if node.node in shard.catching_up or node.node not in (shard.voters or ()):
        return "is catching up"
    if node.shards[shard.shard].get("corrupt") == "1":
        return "waits for a repair"
    return "is building search indexes" if node.info.get("search_indexing") == "1" else None


def _reached(node: NodeStatus, names: Collection[str]) -> int:
    """Counts the nodes in `names` to which `node` is connected, including itself."""
    members = () if node.membership is None else node.membership.nodes
    return sum(each.id in names and (each.is_alive or each.id == node.node) for each in members)


def _survey(address: Address) -> Survey:
    nodes, summary = check(partial(gather, address))
    intents: dict[str, Intent] = {}
    for node in nodes:
        if not node.error:
            with suppress(ClientError), Client(own_address(node, address), is_admin=True) as client:
                found = (each for each in _DECLARED if client.text("CLIENT", "LIST", "NAME", each))
                intents[node.node] = next(found, Intent.STAYING)
    return Survey(nodes, summary, intents)


def _refuses_connections(address: Address) -> bool:
    try:
        connect(address, _TIMEOUT_S).close()
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return False
