"""The CLUSTER subcommands that map keys to hash slots, and count or list the keys of slots."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import islice
from typing import NamedTuple

from respkv.commands.core.args import at_least, integer
from respkv.commands.core.table import command
from respkv.keyspace.hash_slot import SLOTS, slot_of
from respkv.keyspace.keys import Keys
from respkv.replies import errors
from respkv.replies.reply import Reply
from respkv.server.dispatch.call import Call
from respkv.server.dispatch.inspections import require_caught_up
from respkv.server.routing import SlotRouter
from respkv.shard.handle import ShardHandle
from respkv.shard.state.machine import Machine

_cluster = partial(command, kind="server", flags="stale", group="cluster", since="3.0.0")


@_cluster(
    "CLUSTER|KEYSLOT", arity=3, summary="Return the slot of a key", complexity="O(N) for N bytes", syntax="key:string"
)
def cluster_keyslot(call: Call) -> Reply:
    return slot_of(call.args[2])


@_cluster(
    "CLUSTER|COUNTKEYSINSLOT",
    arity=3,
    routing="inspects_replicas",
    summary="Count the keys of a slot in this node's replica",
    syntax="slot:integer",
    complexity="O(1) in database 0, otherwise O(N) for N keys in the slot",
)
def cluster_countkeysinslot(call: Call, router: SlotRouter) -> Reply:
    slot = integer(call.args[2])
    if not 0 <= slot < SLOTS:
        raise errors.generic("Invalid slot")
    keys = _local_keys(call, router, slot)
    return 0 if keys is None else keys.count_in_slot(slot)


@_cluster(
    "CLUSTER|GETKEYSINSLOT",
    arity=4,
    routing="inspects_replicas",
    summary="List keys of a slot in this node's replica",
    tips="nondeterministic_output",
    complexity="O(N) for N keys returned",
    syntax="slot:integer count:integer",
)
def cluster_getkeysinslot(call: Call, router: SlotRouter) -> Reply:
    slot, count = integer(call.args[2]), integer(call.args[3])
    if not 0 <= slot < SLOTS or count < 0:
        raise errors.generic("Invalid slot or number of keys")
    keys = _local_keys(call, router, slot)
    return [] if keys is None else list(islice(keys.in_slot(slot), count))


def _local_keys(call: Call, router: SlotRouter, slot: int) -> Keys | None:
    """Returns the keys of the client's selected database in the shard that owns `slot`.

    They are read from this node's replica of the shard; None means that there are none to report. In the cluster view,
    a node reports only the shards that it is listed for, because tools take a master with keys for the slot's owner.
    If it lacks the data of such a shard, it redirects the client.
    """
    handle = router.handle_of_slot[slot]
    machine = handle.state.reader
    if call.session.cluster_view:
        if handle.shard not in router.listed_shards():
            return None
        if machine is None or router.is_copying(handle.shard):
            router.check_owner(call.session, slot)
    return None if machine is None else _keys(call, handle, machine)


def _keys(call: Call, handle: ShardHandle, machine: Machine) -> Keys:
    require_caught_up(call, handle)
    machine.update_read_time()
    return machine.db.database(call.session.database).keys


# --- CLUSTER SLOT-STATS ---


class _Order(NamedTuple):
    limit: int = SLOTS
    descending: bool = True


def _parse_order(words: Sequence[bytes]) -> _Order:
    """Parses the arguments after ORDERBY. Raises RespError if they are invalid."""
    if words[0].upper() != b"KEY-COUNT":
        raise errors.generic("Unrecognized sort metric for ORDERBY.")
    found: dict[bytes, int | bool] = {}
    rest = iter(words[1:])
    for word in rest:
        option = word.upper()
        name = b"LIMIT" if option == b"LIMIT" else b"ORDER"
        if name in found:
            raise errors.generic("Multiple filters of the same type are disallowed.")
        if option == b"LIMIT":
            error_text = f"Limit has to lie in between 1 and {SLOTS} (maximum number of slots)."
            limit = at_least(1, next(rest, b""), error_text)
            if limit > SLOTS:
                raise errors.generic(error_text)
            found[name] = limit
        elif option in (b"ASC", b"DESC"):
            found[name] = option == b"DESC"
        else:
            raise errors.syntax()
    return _Order(found.get(b"LIMIT", SLOTS), bool(found.get(b"ORDER", True)))


def _parse_slot(text: bytes) -> int:
    """Parses a slot number. Raises RespError if it is out of range."""
    error_text = "Invalid or out of range slot"
    slot = at_least(0, text, error_text)
    if slot >= SLOTS:
        raise errors.generic(error_text)
    return slot


@command(
    "CLUSTER|SLOT-STATS",
    kind="server",
    arity=-4,
    flags="loading stale",
    group="cluster",
    since="8.2.0",
    routing="inspects_replicas",
    summary="Count the keys of slots",
    tips="nondeterministic_output request_policy:all_shards",
    complexity="O(N) for N slots, O(N*log(N)) with ORDERBY",
    syntax="(filter: SLOTSRANGE (slotsrange: start-slot:integer end-slot:integer) | "
    "ORDERBY (orderby: metric [LIMIT limit:integer] [order: ASC | DESC]))",
)
def cluster_slot_stats(call: Call, router: SlotRouter) -> Reply:
    """Reports the slots for which this node is the master. The only metric is `key-count`."""
    name, words = call.args[2].upper(), call.args[3:]
    if name == b"SLOTSRANGE" and len(words) == 2:
        first, last = map(_parse_slot, words)
        if first > last:
            raise errors.generic(f"Start slot number {first} is greater than end slot number {last}")
        return [_slot_entry(slot, count) for slot, count in _counts(call, router).items() if first <= slot <= last]
    if name == b"ORDERBY":
        order = _parse_order(words)
        sign = -1 if order.descending else 1
        ordered = sorted(_counts(call, router).items(), key=lambda item: (sign * item[1], item[0]))
        return [_slot_entry(*item) for item in ordered[: order.limit]]
    raise errors.bad_subcommand_syntax(call.args[0], call.args[1])


def _slot_entry(slot: int, count: int) -> Reply:
    return [slot, {b"key-count": count}]


def _counts(call: Call, router: SlotRouter) -> dict[int, int]:
    """Returns the number of keys in each slot for which this node is the master."""
    found = {}
    for handle in router.owning_handles:
        if handle.state.reader is not None and router.owner(router.topology.shards[handle.shard]) == router.node:
            counts = _keys(call, handle, handle.state.reader).by_slot()
            for first, last in router.topology.ranges(handle.shard):
                found.update({slot: counts[slot] for slot in range(first, last + 1)})
    return dict(sorted(found.items()))
