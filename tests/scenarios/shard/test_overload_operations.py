"""What an operator does while a node holds costly commands, and the end of contention."""

import pytest

from tests.sim.cluster import Sim
from tests.sim.costs import charge

PAIR = ["LREM big 0 x", "INCR done"]


@pytest.fixture
def sim():
    with Sim(cluster_timeout_ms=1000) as sim:
        charge(sim.world, lambda spec, _args: 0.04 * (spec.name == "lrem"))
        yield sim


def stops_writes(sim, command):
    sim.run(0.3)
    sim.call("b", command)
    sim.run(0.3)
    before = sim.call("a", "GET done")
    sim.run(1.5)
    return sim.call("a", "GET done") == before


def test_client_pause_stops_held_writes_until_it_ends(sim):
    client = sim.send("b", *PAIR * 30)
    assert stops_writes(sim, "CLIENT PAUSE 2000 WRITE")
    assert client.replies(60)[-1] == 30


def test_client_kill_drops_held_commands(sim):
    sim.send("b", *PAIR * 30)
    assert stops_writes(sim, "CLIENT KILL TYPE normal")


@pytest.mark.slow
def test_a_handover_does_not_make_other_clients_wait_for_held_commands(sim):
    client = sim.send("b", *PAIR * 200)
    sim.operate("ADD-SHARD 1", wait=False)
    sim.run(6)
    assert not sim.events("gate_closed")
    assert client.replies(400)[-1] == 200
    sim.run_until("handover_committed")


@pytest.mark.slow
@pytest.mark.parametrize("node", "ab")
def test_cheap_pipelines_do_not_prolong_contention(sim, node):
    sim.handle(node).budget.note_contention()
    for _ in range(4):
        for client in [sim.send(node, *["DEL key"] * 300) for _ in range(4)]:
            client.replies(300)
        sim.run(1)
    assert not any(sim.handle(name).budget.is_contended for name in "ab")


def test_the_long_pipelines_of_a_few_departed_clients_are_dropped(sim):
    clients = [sim.send("a", *PAIR * 30) for _ in range(7)]
    sim.run(0.3)
    for client in clients:
        client.socket.close()
    sim.run(3)
    assert int(sim.call("a", "GET done")) < 30
