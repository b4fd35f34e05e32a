"""Which replies a leader leaves out of its log."""

import pytest

from respkv.cluster.map import NEWEST_VERSION
from respkv.peers.messages import Greeting
from respkv.shard.overload.costs import signature_of
from respkv.shard.protocol.messages import FORWARDED
from tests.sim.cluster import Sim

JOB = bytes(100_000)


@pytest.mark.parametrize(("protocol", "is_logged"), [(1, False), (2, True)])
def test_a_large_reply_to_a_blocked_client_is_logged_only_if_all_nodes_limit_their_memory(protocol, is_logged):
    with Sim() as sim:
        sim["c"].greeting = Greeting(NEWEST_VERSION, protocol=protocol)
        worker = sim.send("b", "BLPOP jobs 0")
        sim.run(0.1)
        sim.call("a", ["RPUSH", "jobs", JOB])
        assert worker.reply() == [b"jobs", JOB]
        sim.run(0.1)
        assert (sim.replica("c").machine.wait_queues._replies_bytes > len(JOB)) == is_logged


def test_a_turn_that_only_reads_is_repeated_instead_of_logged():
    with Sim() as sim:
        sim.call("a", "RPUSH list first")
        sim.handle("b").budget.note_measured([(signature_of(b"LRANGE list 0 -1".split()), 0.1)])
        lost, reader = sim.hold(FORWARDED), sim.send("b", "LRANGE list 0 -1")
        sim.run_until(lambda: lost.messages)
        sim.call("a", "RPUSH list second")
        lost.messages.clear()
        lost.release()
        sim.kill("a")
        assert reader.reply() == [b"first", b"second"]
