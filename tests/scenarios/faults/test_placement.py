"""Leadership moves to the node that receives nearly all requests, and back when clients leave, without data loss."""

from __future__ import annotations

import pytest

from respkv.constants.tunables import Tunables
from respkv.raft.messages import TIMEOUT_NOW
from tests.scenarios.faults.load import Client, Round, clients_on, running
from tests.sim.cluster import Sim
from tests.sim.faults.degraded import degrade
from tests.sim.mutations import finds

SENSITIVE = Tunables(placement_busy_per_s=1, placement_lasting_s=2)  # keeps the load cheap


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


def seconds_until_led_by(sim: Sim, name: str, command: str = "PING") -> float:
    """Sends `command` through that node until it leads."""
    began_at = sim.world.now
    while sim.leaders != name and sim.world.now < began_at + 90:
        sim.call(name, command)
        sim.run(0.25)
    return sim.world.now - began_at


@pytest.mark.slow
def test_the_cluster_clients_of_all_nodes_delay_a_move():
    with Sim(tunables=SENSITIVE) as sim:
        for name in "abcc":
            sim.connect(name, cluster_view=True)
        assert 10 < seconds_until_led_by(sim, "b", "GET k") < 14


@pytest.mark.slow
def test_a_leader_that_rejects_writes_does_not_follow_clients():
    with Sim(tunables=SENSITIVE) as sim:
        for name in "abc":
            degrade(sim[name])
        for _ in range(30):
            sim.call("b", "GET k")
            sim.run(0.25)
        assert sim.leaders == "a"


def be_absent(sim: Sim, name: str, seconds: float) -> None:
    sim.kill(name)
    sim.run(seconds)
    sim.start(name)


@pytest.mark.slow
@finds("returning_node_leads_at_once")
def test_a_returning_node_leads_later_the_longer_cluster_clients_have_missed_it():
    with Sim() as sim:
        client = sim.connect("c", cluster_view=True)
        be_absent(sim, "a", 5)
        assert 9 < seconds_until_led_by(sim, "a") < 13
        be_absent(sim, "a", 40)
        assert 60 < seconds_until_led_by(sim, "a") < 63
        client.socket.close()
        be_absent(sim, "a", 5)
        assert seconds_until_led_by(sim, "a") < 2


@pytest.mark.slow
def test_a_returning_node_takes_over_at_once_if_no_other_is_fit(sim):
    sim.connect("c", cluster_view=True)
    be_absent(sim, "a", 10)
    for name in "bc":
        degrade(sim[name])
    assert seconds_until_led_by(sim, "a") < 4


def test_a_stopping_leader_prefers_a_node_that_cluster_clients_are_connected_to(sim):
    sim.connect("c", cluster_view=True)
    be_absent(sim, "b", 3)
    sim.run(1)
    sim.act("a", sim.replica("a").transfers.prepare_shutdown)
    sim.run(0.5)
    assert sim.leaders == "c"


@pytest.mark.slow
def test_leadership_returns_only_to_a_replica_that_has_caught_up(sim, monkeypatch):
    monkeypatch.setattr("respkv.shard.replica.leader_transfer.CAUGHT_UP_ENTRIES", 3)
    sim.transfer(0, "b")
    sim.slow_disk("a", 20)
    assert [sim.call("b", "INCR k") for _ in range(4)] == [1, 2, 3, 4]
    sim.run(15)
    assert sim.events("leadership_returned") == []
    sim.repair_disk("a")
    sim.wait_for_leaders("a")


@pytest.mark.slow
def test_a_failed_return_is_not_repeated_at_once(sim):
    sim.transfer(0, "b")
    lost = sim.hold(TIMEOUT_NOW)
    sim.run_until("leadership_returned")
    sim.run(5)
    assert (len(sim.events("leadership_returned")), sim.call("a", "INCR k")) == (1, 1)
    lost.discard()
    sim.wait_for_leaders("a")
