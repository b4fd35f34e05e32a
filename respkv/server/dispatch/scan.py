"""Executes a SCAN of several shards on the one that owns the cursor, and on the others only if that finds few keys.

No other shard has keys between the cursor and the end of the owner's slot range, so the owner's reply is complete up to
there. If it has fewer than half of COUNT keys in that range, the other shards are asked too, all at once. A call thus
takes at most two round trips and returns no short reply per range, however small or empty the ranges are.

The shards get ordinary SCAN commands and the client an ordinary cursor, so nodes of any release can take part.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Container

from respkv.cluster.topology import Topology
from respkv.commands.core.args import scan_cursor
from respkv.commands.core.fanout import FanOut, Part, with_count
from respkv.commands.core.members import scan_options
from respkv.keyspace.cursor import Cursor, slots_per_bucket
from respkv.keyspace.hash_slot import SLOTS, slot_of
from respkv.replies.reply import Reply, RespError
from respkv.server.dispatch.multi_step import MultiStepCall, Steps


def scan_owner_first(call: MultiStepCall, strategy: FanOut, parts: list[Part]) -> Steps[Reply]:
    """Returns the reply to a SCAN that `strategy` has split into `parts`, and executes only those that it needs."""
    topology, others, width = call.router.topology, dict(parts), slots_per_bucket(call.session.database)
    start = Cursor.decode(scan_cursor(parts[0][1][1]))  # the client's cursor may have a tag
    slot, owner = _first_owned(topology, start.slot, others)
    command = others.pop(owner, None)
    slot, following = _first_owned(topology, slot, others)
    end, count = Cursor(slot - slot % width), scan_options(call.args, 2, of_keys=True).count
    if command is None or end <= start:  # no slots are left, or the cursor is in a bucket of several shards
        parts = [(shard, with_count(args, count) if shard == following else args) for shard, args in parts]
        return strategy.merge(call.args, parts, (yield from call.ask(parts)), slot_of)

    first, keep = [(owner, with_count(command, count))], call.metered()  # one limit for both steps
    [reply] = yield call.gather([call.operation(*first[0])], keep)
    if isinstance(reply, RespError) or Cursor.returned(reply[0]) <= end:
        return strategy.merge(call.args, first, [reply], slot_of)
    keys = end.passed(reply[1])
    if 2 * len(keys) >= count or call.gate.is_closed or call.have_slots_moved:  # a handover outdates `others`
        return strategy.merge(call.args, first, [[b"%d" % end.encode(), keys]], slot_of)

    others[following] = with_count(others[following], count - len(keys))
    second = list(others.items())
    replies = yield call.gather([call.operation(*part) for part in second], keep)
    return strategy.merge(call.args, first + second, [reply, *replies], slot_of)


def _first_owned(topology: Topology, slot: int, shards: Container[int]) -> tuple[int, int]:
    """Returns the first slot from `slot` on that one of `shards` owns, and that shard; (`SLOTS`, -1) if there is none.

    In the cluster view, `shards` are only those of this node.
    """
    ends = topology.arc_ends
    at = bisect_left(ends, slot)
    while slot < SLOTS:
        if (shard := topology.slots[slot]) in shards:
            return slot, shard
        slot, at = ends[at] + 1, at + 1
    return SLOTS, -1
