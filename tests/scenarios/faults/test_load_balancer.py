"""The role checks, and leader placement behind a load balancer that uses them as conf/haproxy.cfg does."""

from __future__ import annotations

from collections import deque

import pytest

from respkv.constants.tunables import Tunables
from tests.sim.cluster import Sim

QUICK = Tunables(placement_busy_per_s=1, placement_lasting_s=3, placement_backoff_s=2, placement_tenure_min_s=1.5)
CHECK_EVERY_S = 0.5
CLIENTS = 6


def status(sim: Sim, name: str, role: str) -> int:
    wire = sim.connect(name)
    wire.socket.sendall(f"GET /readyz?{role} HTTP/1.0\r\n\r\n".encode())
    return int(wire.rest().split()[1])


def statuses(sim: Sim, role: str) -> list[int]:
    return [status(sim, name, role) for name in "abc"]


def run_balanced(sim: Sim, role: str, start_on: str, every: int, renewed: int) -> list[str]:
    """Runs clients that start on one node, and returns the successive values of `sim.leaders`.

    After `every` checks, the `renewed` oldest clients reconnect. The balancer's view is one check old by then.
    """
    keys = [sim.keys_of_shard(shard)[0] for shard in range(len(sim.leaders))]
    nodes, history = deque(start_on * CLIENTS), [sim.leaders]
    for check in range(1, 41):
        targets = [name for name in "abc" if status(sim, name, role) == 200] or "abc"
        sim.run(CHECK_EVERY_S)
        for _ in range(0 if check % every else renewed):
            nodes.popleft()
            nodes.append(min(targets, key=nodes.count))
        assert {sim.call(name, f"GET {key}") for name in nodes for key in keys} == {None}
        if sim.leaders != history[-1] and set(sim.leaders) <= set("abc"):
            history.append(sim.leaders)
    return history


@pytest.mark.parametrize("role", ["leader", "balance"])
def test_only_the_leader_of_a_single_shard_passes(sim, role):
    assert statuses(sim, role) == [200, 404, 404]
    sim.transfer(0, "b")
    sim.run(0.1)
    assert statuses(sim, role) == [404, 200, 404]
    sim.isolate("b")
    sim.run(3)
    assert statuses(sim, role) in ([200, 503, 404], [404, 503, 200])


def test_one_of_several_preferred_leaders_attracts_clients_without_leading():
    with Sim(shards=2) as sim:
        sim.transfer(0, "b")
        assert (statuses(sim, "leader"), statuses(sim, "balance")) == ([404, 200, 404], [200, 200, 404])


@pytest.mark.slow
@pytest.mark.sample(2)
@pytest.mark.parametrize("leader", "ac")
@pytest.mark.parametrize(("every", "renewed"), [(1, 1), (6, 1), *((every, CLIENTS) for every in (1, 4, 7, 8, 9, 99))])
def test_the_leader_and_the_balancer_do_not_chase_each_other(leader, every, renewed):
    """In the worst case, all clients leave a node just as leadership moves there, which costs another move.

    It ends there, because the balancer never lowers the share of the node that leads.
    """
    with Sim(tunables=QUICK) as sim:
        if leader != "a":
            sim.transfer(0, leader)
        history = run_balanced(sim, "balance", "b", every, renewed)
        assert len(history) <= 4, history


@pytest.mark.slow
@pytest.mark.parametrize(
    ("role", "end"), [("balance", "abc"), pytest.param("leader", "bbb", marks=pytest.mark.campaign)]
)
def test_leaders_spread_again_unless_clients_go_only_to_current_leaders(role, end):
    with Sim(shards=3, tunables=QUICK) as sim:
        for shard in (0, 2):
            sim.transfer(shard, "b")
        history = run_balanced(sim, role, "b", every=3, renewed=1)
        assert history[-1] == end
        assert len(history) <= 3, history
