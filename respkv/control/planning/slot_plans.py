"""Chooses the slots that move when a shard is added or removed, or when slots are rebalanced. All functions are pure.

Each function returns the transfers in the order in which they run. A transfer has at most `slots_max` slots, and no
slot is in more than one.
"""

from __future__ import annotations

import heapq
from collections.abc import Mapping

from respkv.cluster import ring
from respkv.cluster.map import Transfer
from respkv.cluster.topology import Topology
from respkv.keyspace.hash_slot import SLOTS, as_ranges

_Moves = dict[tuple[int, int], list[int]]  # slots by (source, target)


def to_new_shard(topology: Topology, shard: int, slots_max: int) -> tuple[Transfer, ...]:
    """Gives the new `shard` an equal share of the slots. Raises ValueError if the ring cannot be split further."""
    tokens = [each.tokens for each in topology.owning_shards]
    moves: _Moves = {}
    for slot, index in enumerate(ring.owners([*tokens, ring.place(tokens)])):
        if index == len(tokens):
            moves.setdefault((topology.slots[slot], shard), []).append(slot)
    return _as_transfers(moves, slots_max)


def from_removed_shard(topology: Topology, shard: int, slots_max: int) -> tuple[Transfer, ...]:
    """Distributes the slots of `shard`, one by one, to whichever other shard has the fewest."""
    heap = sorted((topology.slot_count(each.id), each.id) for each in topology.owning_shards if each.id != shard)
    for _ in range(topology.slot_count(shard)):
        heapq.heapreplace(heap, (heap[0][0] + 1, heap[0][1]))
    return _to_reach(topology, {other: count for count, other in heap} | {shard: 0}, slots_max)


def to_even_out(topology: Topology, slots_max: int) -> tuple[Transfer, ...]:
    """Moves as few slots as possible so that the shards' slot counts differ by at most one."""
    largest_first = sorted((each.id for each in topology.live_shards), key=lambda shard: -topology.slot_count(shard))
    share, extra = divmod(SLOTS, len(largest_first))
    return _to_reach(topology, {shard: share + (rank < extra) for rank, shard in enumerate(largest_first)}, slots_max)


def _to_reach(topology: Topology, counts: Mapping[int, int], slots_max: int) -> tuple[Transfer, ...]:
    """Returns the transfers after which each shard in `counts` has that number of slots.

    A shard gives away its shortest ranges first, which limits the fragmentation of the slot table.
    """
    surplus: list[int] = []
    receivers: list[int] = []
    for shard, count in sorted(counts.items()):
        excess = topology.slot_count(shard) - count
        if excess > 0:
            ranges = sorted(topology.ranges(shard), key=lambda pair: pair[1] - pair[0])
            surplus += [slot for first, last in ranges for slot in range(first, last + 1)][:excess]
        else:
            receivers += [shard] * -excess
    moves: _Moves = {}
    for slot, target in zip(surplus, receivers, strict=True):
        moves.setdefault((topology.slots[slot], target), []).append(slot)
    return _as_transfers(moves, slots_max)


def _as_transfers(moves: _Moves, slots_max: int) -> tuple[Transfer, ...]:
    """Splits each move into the fewest transfers of up to `slots_max` slots, of nearly equal size."""
    transfers = []
    for (source, target), slots in sorted(moves.items()):
        slots.sort()
        parts = -(-len(slots) // slots_max)
        for part in range(parts):
            own = slots[part * len(slots) // parts : (part + 1) * len(slots) // parts]
            transfers.append(Transfer(source, target, as_ranges(own)))
    return tuple(transfers)
