"""A blocking command is an ordinary one until the leader has queued it, and then catches up on what it has missed."""

import itertools
import socket

import pytest

from respkv.control.migration.messages import CLOSE_GATE
from respkv.server.dispatch.blocking import BlockedCall
from respkv.shard.protocol.messages import FORWARD, FORWARDED
from tests.sim.cluster import Sim
from tests.sim.slot_moves import Handovers

FINDS = {
    "BRPOP none jobs 1": "LPUSH jobs x",
    "BLMOVE jobs mine LEFT LEFT 1": "LPUSH jobs x",
    "BLMPOP 1 1 jobs LEFT": "LPUSH jobs x",
    "BZPOPMIN jobs 1": "ZADD jobs 1 x",
    "BZMPOP 1 1 jobs MIN": "ZADD jobs 1 x",
    "XREAD BLOCK 1000 STREAMS jobs 0": "XADD jobs * f v",
    "XREADGROUP GROUP g c COUNT 1 BLOCK 1000 STREAMS jobs >": "XADD jobs * f v",
}


@pytest.mark.parametrize("node", "ab")
def test_workers_that_find_data_share_an_entry_and_never_count_as_blocked(node, monkeypatch):
    monkeypatch.delattr(BlockedCall, "__init__")
    with Sim() as sim:
        workers = [sim.connect(node) for _ in range(4)]
        for take, add in FINDS.items():
            workers[0].pipeline("DEL jobs", *["XGROUP CREATE jobs g 0 MKSTREAM"] * add.startswith("X"), add)
            before = sim.log_entries()
            workers[0].send(take)
            for worker in workers[1:]:
                worker.send(add, take)
            replies = [workers[0].reply(), *(worker.replies(2)[1] for worker in workers[1:])]
            assert all(isinstance(reply, list | bytes) for reply in replies), take
            assert sim.log_entries() == before + 1, take


def test_a_group_read_without_block_shares_the_entry_of_the_write_before_it():
    with Sim() as sim, sim.connect("a") as worker:
        worker.pipeline("XGROUP CREATE jobs g 0 MKSTREAM")
        before = sim.log_entries()
        replies = worker.pipeline("XADD jobs 1-1 f v", "XREADGROUP GROUP g w STREAMS jobs >")
        assert replies == [b"1-1", [[b"jobs", [[b"1-1", [b"f", b"v"]]]]]]
        assert sim.log_entries() == before + 1


def test_workers_are_queued_by_their_first_execution_in_their_order():
    with Sim() as sim:
        first, second, producer = (sim.connect("b") for _ in range(3))
        forwards = sim.record(FORWARD)
        first.send("BRPOP jobs 0")
        second.send("INCR done", "BRPOP jobs 0")
        producer.send("LPUSH jobs 1 2 3", "RPOP jobs")
        assert (first.reply()[1], second.replies(2)[1][1], producer.replies(2)[1]) == (b"1", b"2", b"3")
        assert len(forwards) == 1


def test_a_single_write_does_not_overtake_a_stream_reader():
    with Sim() as sim, sim.connect("a") as reader, sim.connect("a") as writer:
        reader.send("XREAD BLOCK 1000 STREAMS events $")
        writer.send("XADD events 1-1 f v")
        assert reader.reply() == [[b"events", [[b"1-1", [b"f", b"v"]]]]]


def test_a_single_worker_does_not_overtake_a_pipeline():
    with Sim() as sim, sim.connect("a") as first, sim.connect("a") as second:
        sim.call("a", "RPUSH jobs 1 2")
        first.send("BLPOP jobs 0", "PING")
        second.send("BLPOP jobs 0")
        assert (first.reply()[1], second.reply()[1]) == (b"1", b"2")


@pytest.mark.parametrize(("reason", "outcome"), [("TIMEOUT", None), ("ERROR", "UNBLOCKED")])
def test_a_worker_can_be_unblocked_before_it_is_queued(reason, outcome):
    with Sim() as sim, sim.connect("b") as worker, sim.connect("b") as other:
        unblock = f"CLIENT UNBLOCK {worker('CLIENT ID')} {reason}"
        worker.send("BRPOP jobs 0", "PING")
        assert (other(unblock), worker.outcome(), worker.reply(), other(unblock)) == (1, outcome, b"PONG", 0)


