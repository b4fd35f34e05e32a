"""How many round trips between nodes each kind of read takes without a lease, while every disk sync is slow.

The client is on node a. In `LAYOUTS`, the letters are the leaders of the shards.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from respkv.constants.tunables import Tunables
from tests.sim.cluster import Sim

FIXED_LEADERS = Tunables(placement_tenure_min_s=1e9)
LINK_S = 0.01
SYNC_S = 0.2
LAYOUTS = ("a", "b", "aaa", "bbb", "abc")
SCRIPT = "return(redis.call('GET',KEYS[1]))"
SETUP = "FT.CREATE index SCHEMA field TAG", "MSET x 1 y 1 z 1", "HSET hash field 1", f"SCRIPT LOAD {SCRIPT}"

# The round trips in each of `LAYOUTS`. The keys x, y and z are on the first, second and last shard.
TABLE = {
    "GET z":                                            (1, 1, 1, 1, 1),
    "HGETALL hash":                                     (1, 1, 1, 1, 1),
    "GET x; GET z":                                     (1, 1, 1, 1, 1),
    "GET x; GET y; GET z; HLEN hash; GET x":            (1, 1, 1, 1, 1),
    "MGET x y z":                                       (1, 1, 1, 1, 1),
    "EXISTS x y z":                                     (1, 1, 1, 1, 1),
    "MULTI; GET z; HLEN hash; EXEC":                    (1, 1, 1, 1, 1),
    "MULTI; GET x; GET y; GET z; EXEC":                 (1, 1, 1, 1, 1),
    f"EVAL_RO {SCRIPT} 1 z":                            (1, 1, 1, 1, 1),
    f"EVAL {SCRIPT} 1 z":                               (1, 1, 1, 1, 1),
    "FT.SEARCH index * NOCONTENT":                      (1, 1, 1, 1, 1),
    "FT.SEARCH index *":                                (1, 1, 1, 1, 1),
    "RANDOMKEY":                                        (1, 1, 1, 1, 1),
    # A leader's WATCH needs no confirmation.
    "WATCH z":                                          (0, 1, 0, 1, 1),
    "WATCH x y z":                                      (0, 1, 0, 1, 1),
    "WATCH z; GET z":                                   (1, 1, 1, 1, 1),
    "WATCH z; MULTI; EXEC":                             (1, 2, 1, 2, 2),
    # Writes that change nothing.
    "SET z other NX":                                   (1, 1, 1, 1, 1),
    "RPOP empty":                                       (1, 1, 1, 1, 1),
    # The client is queued, and then withdrawn.
    "BRPOP empty 0.001":                                (2, 2, 2, 2, 2),
    # SCAN asks the other shards if the cursor's has few keys.
    "SCAN 0":                                           (1, 1, 2, 2, 2),
    # These hold all shards in a round. Then the participants confirm their leadership, and shard 0 after them.
    "DBSIZE":                                           (1, 1, 2, 3, 4),
    "KEYS *":                                           (1, 1, 2, 3, 4),
}  # fmt: skip


class Cluster:
    """A cluster with the `leaders`, whose links and disks are slow."""

    def __init__(self, sim: Sim, leaders: str) -> None:
        self.sim = sim
        for shard, name in enumerate(leaders):
            sim.transfer(shard, name)
        last = len(leaders) - 1
        shards = {"x": 0, "y": min(1, last), "z": last, "hash": last, "empty": last, "n": last}
        self._keys = {name: sim.keys_of_shard(shard, prefix=name)[0] for name, shard in shards.items()}
        for command in SETUP:
            assert not isinstance(sim.call("a", self.words(command)), Exception)
        sim.world.network.latency_s = (LINK_S, LINK_S)
        for name in "abc":
            sim.slow_disk(name, SYNC_S)
        for shard in range(len(leaders)):  # after a few slow syncs, a node syncs on a thread
            for _ in range(3):
                sim.call("a", f"INCR {sim.keys_of_shard(shard)[0]}")
        sim.run(1)

    def words(self, command: str) -> list[bytes]:
        return [self._keys.get(word, word).encode() for word in command.split()]

    def round_trips(self, pipeline: str) -> int:
        commands, began_at = list(map(self.words, pipeline.split(";"))), self.sim.world.now
        with self.sim.send("a", *commands) as wire:
            replies = wire.replies(len(commands))
            took_s = self.sim.world.now - began_at
        assert not any(isinstance(reply, Exception) for reply in replies), replies
        return round(took_s / (2 * LINK_S))


def differences(found: dict[str, int], column: int) -> str:
    return ", ".join(f"{each} takes {count}" for each, count in found.items() if count != TABLE[each][column])


@pytest.fixture(params=LAYOUTS)
def cluster(request) -> Iterator[Cluster]:
    with Sim(shards=len(request.param), read_mode="readindex", tunables=FIXED_LEADERS) as sim:
        yield Cluster(sim, request.param)
        assert sim.leaders == request.param


def test_each_read_takes_the_round_trips_of_the_table(cluster):
    column = LAYOUTS.index(cluster.sim.leaders)
    assert not (wrong := differences({pipeline: cluster.round_trips(pipeline) for pipeline in TABLE}, column)), wrong


def test_no_read_waits_for_the_sync_of_a_write_to_another_key(cluster):
    sim, column, found = cluster.sim, LAYOUTS.index(cluster.sim.leaders), {}
    for pipeline in TABLE:
        if column < 2 or pipeline not in ("DBSIZE", "KEYS *"):  # a round waits for the log
            writer = sim.send(sim.leaders[-1], cluster.words("INCR n"))  # a smaller batch would wait for its commit
            sim.run(2 * LINK_S)
            found[pipeline] = cluster.round_trips(pipeline)
            assert writer.reply() > 0
            sim.run(0.1)
    assert not (wrong := differences(found, column)), wrong
