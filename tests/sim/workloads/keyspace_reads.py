"""Checks that KEYS and DBSIZE see all shards at one instant, while a key is renamed from shard to shard."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.sim.checks.catalog import Check
from tests.sim.checks.invariants import Broken
from tests.sim.workloads.client_tasks import SLOTS_USED, ClientTask, Disconnected, Steps, key_in, outcome_of, words

if TYPE_CHECKING:
    from tests.sim.world import World

DATABASE = 10  # no other client uses it


class Renamer(ClientTask):
    """Looks for the only moving key of `DATABASE`, and renames it. Several such tasks race each other."""

    def __init__(self, world: World, name: str, _shared: None) -> None:
        super().__init__(world, name)

    def use_connection(self) -> Steps[None]:
        names = [key_in(self.world, slot, "moving") for slot in range(SLOTS_USED)]
        # The first key stays, so that the second is created only once.
        create = words("MSETNX", key_in(self.world, 0, "created"), 1, names[0], 1)
        if outcome_of((yield from self.call(words("SELECT", DATABASE), create))) != "applied":
            raise Disconnected
        for _ in range(self.rng.randint(1, 12)):
            yield self.think_s()
            if self.should_stop:
                return
            self.send(words("DBSIZE"), words("KEYS *moving"))
            size, found = yield from self.replies(2)
            if outcome_of([size, found]) != "applied":
                raise Disconnected
            if (size, len(found)) != (2, 1):
                raise Broken(f"{self}: one of two keys is moving, but DBSIZE is {size}, and KEYS finds {found}")
            self.world.checks[Check.KEYSPACE_READ] += 1
            yield from self.call(words("RENAME", found[0], self.rng.choice(names)))  # another task may be faster
