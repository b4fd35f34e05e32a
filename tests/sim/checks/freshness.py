"""Checks that a leader's reply reflects every entry that was applied anywhere when the request was sent.

It looks only at requests and replies, so it covers every route in between. It finds a stale leader even if the missed
entries changed other keys, which the history would not show.

There is one exception: a reply may miss the entries that its leader has vouched for, if the request names its keys and
they write none of them. The vouches are taken from the messages, and the keys from the log.

A forwarded request is dated when its node sends it, because it may confirm the leader as of that time.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, Any, NamedTuple

from respkv.keyspace.hash_slot import slot_of
from respkv.keyspace.system import client_key
from respkv.replies.reply import RespError
from respkv.shard.protocol import operations
from respkv.shard.protocol.entry import columns_of, decode_entry
from respkv.shard.protocol.messages import APPLIED, FORWARD, FORWARD_LARGE, FORWARDED, READ, READ_DONE, VOUCH
from respkv.shard.protocol.runs import Ops, decode_runs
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
    vouched: dict[int, list[bytes]]  # by shard, the vouched entries that follow that index


def _reached(replica: SimReplica) -> int:
    """Returns the last entry that a reply may reflect. Replies leave during an entry's apply, or even before it."""
    return max(replica.group.applied, replica.machine.applied, replica.group.replicator.promised)


def _keys_used(request: Any, replies: list[Any]) -> set[bytes] | None:
    """Returns the keys of the answered commands of a forwarded request, or None if they may have read any.

    The commands of a batch are executed ahead of the entries in flight, so only those that they name are checked.
    """
    if request[0] == READ:
        commands = [args for args, reply in zip(request[4], replies, strict=False) if type(reply) is not RespError]
        if not all(map(operations.uses_only_named_keys, commands)):
            return None
    else:
        ops = [args for run in decode_runs(request[4]) if type(run) is Ops for args in run.commands]
        commands = [args for args, reply in zip(ops, replies, strict=False) if type(reply) is not RespError]
    return {client_key(key)[1] for args in commands for key in operations.keys_of(args)}


def _writes_any(entry: bytes, keys: Collection[bytes]) -> bool:
    return any(client_key(key)[1] in keys for key in columns_of(decode_entry(entry).writes).keys)


class Freshness:
    def __init__(self, world: World) -> None:
        self._world = world
        # The required index and the request, by sender, leader, response, shard and number.
        self._requests: dict[tuple[str, str, int, int, int], tuple[int, Any]] = {}
        self._vouched: dict[tuple[str, int, int], int] = {}  # by leader, shard and term

    def on_message(self, node: SimNode, peer: str, message: Any) -> None:
        """Dates a request that `node` forwards, or checks its response to one."""
        kind = message[0]
        if kind in _RESPONSE_TO:
            key = node.name, peer, _RESPONSE_TO[kind], message[1], message[2]
            self._requests[key] = self._world.invariants.applied_max[message[1]], message
        elif kind == VOUCH:
            leader = node.name, message[1], message[2]
            self._vouched[leader] = max(message[3], self._vouched.get(leader, 0))
            self._world.event_log.counts["vouch"] += 1
        elif kind in _RESPONSES:
            shard, number, status, replies = message[1:5]
            required, request = self._requests.pop((peer, node.name, kind, shard, number), (0, None))
            reached = self.reached(node)  # a deposed leader may relay the replies of its successor
            if status == APPLIED and shard in reached.of_shard and any(type(each) is not RespError for each in replies):
                keys = _keys_used(request, replies) if reached.of_shard[shard] < required else None
                self._check(shard, reached, required, keys, f"{node.name} answers {peer}")

    def vouched_by(self, leader: SimReplica) -> int:
        """Returns the last entry for which `leader` has sent a vouch in its term."""
        return self._vouched.get((leader.node, leader.shard.id, leader.group.term), 0)

    def required(self, node: SimNode) -> Indexes:
        """Returns what the replies must reflect to the commands that a client sends to `node` now."""
        return Indexes(dict(self._world.invariants.applied_max), node.core.topology.slots, {})

    def reached(self, node: SimNode) -> Indexes:
        """Returns what a reply that `node` writes now can reflect. Replies for other shards came from their leaders."""
        reached = Indexes({}, node.core.topology.slots, {})
        for shard, replica in node.replicas.items():
            if replica.group.readable and node.own_directory is None:
                log = replica.group.log
                index = reached.of_shard[shard] = _reached(replica)
                vouched = range(index + 1, self.vouched_by(replica) + 1)
                reached.vouched[shard] = [log[each - log.base_index][0] for each in vouched]
        return reached

    def check_reply(self, operation: Operation, required: Indexes, reached: Indexes) -> None:
        name, slots = operation.args[0], reached.slots
        is_served = operation.outcome == "applied" and not isinstance(operation.reply, Failure)
        if not (is_served and reached.of_shard) or name in BLOCKING or slots is not required.slots:
            return
        keys = keys_of(operation.args)
        shards = {slots[slot_of(key)] for key in keys}
        if len(shards) == 1 or name == b"MGET":  # other commands may end before they have used all their shards
            for shard in shards & reached.of_shard.keys():
                what = f"client {operation.client} gets a reply to {name.decode()}"
                self._check(shard, reached, required.of_shard.get(shard, 0), keys, what)

    def _check(self, shard: int, state: Indexes, required: int, keys: Collection[bytes] | None, what: str) -> None:
        self._world.checks[Check.READ_FRESHNESS] += 1
        reached = state.of_shard[shard]
        for entry in state.vouched[shard]:
            if reached >= required or keys is None or _writes_any(entry, keys):
                break
            reached += 1
        if reached < required:
            self._world.fail(f"stale read: {what} from entry {reached} of shard {shard}, which was at {required}")
