"""What an operator does while a node holds costly commands, and the end of contention."""

import pytest

from tests.sim.cluster import Sim
from tests.sim.costs import charge
from tests.sim.executions import SLICE_S, make_next_execution_endless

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


def test_the_slow_script_of_a_restricted_user_enters_the_slow_log(sim):
    sim.call("a", "ACL SETUSER app on nopass ~big +@all")
    sim.connect("a").pipeline("AUTH app x", ["EVAL", "return redis.call('LREM', KEYS[1], 0, 'x')", 1, "big"])
    assert b"EVAL" in [entry[3][0] for entry in sim.call("a", "SLOWLOG GET")]


def test_commands_that_are_retried_after_an_election_still_take_turns(sim):
    sim["a"].pause(60)
    for node in "bc":
        for depth in (20, 21, 45):  # each fills a batch that may be in flight with the earlier ones
            sim.send(node, *[PAIR[0]] * depth)
            sim.run(0.01)
    sim.run_until(lambda: any(sim.handle(node).leadership.leads for node in "bc"))
    sim.run(0.3)
    for node in "bc":
        assert sim.send(node, "SET key value").outcome(within_s=0.4) == b"OK"


def test_a_slow_command_keeps_its_share_of_a_busy_event_loop(sim):
    suspender, slices = sim.replica("a").machine.suspender, []
    resume = suspender.resume
    suspender.resume = lambda slice_s: slices.append(slice_s) or resume(slice_s)
    make_next_execution_endless(sim.replica("a"))  # the node is busy for `SLICE_S` between its time slices
    sim.send("a", "INCR done")
    sim.run(0.2)
    sim.kill("a")
    assert max(slices) >= SLICE_S / 3
