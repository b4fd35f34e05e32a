"""Consistent hashing of Redis Cluster hash slots to shards.

The 16384 slots form a ring. A shard places *ring tokens* on it, each of which is a slot number. A slot belongs to the
shard with the next token clockwise, counting a token on the slot itself and wrapping around at the end. The range of
slots that ends at a token is that token's *arc*.

These properties hold for 1 to `SHARDS_MAX` shards (tests/property/test_ring.py):

- **Balance**: the numbers of slots that shards own differ by at most one.
- **Minimal movement**: adding the n-th shard moves `16384 // n` slots, all to the new shard. No token of another shard
  changes, so no slot moves between existing shards.
- **No state**: `tokens(n)` depends only on n and equals the result of adding shards one by one. Removing the newest
  shard exactly reverses adding it.

Random tokens (Karger et al., "Consistent Hashing and Random Trees", 1997) need thousands per shard to balance within 5
%. Here a new shard chooses its tokens from the current ring. It takes `16384 // n` slots, one at a time and always from
the shard that has the most left, which equalizes all shares. It takes a shard's slots from the front of that shard's
longest arc by placing one token there, and uses a second arc only if the longest is too short. A shard therefore keeps
its tokens and loses slots only at the front of its arcs. The n-th shard places about n - 1 tokens, so n shards have
about n * n / 2 arcs in total: 4 ranges for 3 shards, 29 for 8, and 2026 for 64.
"""

from __future__ import annotations

import heapq
from collections.abc import Sequence
from functools import cache
from itertools import groupby
from typing import Final

from respkv.keyspace.hash_slot import SLOTS

SHARDS_MAX: Final = 100  # beyond about 117, arcs shrink to single slots and cannot be split

Tokens = tuple[int, ...]


@cache
def tokens(shards: int) -> tuple[Tokens, ...]:
    """Returns the sorted tokens of each shard. Raises ValueError unless `shards` is in 1..`SHARDS_MAX`."""
    if not 1 <= shards <= SHARDS_MAX:
        raise ValueError(f"a ring has 1 to {SHARDS_MAX} shards, not {shards}")
    older = tokens(shards - 1) if shards > 1 else ()
    return (*older, place(older))


def place(ring: Sequence[Tokens]) -> Tokens:
    """Returns the tokens for one more shard on `ring`, which may be empty. Raises ValueError if the ring is full."""
    if not ring:
        return (SLOTS - 1,)
    new = []
    arcs = _arcs(ring)
    for shard, count in enumerate(_shares_to_take(arcs)):
        for length, token in sorted(arcs[shard], key=lambda arc: (-arc[0], arc[1])):
            if count == 0:
                break
            taken = min(count, length - 1)  # the donor keeps its token and that slot
            if taken:
                new.append((token - length + taken) % SLOTS)
            count -= taken
    return tuple(sorted(new))


def owners(ring: Sequence[Tokens]) -> tuple[int, ...]:
    """Returns each slot's shard, as an index into `ring`. Raises ValueError if tokens repeat or there are none."""
    table: list[int] = []
    for token, shard in _marks(ring):
        if token < len(table):
            raise ValueError(f"token {token} occurs twice")
        table += [shard] * (token + 1 - len(table))
    if not table:
        raise ValueError("a ring needs a token")
    table += [table[0]] * (SLOTS - len(table))  # the first token's arc wraps around slot 0
    return tuple(table)


def tokens_for(table: Sequence[int], shards: int) -> list[Tokens]:
    """Returns the ring whose `owners` are `table`: each of the `shards` gets a token per range, at its end."""
    found: list[list[int]] = [[] for _ in range(shards)]
    last = -1
    for shard, run in groupby(table):
        last += len(list(run))
        found[shard].append(last)
    return list(map(tuple, found))


def _marks(ring: Sequence[Tokens]) -> list[tuple[int, int]]:
    """Returns all tokens in ascending order, as (token, shard)."""
    return sorted((token, shard) for shard, own in enumerate(ring) for token in own)


def _arcs(ring: Sequence[Tokens]) -> list[list[tuple[int, int]]]:
    """Returns each shard's arcs as (length in slots, token)."""
    marks = _marks(ring)
    arcs: list[list[tuple[int, int]]] = [[] for _ in ring]
    previous = marks[-1][0] - SLOTS if marks else 0
    for token, shard in marks:
        arcs[shard].append((token - previous, token))
        previous = token
    return arcs


def _shares_to_take(arcs: list[list[tuple[int, int]]]) -> list[int]:
    """Returns how many slots a new shard takes from each shard: always from the largest, the lower number on a tie."""
    take = [0] * len(arcs)
    heap = [(-sum(length for length, _ in own), shard) for shard, own in enumerate(arcs)]
    heapq.heapify(heap)
    for _ in range(SLOTS // (len(arcs) + 1)):
        while heap and -heap[0][0] <= len(arcs[heap[0][1]]):  # each of its arcs has only one slot left
            heapq.heappop(heap)
        if not heap:
            raise ValueError("the ring has no room for another shard")
        share, shard = heap[0]
        take[shard] += 1
        heapq.heapreplace(heap, (share + 1, shard))
    return take
