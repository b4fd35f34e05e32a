"""Every element of a queue reaches one client or stays queued, while the clients' node lags and the others fail.

The clients' node never fails and the elements are small, so unlike in the seeded simulation no loss is excusable.
"""

import random
from collections import Counter

import pytest

from respkv.raft.messages import APPEND
from respkv.server.events.peer_messages import CHANGED
from respkv.shard.protocol.messages import FORWARDED, SERVED
from tests.scenarios.server.pushes import tracking
from tests.sim.cluster import Sim

WORKERS = 4
ROUNDS = 6
LAYOUTS = [(3, 1), (3, 2), (4, 1)]  # nodes and shards; a fourth node has no replica
DELAYED_KINDS = [(), (APPEND,), (FORWARDED, SERVED, CHANGED)]
PRECEDING = [[], [], ["INCR {queue}n"], ["GET {queue}n"], ["EVAL return(redis.call('INCR',KEYS[1])) 1 {queue}n"]]


class Workload:
    """Workers on the last node that block, time out and disconnect, and a producer on the queue's leader."""

    def __init__(self, sim: Sim, rng: random.Random) -> None:
        self.sim, self.rng, self.node = sim, rng, sim.running[-1]
        self.pushed, self.taken = Counter(), Counter()
        self.unanswered = {}  # the number of replies that each worker awaits
        self.keys = ["queue", *(sim.keys_of_shard(shard)[0] for shard in range(len(sim.leaders)))]

    def collect(self) -> None:
        for worker in self.unanswered:
            while worker.has_reply:
                self.unanswered[worker] -= 1
                if isinstance(reply := worker.reply(), list):
                    self.taken[reply[1]] += 1

    def disconnect(self, share: float) -> None:
        self.collect()
        leaving = [worker for worker, count in self.unanswered.items() if not count or self.rng.random() < share]
        for worker in leaving:
            worker.socket.close()
        self.sim.run(0.002)
        self.collect()  # the replies that were written before the node noticed
        for worker in leaving:
            del self.unanswered[worker]

    def step(self) -> None:
        rng = self.rng
        self.disconnect(0.15)
        while len(self.unanswered) < WORKERS:
            pop = ["BLPOP", *rng.choice([["queue"], self.keys]), rng.choice([0, 0, 0.05, 1])]
            commands = [*rng.choice(PRECEDING), pop]
            self.unanswered[self.sim.send(self.node, *commands)] = len(commands)
        self.sim.run(rng.choice([0.002, 0.05, 0.3, 2]))

    def push(self, through: str) -> None:
        jobs = [b"%d" % (len(self.pushed) + number) for number in range(self.rng.randint(1, 6))]
        reply = self.sim.call(through, ["RPUSH", "queue", *jobs])
        assert isinstance(reply, int), reply
        self.pushed.update(jobs)


def disturb(sim: Sim, workload: Workload, rng: random.Random) -> None:
    """Pushes jobs while the workers' node misses messages, then restarts nodes, moves the leader or breaks links."""
    shard, (leader, other) = sim.shard_of("queue"), rng.sample("ab", 2)
    for each in range(len(sim.leaders)):
        sim.transfer(each, leader)
    workload.step()
    hold = sim.hold(*rng.choice(DELAYED_KINDS), targets=workload.node)
    if rng.random() < 0.5:
        workload.step()
    workload.push(leader)
    workload.step()

    def break_links() -> None:
        hold.messages.clear()
        sim.disconnect(workload.node, sim.running[:-1])

    def restart(name: str) -> None:
        hold.messages[:] = [each for each in hold.messages if each[0] != name]
        sim.restart(name)

    faults = [
        break_links,
        lambda: restart(other),
        lambda: restart(leader),
        lambda: sim.begin_transfer(leader, rng.choice([other, "c"]), shard),
    ]
    for fault in rng.sample(faults, rng.randint(1, 3)):
        fault()
        workload.step()
    hold.release()
    sim.heal()
    workload.step()
    sim.wait_ready()
    sim.wait_caught_up()


@pytest.mark.slow
@pytest.mark.sample(release=40)
@pytest.mark.parametrize("seed", [*range(3), *(pytest.param(n, marks=pytest.mark.campaign) for n in range(3, 300))])
def test_no_element_is_lost_or_duplicated(seed):
    rng = random.Random(seed)
    with Sim(*LAYOUTS[seed % len(LAYOUTS)]) as sim:
        workload = Workload(sim, rng)
        if rng.random() < 0.5:
            tracking(sim, workload.node)
        for _ in range(ROUNDS):
            disturb(sim, workload, rng)
        sim.run(2)
        workload.disconnect(1)
        sim.run_until(lambda: not any(each.blocked for each in sim[workload.node].server.handles))
        sim.run(1)
        found, pushed = workload.taken + Counter(sim.call("c", "LRANGE queue 0 -1")), workload.pushed
        assert found == pushed, f"lost {list(pushed - found)}, duplicated {list(found - pushed)}"
