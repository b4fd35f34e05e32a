"""Checks that a leader's reply reflects every entry that was applied anywhere when the request was sent.

It looks only at requests and replies, so it covers every route in between. It finds a stale leader even if the missed
entries changed other keys, which the history would not show.

A forwarded request is dated when its node sends it, because it may confirm the leader as of that time.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from respkv.keyspace.hash_slot import slot_of
from respkv.replies.reply import RespError
from respkv.shard.protocol.messages import APPLIED, FORWARD, FORWARD_LARGE, FORWARDED, READ, READ_DONE
from tests.sim.checks.catalog import Check
from tests.sim.checks.model import BLOCKING, Failure, keys_of

if TYPE_CHECKING:
    from tests.sim.checks.linearizable import Operation
    from tests.sim.node import SimNode
    from tests.sim.replica import SimReplica
    from tests.sim.world import World

_RESPONSE_TO = {READ: READ_DONE, FORWARD: FORWARDED, FORWARD_LARGE: FORWARDED}
_RESPONSES = frozenset(_RESPONSE_TO.values())


class Indexes(NamedTuple):
    """A log index for each of some shards, and a node's slot table at that time."""

    of_shard: dict[int, int]
    slots: tuple[int, ...]


def _reached(replica: SimReplica) -> int:
    """Returns the last entry that a reply may reflect. Replies leave during an entry's apply, or even before it."""
    return max(replica.group.applied, replica.machine.applied, replica.group.replicator.promised)


class Freshness:
    def __init__(self, world: World) -> None:
        self._world = world
        self._requests: dict[tuple[str, str, int, int, int], int] = {}  # by sender, leader, response, shard and number

    def on_message(self, node: SimNode, peer: str, message: Any) -> None:
        """Dates a request that `node` forwards, or checks its response to one."""
        kind = message[0]
        if kind in _RESPONSE_TO:
            key = node.name, peer, _RESPONSE_TO[kind], message[1], message[2]
            self._requests[key] = self._world.invariants.applied_max[message[1]]
        elif kind in _RESPONSES:
            shard, request, status, replies = message[1:5]
            required = self._requests.pop((peer, node.name, kind, shard, request), 0)
            reached = self.reached(node).of_shard  # a deposed leader may relay the replies of its successor
            if status == APPLIED and shard in reached and any(type(each) is not RespError for each in replies):
                self._check(shard, reached[shard], required, f"{node.name} answers {peer}")

    def required(self, node: SimNode) -> Indexes:
        """Returns what the replies must reflect to the commands that a client sends to `node` now."""
        return Indexes(dict(self._world.invariants.applied_max), node.core.topology.slots)

    def reached(self, node: SimNode) -> Indexes:
        """Returns what a reply that `node` writes now can reflect. Replies for other shards came from their leaders."""
        led = {shard: _reached(replica) for shard, replica in node.replicas.items() if replica.group.readable}
        return Indexes(led if node.own_directory is None else {}, node.core.topology.slots)

    def check_reply(self, operation: Operation, required: Indexes, reached: Indexes) -> None:
        name, slots = operation.args[0], reached.slots
        is_served = operation.outcome == "applied" and not isinstance(operation.reply, Failure)
        if not (is_served and reached.of_shard) or name in BLOCKING or slots is not required.slots:
            return
        shards = {slots[slot_of(key)] for key in keys_of(operation.args)}
        if len(shards) == 1 or name == b"MGET":  # other commands may end before they have used all their shards
            for shard in shards & reached.of_shard.keys():
                what = f"client {operation.client} gets a reply to {name.decode()}"
                self._check(shard, reached.of_shard[shard], required.of_shard.get(shard, 0), what)

    def _check(self, shard: int, reached: int, required: int, what: str) -> None:
        self._world.checks[Check.READ_FRESHNESS] += 1
        if reached < required:
            self._world.fail(f"stale read: {what} from entry {reached} of shard {shard}, which was at {required}")
