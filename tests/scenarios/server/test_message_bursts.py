"""Messages to many subscribers count against the budget, and a burst is announced as a stall."""

import pytest

from respkv.raft.messages import EXTEND_TIMEOUT
from respkv.server.events import channels
from tests.sim.cluster import Sim


def subscribers(sim, node):
    wires = [sim.connect(node) for _ in range(channels.BROADCAST_CLIENTS_MIN)]
    for wire in wires:
        wire("PSUBSCRIBE *")
    return wires


@pytest.fixture
def slow_delivery(monkeypatch):
    monkeypatch.setattr(channels, "BYTE_S", 4e-5)  # a message takes over half of the budget


@pytest.mark.usefixtures("slow_delivery")
@pytest.mark.parametrize(("node", "command"), [("a", "PUBLISH"), ("b", "SET")])
def test_only_a_burst_is_announced(node, command):
    with Sim(nodes=3, shards=1) as sim:
        sim.call(node, "CONFIG SET notify-keyspace-events E$")
        wires, announced = subscribers(sim, node), sim.record(EXTEND_TIMEOUT, sources=node)
        for count in (1, 20):
            sim.send("a", ["EVAL", f"for i = 1, {count} do redis.call('{command}', i, i) end", 0]).reply()
            assert [int(each[-1]) for each in wires[-1].replies(count)] == list(range(1, count + 1))
            sim.run(0.05)
            assert bool(announced) == (count > 1)


@pytest.mark.usefixtures("slow_delivery")
def test_publishers_wait_once_their_messages_have_spent_the_budget():
    with Sim(nodes=1) as sim:
        wires = subscribers(sim, "a")
        sim["a"].pause(0.1)  # so that all arrive in one loop iteration
        publishers = [sim.send("a", f"PUBLISH news {i}") for i in range(6)]
        assert {each.reply() for each in publishers} == {len(wires)}
        assert sim["a"].server.budget.is_contended


def test_a_broadcast_follows_a_change_of_protocol_in_a_transaction():
    with Sim(nodes=1) as sim:
        subscribers(sim, "a")
        socket = sim.socket("a")
        socket.sendall(b"HELLO 3\r\nPSUBSCRIBE *\r\nMULTI\r\nPUBLISH c 1\r\nHELLO 2\r\nPUBLISH c 2\r\nEXEC\r\n")
        sim.run(0.1)
        received = socket.recv(4096)
        assert received.count(b">4\r\n$8\r\npmessage") == received.count(b"*4\r\n$8\r\npmessage") == 1
