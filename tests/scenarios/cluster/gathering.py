"""Tunables, clients and probes for the scenarios in which leaders gather on one node."""

from __future__ import annotations

from msgspec.structs import replace

from respkv.constants.tunables import Tunables
from tests.scenarios.faults.load import Client, Round
from tests.sim.cluster import Sim

QUICK = Tunables(placement_lasting_s=2, placement_backoff_s=2, placement_tenure_min_s=1)
EAGER = replace(QUICK, placement_busy_per_s=100)  # on the simulated disks, transactions mostly wait for their commits
COUNT = "local n for i = 1, ARGV[1] do for k = 2, #ARGV do n = redis.call('INCR', ARGV[k]) end end return n"


class Scripting(Client):
    """Increments a counter on each shard `calls` times in each script. No script may fail."""

    calls = 30

    def round(self) -> Round:
        keys = [self._sim.keys_of_shard(shard, prefix=self.name)[0] for shard in range(3)]
        replies = yield [("EVAL", COUNT, 0, self.calls, *keys)]
        assert replies == [(self.acks + 1) * self.calls]
        self.acks += 1


class Transacting(Client):
    def round(self) -> Round:
        keys = [self._sim.keys_of_shard(shard, prefix=self.name)[0] for shard in range(3)]
        replies = yield [("MULTI",), *(("INCR", key) for key in keys), ("EXEC",)]
        assert replies[-1] == [self.acks + 1] * 3
        self.acks += 1


def moves(sim: Sim) -> list[tuple[int, str]]:
    events = ("leadership_follows_transactions", "leadership_follows_clients", "leadership_returned")
    return sorted((each["shard"], each["to"]) for event in events for each in sim.events(event))
