"""While nodes are killed, each transaction is applied once or not at all, and no update is lost.

Clients on every node increment shared counters with WATCH, GET, MULTI, SET, APPEND and EXEC, and record the replies.
The APPEND logs the client's identity in the same transaction, so the history can be checked afterwards.
"""

from __future__ import annotations

import itertools
from collections import Counter

import pytest

from tests.scenarios.faults.load import Client, Round, clients_on, running, wait_for_progress
from tests.sim.cluster import Sim
from tests.support.write_log import on_other_nodes


class TransactionClient(Client):
    """Increments the key `n{tag}` of a random tag, and logs the increment in `log{tag}`."""

    def __init__(self, sim, node, name, tags):
        super().__init__(sim, node, name)
        self.done, self.not_done = set(), set()
        self.aborted = 0
        self._tags = tags
        self._numbers = itertools.count()

    def round(self) -> Round:
        tag, mark = self.random.choice(self._tags), f"{self.name}#{next(self._numbers)}"
        counter = f"n{{{tag}}}"
        replies = yield [("WATCH", counter), ("GET", counter)]
        errors = [str(reply) for reply in replies if isinstance(reply, Exception)]
        assert all("not applied" in error for error in errors), errors
        if errors or len(replies) < 2:
            self.disconnect()
            return
        following = int(replies[1] or 0) + 1
        replies = yield [("MULTI",), ("SET", counter, following), ("APPEND", f"log{{{tag}}}", f"{mark};"), ("EXEC",)]
        assert replies[:3] == [b"OK", b"QUEUED", b"QUEUED"][: len(replies)]
        if len(replies) < 4 or "may have been applied" in str(reply := replies[3]):
            return
        if isinstance(reply, list):
            assert reply[0] == b"OK", reply
            self.done.add(mark)
            self.acks += 1
            yield [("BLPOP", "nothing", 0.1)]  # otherwise the clients on the leader starve the others
        else:
            assert reply is None or "not applied" in str(reply), reply
            self.not_done.add(mark)
            self.aborted += reply is None


def check(sim, tags, clients):
    """Asserts that acknowledged transactions were applied atomically and once, and rejected ones not at all."""
    for node in sim.running:
        marks = Counter()
        for tag in tags:
            value, log = sim.call(node, f"MGET n{{{tag}}} log{{{tag}}}")
            assert int(value) == log.count(b";"), "an update is lost"
            marks.update(log.decode().split(";")[:-1])
        assert set(marks.values()) == {1}, "a transaction was applied twice"
        for client in clients:
            assert client.done <= marks.keys(), "an acknowledged transaction is lost"
            assert not client.not_done & marks.keys(), "a rejected transaction was applied"
    sim.assert_replicas_equal()


@pytest.mark.slow
def test_counters_lose_no_update_when_each_leader_is_killed():
    with Sim(shards=3) as sim:
        tags = [sim.keys_of_shard(shard)[0] for shard in range(3)]
        with running(sim, clients_on(sim, "abc", TransactionClient, tags), acks=2) as clients:
            for shard in range(3):
                sim.kill(leader := sim.leader(shard))
                wait_for_progress(sim, on_other_nodes(clients, leader), 2)
                sim.start(leader)
                wait_for_progress(sim, clients, 2)
        assert sum(client.aborted for client in clients), "the clients never conflicted"
        check(sim, tags, clients)


@pytest.mark.slow
def test_counters_lose_no_update_when_all_nodes_are_killed(sim):
    with running(sim, clients_on(sim, "abc", TransactionClient, ["tag"]), acks=2) as clients:
        for _ in range(2):
            sim.restart("abc")
            wait_for_progress(sim, clients, 2)
    check(sim, ["tag"], clients)
