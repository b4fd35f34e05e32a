"""Leadership moves to the node that receives nearly all requests, and back when clients leave, without data loss."""

from __future__ import annotations

import pytest

from respkv.tunables import Tunables
from tests.scenarios.faults.load import Client, Round, clients_on, running
from tests.sim.cluster import Sim

SENSITIVE = Tunables(placement_busy_per_s=1)  # any traffic counts as busy, which keeps the load cheap


class Counting(Client):
    """Increments its own counter on each of `shards`. `sums` holds the values that were acknowledged."""

    def __init__(self, sim, node, name, shards=(0, 1, 2)):
        super().__init__(sim, node, name)
        self.sums = {sim.keys_of_shard(shard, prefix=f"{name}:")[0]: 0 for shard in shards}

    def round(self) -> Round:
        replies = yield [(command, key) for key in self.sums for command in ("INCR", *["GET"] * 8)]
        if str(replies[0]).startswith("MOVED"):
            assert self.cluster_view
            self.node = str(replies[0]).split()[2].partition(":")[0].removeprefix("host-")
            self.disconnect()
            return
        self.sums = {key: count + 1 for key, count in self.sums.items()}
        assert replies[::9] == list(self.sums.values())
        assert self.cluster_view or not any(isinstance(reply, Exception) for reply in replies), replies
        self.acks += 1


@pytest.mark.slow
def test_leaders_follow_the_clients_and_return():
    with Sim(shards=3, tunables=SENSITIVE) as sim:
        with running(sim, clients_on(sim, "b", Counting, per_node=3), acks=1) as first:
            sim.wait_for_leaders("bbb")
        with running(sim, clients_on(sim, "abc", Counting, per_node=1), acks=1) as second:
            sim.wait_for_leaders("abc")
        for client in first + second:
            assert {key: int(sim.call("c", f"GET {key}")) for key in client.sums} == client.sums


def test_clients_that_connect_to_the_leaders_cause_no_transfer():
    """Their requests say nothing about where the clients are, so the shard returns to its preferred node."""
    with Sim(shards=2, tunables=SENSITIVE) as sim:
        sim.kill("a")
        clients = [Counting(sim, "b", f"{shard}.{number}", [shard]) for shard in range(2) for number in range(3)]
        for client in clients:
            client.cluster_view = True
        with running(sim, clients, acks=1):
            sim.start("a")
            sim.wait_for_leaders("ab")


@pytest.mark.slow
def test_leaders_do_not_move_when_follow_clients_is_off():
    with Sim(shards=3, tunables=SENSITIVE) as sim:
        assert {sim.call(name, "CONFIG SET cluster-follow-clients no") for name in "abc"} == {b"OK"}
        with running(sim, clients_on(sim, "b", Counting, per_node=3), acks=1):
            sim.run(SENSITIVE.placement_backoff_s + SENSITIVE.placement_tenure_min_s)
            assert (sim.leaders, sim.events("leadership_follows_clients")) == ("abc", [])
            assert {sim.call(name, "CONFIG SET cluster-follow-clients yes") for name in "abc"} == {b"OK"}
            sim.wait_for_leaders("bbb")
