"""Finds the shards that a command uses, and whether it changes them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from respkv.commands.core.table import Spec, spec_keys
from respkv.keyspace.hash_slot import slot_of


def changes_data(spec: Spec) -> bool:
    """Whether a command may change a shard. SCRIPT EXISTS and SCRIPT SHOW are routed as writes, but only read."""
    return spec.is_write and not spec.routing.changes_nothing


class Ownership(NamedTuple):
    """Which shard owns each hash slot, according to one cluster map.

    Attributes:
        owning: the shards that own slots, in ascending order. Commands on the whole keyspace apply to them. A shard
            that gains its first slots receives the scripts, function libraries and index definitions in the handover.
    """

    shard_of_slot: Sequence[int]
    owning: tuple[int, ...]

    def shard_of(self, key: bytes) -> int:
        return self.shard_of_slot[slot_of(key)]

    def shards_of(self, spec: Spec, args: list[bytes]) -> set[int]:
        """Returns the shards that a command is known to use. A script, or SORT with BY or GET, may use more."""
        keys = spec_keys(spec, args)
        if not keys:
            return set() if spec.fan_out is None else set(self.owning)
        found: set[int] = set()
        for key in keys:
            found.add(self.shard_of_slot[slot_of(key)])
            if len(found) == len(self.owning):
                break
        return found
