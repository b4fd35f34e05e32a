"""Allocates client IDs, so that an ID that is sent to the wrong node names no client there.

With N nodes, each uses every Nth number, according to its position in the topology. A restart or a membership change
can give it the position under which a client got its ID earlier, so each process also starts at a random number. Such
an ID then equals that of a given other client with a probability of about N in a billion.

As in Redis, a process's IDs increase. Some libraries parse them as signed 32-bit integers, which suffices for the
first 2**30 / N connections of each process.
"""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Final

_FIRST_IDS: Final = range(1 << 26, 1 << 30)  # the Sentinel port counts from 1


class ClientIds:
    """The client IDs of one process of `node`. `seed` must differ from that of its earlier processes."""

    def __init__(self, node: str, seed: object) -> None:
        self._node = node
        self._next = Random(f"{node} {seed}").choice(_FIRST_IDS)
        self._step = 1

    def follow(self, nodes: Sequence[str]) -> None:
        if self._node in nodes:  # a removed node accepts clients until it exits
            self._step = len(nodes)
            self._next += (nodes.index(self._node) - self._next) % self._step

    def allocate(self) -> int:
        self._next += self._step
        return self._next
