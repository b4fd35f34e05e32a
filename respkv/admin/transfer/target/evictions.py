"""Fails an import if its target has evicted keys or is about to.

A node evicts only while it is above a limit (`maxmemory` or `max-data-bytes`), and checks its limits periodically. The
check therefore has three steps: wait until every replica has applied the imported keys, confirm that no node is above a
limit, and then read the `evicted_keys` counters. A node whose counter cannot be read, or was reset, fails the check
too.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from respkv.admin.client import Address, error_code
from respkv.admin.overview import NodeStatus, gather
from respkv.admin.transfer.pipeline import ReadingPipeline
from respkv.admin.transfer.target.connection import TargetError
from respkv.keyspace.victims import EMPTY_BYTES
from respkv.system.clock import SYSTEM_CLOCK, Clock
from respkv.text.printable import counted

_APPLY_TIMEOUT_S: Final = 30.0
_POLL_S: Final = 0.1
_RAISE_LIMIT: Final = "raise its maxmemory or max-data-bytes to keep all keys"


@contextmanager
def failing_on_eviction(
    target: Address, clock: Clock = SYSTEM_CLOCK, sleep: Callable[[float], None] = time.sleep
) -> Iterator[None]:
    """Raises TargetError after the `with` block, unless it is certain that the block's writes caused no eviction."""
    before = gather(target)
    if all(node.error for node in before):
        with ReadingPipeline(target) as server:
            if error_code(server.ask([("INFO", "server")])[0]) == "NOPERM":
                raise TargetError("cannot tell whether the target evicts keys; the user there needs +info", "NOPERM")
        before = gather(target)
    yield
    nodes = gather(target)
    if not any(map(may_evict, [*before, *nodes])):
        if all(node.error for node in [*before, *nodes]):
            raise _unverified(nodes[0], f"does not respond ({nodes[0].reason})")
        return
    nodes = _wait_until_applied(target, nodes, clock, sleep)
    after = gather(target)  # an eviction that has brought a node in `nodes` below its limit is counted by now
    counts = {node.node: _evicted(node) for node in before}
    if count := sum(max(0, _evicted(node) - counts.get(node.node, 0)) for node in after):
        raise TargetError(
            f"the copy is incomplete, because the target has evicted at least {counted(count, 'key')}; {_RAISE_LIMIT}"
        )
    if full := next(filter(_is_above_limit, nodes), None):
        raise TargetError(f"node {full.node} of the target is above its limit and may evict keys; {_RAISE_LIMIT}")
    for node in [*nodes, *after]:
        if node.error:
            raise _unverified(node, f"does not respond ({node.reason})")
    current = {node.node: node for node in after}
    for node in before:
        if not node.error and not _has_same_counter(node, current.get(node.node)):
            raise _unverified(node, "was restarted or removed, or its statistics were reset")


def _wait_until_applied(
    target: Address, nodes: list[NodeStatus], clock: Clock, sleep: Callable[[float], None]
) -> list[NodeStatus]:
    """Returns the state of the nodes once each replica has applied its Raft log up to the commit index in `nodes`."""
    committed: dict[int, int] = {}
    for node in nodes:
        for shard, fields in node.shards.items():
            committed[shard] = max(committed.get(shard, 0), int(fields.get("commit", 0)))
    deadline = clock.now() + _APPLY_TIMEOUT_S
    while lagging := _lagging(nodes, committed):
        if clock.now() > deadline:
            raise _unverified(lagging[0], "has not applied all imported keys")
        sleep(_POLL_S)
        nodes = gather(target)
    return nodes


def _lagging(nodes: Sequence[NodeStatus], committed: dict[int, int]) -> list[NodeStatus]:
    return [
        node
        for node in nodes
        for shard, fields in node.shards.items()
        if "applied" in fields and int(fields["applied"]) < committed.get(shard, 0)
    ]


def may_evict(node: NodeStatus) -> bool:
    has_limit = _number(node, "maxmemory") or _number(node, "max_data_bytes")
    return bool(has_limit) and node.info["maxmemory_policy"] != "noeviction"


def _is_above_limit(node: NodeStatus) -> bool:
    return may_evict(node) and (
        0 < _number(node, "maxmemory") < _number(node, "used_memory_keys") + EMPTY_BYTES
        or 0 < _number(node, "max_data_bytes") < _number(node, "used_data_bytes")
    )


def _has_same_counter(before: NodeStatus, after: NodeStatus | None) -> bool:
    return after is not None and after.info["run_id"] == before.info["run_id"] and _evicted(after) >= _evicted(before)


def _evicted(node: NodeStatus) -> int:
    return _number(node, "evicted_keys")


def _number(node: NodeStatus, field: str) -> int:
    return int(node.info.get(field, 0))


def _unverified(node: NodeStatus, problem: str) -> TargetError:
    return TargetError(
        f"all keys were copied, but the target may have evicted some, because node {node.node} {problem}; "
        "check the result with `respkv compare`, or compare the numbers of keys"
    )
