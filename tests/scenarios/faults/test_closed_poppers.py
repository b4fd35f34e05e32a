"""A node that closes a client of its own accord first sends the reply to a pop that may have been applied."""

from __future__ import annotations

import pytest

from tests.scenarios.faults.sentinel import agreed_master, fail_over
from tests.sim.cluster import Sim

JOB = b"$1\r\na\r\n"
POPS = [
    ["lpop q"],
    ["MULTI", "LPOP q", "EXEC"],
    [[b"EVAL", b"return redis.call('lpop', KEYS[1])", b"1", b"q"]],
    ["LINDEX q 0", "LTRIM q 1 -1"],
    ["LPOP q", "BLPOP nothing 0"],
]


def freeze_others(sim: Sim, name: str, seconds: float) -> None:
    for other in "abc".replace(name, ""):
        sim[other].pause(seconds)


def test_pops_outlast_a_loss_of_the_majority_on_a_node_with_a_sentinel_port():
    with Sim(shards=1, sentinel_port=26379) as sim:
        name = agreed_master(sim)
        sim.wait_for_leaders(name)
        sim.call(name, "RPUSH q" + " a" * len(POPS) + " b")
        freeze_others(sim, name, 8)
        workers, writer = [sim.send(name, *commands) for commands in POPS], sim.send(name, "SET key value")
        sim.run_until("clients_closed", on=name)
        assert writer.rest() == b""
        sim.run(10)
        served = sum(JOB in worker.rest() for worker in workers)
        assert served > 0
        assert sim.call(name, "LLEN q") == len(POPS) + 1 - served


@pytest.mark.parametrize("cause", ["failover", "gap", "deleted user"])
def test_a_pop_that_is_followed_by_a_blocking_command_gets_its_reply(cause):
    with Sim(shards=1, sentinel_port=26379) as sim:
        name = agreed_master(sim)
        sim.wait_for_leaders(name)
        sim.call(name, "RPUSH q a b")
        sim.call(name, "ACL SETUSER worker on nopass ~* &* +@all")
        worker = sim.connect(name)
        worker.pipeline("HELLO 3 AUTH worker any", "SUBSCRIBE news")
        for each in "abc":
            sim.slow_disk(each, 0.3)
        deletion = sim.send(name, "ACL DELUSER worker") if cause == "deleted user" else None
        sim.run(0.05)
        worker.send("LPOP q", "BLPOP nothing 0")
        sim.run(0.01)
        if cause == "failover":
            assert fail_over(sim, name) == b"OK"
        elif deletion is None:
            sim.act(name, lambda: sim[name].core.server.channels.disconnect("a test"))
        assert worker.rest() == JOB


def test_a_reply_that_arrives_as_the_idle_timeout_ends_is_sent():
    with Sim(nodes=1, timeout_s=1) as sim:
        sim.call("a", "RPUSH q a")
        worker, server = sim.connect("a"), sim["a"].core.server
        connection = server.clients[worker("CLIENT ID")]

        def answer_and_check() -> None:
            connection.write(JOB)
            connection.session.last_at -= 2
            server.clients._seen = None
            server.clients.close_idle(())

        sim.act("a", answer_and_check)
        assert worker.rest() == JOB


def test_a_stopping_node_knows_of_a_pop_without_an_outcome(sim):
    server = sim["a"].core.server
    sim.call("a", "RPUSH q a")
    freeze_others(sim, "a", 8)
    sim.send("a", "SET key value")
    sim.run(0.01)
    assert not server.has_pending_pops()
    worker = sim.send("a", "LPOP q")
    sim.run(0.01)
    assert server.has_pending_pops()
    worker.reply()
    assert not server.has_pending_pops()