def test_no_reply_takes_the_place_of_a_pop_that_was_undone():
    with Sim() as sim:
        sim.connect("a").pipeline("RPUSH jobs 1", "RPUSH other 2")
        commits = sim.hold_commits()
        worker = sim.send("b", "INCR n", "BRPOP jobs 0", "BLMOVE other mine LEFT LEFT 0")
        sim.run(0.05)
        worker.socket.shutdown(socket.SHUT_WR)
        sim.run(0.05)
        commits.release()
        sim.run(0.5)
        assert (worker.socket.recv(100), sim.call("a", "LRANGE jobs 0 -1")) == (b":1\r\n", [b"1"])


def test_an_element_returns_if_its_client_leaves_while_the_next_pop_is_under_way():
    with Sim() as sim:
        sim.call("a", "RPUSH jobs 1")
        sim.handle("b").batcher.is_cold = True  # each command gets its own batch
        numbers = itertools.count()
        late = sim.hold(FORWARD, sources="b", where=lambda _: next(numbers) > 0)
        worker = sim.send("b", "BRPOP jobs 0", "BRPOP jobs 0")
        sim.run_until(lambda: late.messages and sim.call("a", "LLEN jobs") == 0)
        sim.run(0.1)
        worker.socket.close()
        sim.run(0.1)
        late.release()
        sim.run(0.5)
        assert sim.call("a", "LRANGE jobs 0 -1") == [b"1"]


def test_a_protocol_error_follows_the_replies():
    with Sim() as sim, sim.connect("b") as worker:
        sim.call("a", "RPUSH jobs 1")
        worker.socket.sendall(b"BRPOP none 0.1\r\nBRPOP jobs 0.1\r\n*x\r\n")
        assert [worker.outcome() for _ in range(3)] == [None, [b"jobs", b"1"], "ERR"]


def test_the_timeout_counts_from_the_arrival():
    with Sim() as sim:
        late, began_at = sim.hold(FORWARDED), sim.world.now
        worker = sim.send("b", "BRPOP jobs 0.5")
        sim.run(0.3)
        late.release()
        assert worker.reply() is None
        assert sim.world.now - began_at == pytest.approx(0.5, abs=0.05)


def test_a_worker_that_has_lost_its_permission_meanwhile_does_not_wait():
    with Sim() as sim, sim.connect("b") as worker:
        worker.pipeline("ACL SETUSER u on >p ~* +@all", "AUTH u p")
        late = sim.hold(FORWARD, sources="b")
        worker.send("BRPOP jobs 0")
        sim.run_until(lambda: late.messages)
        sim.call("a", "ACL SETUSER u -brpop")
        sim.run(0.1)
        late.release()
        assert worker.outcome() == "NOPERM"


def test_a_worker_that_has_left_meanwhile_gets_no_job_and_runs_nothing_further():
    with Sim() as sim:
        commits = sim.hold_commits()
        worker = sim.send("b", "INCR before", "BRPOP jobs 0", "INCR after")
        sim.run(0.05)
        worker.socket.close()
        sim.run(0.05)
        commits.release()
        sim.run(0.5)
        assert sim.connect("a").pipeline("LPUSH jobs 1", "LLEN jobs", "MGET before after") == [1, 1, [b"1", None]]
        assert not sim.handle("b").blocked


@pytest.mark.parametrize("misses_gate", [False, True])
def test_a_worker_follows_a_key_that_has_moved_meanwhile(misses_gate):
    with Sim(nodes=2, replicas=1) as sim:
        if misses_gate:
            sim["a"].server.migrations._coordinator._nodes = lambda: {"a"}
            sim.hold(CLOSE_GATE, targets="b")
        handovers = Handovers(sim)
        [queue] = handovers.keys(1)
        late = sim.hold(FORWARDED, targets="b")
        worker = sim.send("b", f"BLPOP {queue} 0")
        sim.run_until(lambda: late.messages)
        if misses_gate:
            handovers.hand_over()
            late.release()
        else:
            sim.world.delays_handover = False
            sim.run_until(lambda: sim["b"].server.gate.is_closed)
            late.release()
            handovers.hand_over()
        sim.call("a", f"RPUSH {queue} job")
        assert worker.socket.wait(0.5)
        assert worker.reply() == [queue.encode(), b"job"]
