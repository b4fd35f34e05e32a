"""Clients that are blocked on lists while the shard's leader is killed."""

from __future__ import annotations

import pytest

from tests.scenarios.faults.load import Client, Round, clients_on, running, wait_for_progress

QUEUES = ("q1", "q2")


class Producer(Client):
    def __init__(self, sim, node, name, pushed):
        super().__init__(sim, node, name)
        self._pushed = pushed

    def round(self) -> Round:
        value = f"{self.name}#{self.acks}".encode()
        (reply,) = yield [("RPUSH", QUEUES[self.acks % 2], value)]
        assert isinstance(reply, int), reply
        self._pushed.append(value)
        self.acks += 1


class Consumer(Client):
    """Sends the blocking `command`, and collects the elements that it gets in `taken`."""

    def __init__(self, sim, node, name, command, taken):
        super().__init__(sim, node, name)
        self._command, self._taken = command.split(), taken

    def round(self) -> Round:
        self.burst(2)  # it blocks again at once
        (reply,) = yield [self._command]
        assert not isinstance(reply, Exception), reply
        if reply is not None:
            self._taken.append(reply[1] if isinstance(reply, list) else reply)


@pytest.mark.slow
def test_each_element_is_delivered_once_while_leaders_are_killed(sim):
    pushed, popped, moved = [], [], []
    for _ in range(2):
        leader = sim.leader()
        followers = sim.running.replace(leader, "")
        consumers = clients_on(sim, followers, Consumer, "BLPOP q1 q2 1", popped, per_node=6)
        consumers += clients_on(sim, followers, Consumer, "BLMOVE q1 moved LEFT RIGHT 1", moved)
        with running(sim, consumers, acks=0):
            with running(sim, clients_on(sim, followers, Producer, pushed)) as producers:
                sim.kill(leader)
                wait_for_progress(sim, producers)
            sim.run(1)
        assert sorted(popped + moved) == sorted(pushed)
        sim.rejoin(leader)
    assert sim.call("a", "EXISTS q1 q2") == 0
    assert sorted(sim.call("a", "LRANGE moved 0 -1")) == sorted(moved) != []
    sim.assert_replicas_equal()


def test_the_next_leader_serves_blocked_clients_in_arrival_order(sim):
    clients = [sim.connect(name) for name in "bcbcbc"]
    for client in clients:
        client.send("BLPOP q1 0")
        sim.run(0.01)  # arrival times have a resolution of 1 ms
    sim.kill("a")
    for name in "bc":  # it registers its blocked clients with the new leader before it forwards this
        assert sim.call(name, "SET barrier x") == b"OK"
    for number, client in enumerate(clients):
        sim.call("c", f"RPUSH q1 {number}")
        assert client.reply() == [b"q1", b"%d" % number]


def block_behind_a_slow_write(sim):
    """Returns a client of node b whose BLPOP has reached the leader, which has not executed it yet."""
    for name in "abc":
        sim.slow_disk(name, 0.2)
    sim.send("a", "INCR slow")
    sim.run(0.01)
    client = sim.send("b", "BLPOP q1 0")
    sim.run_until(lambda: sim.handle("a").inflight.queue)
    return client


def test_nothing_is_popped_for_a_client_whose_node_died_before_the_leader_executed_its_command(sim):
    block_behind_a_slow_write(sim)
    sim.kill("b")
    sim.run(1)
    assert sim.call("a", "RPUSH q1 x") == 1
    assert sim.call("a", "LRANGE q1 0 -1") == [b"x"]


def test_a_client_is_served_although_its_link_broke_before_the_leader_executed_its_command(sim):
    client = block_behind_a_slow_write(sim)
    sim.disconnect("b", "a")
    sim.run(0.01)
    sim.reconnect("b", "a")
    sim.run(2)
    assert sim.call("a", "RPUSH q1 x") == 1
    assert client.reply() == [b"q1", b"x"]
