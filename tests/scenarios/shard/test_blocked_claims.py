"""A client in `XREADGROUP BLOCK ... CLAIM` gets a pending entry once it is idle, although nothing writes the stream."""

from unittest.mock import patch

import pytest

from respkv.shard.state.executor import Executor
from tests.scenarios.shard.support import last_index
from tests.sim.cluster import Sim
from tests.sim.mutations import finds

LATE_S = 0.15  # a tick, and the commit


@pytest.fixture
def sim():
    """Node a leads, b has a replica, and d has none."""
    with Sim(nodes=4) as sim:
        sim.call("a", "XGROUP CREATE jobs g $ MKSTREAM")
        yield sim


def abandon(sim, number=1, stream="jobs"):
    """Lets a worker take a new job and die."""
    sim.connect("a").pipeline(f"XADD {stream} {number} f v", f"XREADGROUP GROUP g dead STREAMS {stream} >")


def claim(sim, name="a", idle_ms=1000, streams=("jobs",), consumer="w"):
    options = f"COUNT 1 BLOCK 0 CLAIM {idle_ms} STREAMS {' '.join(streams)}{' >' * len(streams)}"
    worker = sim.send(name, f"XREADGROUP GROUP g {consumer} {options}")
    sim.run(0.05)
    return worker


def claimed(worker):
    """Returns the ID and idle time of the only entry in the worker's reply."""
    [[_, [[entry_id, _, idle_ms, _]]]] = worker.reply()
    return entry_id, idle_ms


def assert_claims(worker, entry_id=b"1-0", idle_ms=1000):
    found_id, found_ms = claimed(worker)
    assert found_id == entry_id
    assert idle_ms <= found_ms <= idle_ms + 1000 * LATE_S


def assert_idle(sim, seconds):
    """Checks that no shard executes a command or writes to its log."""
    with patch.object(Executor, "_execute", autospec=True, side_effect=Executor._execute) as execute:
        before = last_index(sim, "a")
        sim.run(seconds)
    assert (execute.call_count, last_index(sim, "a")) == (0, before)


@pytest.mark.parametrize("name", "abd")
def test_a_worker_waits_without_any_work_until_the_job_is_idle(sim, name):
    abandon(sim)
    worker = claim(sim, name)
    sim.run(0.1)  # d registers it again at its next tick, and then every five seconds
    assert_idle(sim, 0.7)
    assert_claims(worker)
    assert sim.call("a", "XPENDING jobs g")[3] == [[b"w", b"1"]]


@finds("claim_time_ignored")
def test_the_stream_may_be_in_another_database():
    with Sim() as sim:
        worker = sim.connect("b")
        worker.pipeline("SELECT 3", "XADD s 1 f v", "XGROUP CREATE s g 0", "XREADGROUP GROUP g dead STREAMS s >")
        worker.send("XREADGROUP GROUP g w BLOCK 0 CLAIM 1000 STREAMS s >")
        assert_claims(worker)


@pytest.mark.parametrize("name", "bd")
def test_the_next_leader_wakes_the_worker(sim, name):
    abandon(sim)
    worker = claim(sim, name, 3000)
    sim.kill("a")
    assert_claims(worker, idle_ms=3000)


def test_a_job_passes_from_one_dead_worker_to_the_next(sim):
    workers = [claim(sim, name, consumer=name) for name in "abd"]
    sim.call("a", "XADD jobs 1 f v")
    assert claimed(workers[0]) == (b"1-0", 0)
    assert_claims(workers[1])
    assert not workers[2].has_reply
    assert_claims(workers[2])


def test_each_worker_waits_for_its_own_idle_time(sim):
    abandon(sim)
    patient, eager, other = claim(sim, idle_ms=2000), claim(sim, idle_ms=500), claim(sim, idle_ms=60_000)
    assert_claims(eager, idle_ms=500)
    assert_claims(patient, idle_ms=2000)
    assert not other.has_reply


@pytest.mark.parametrize(
    ("idle_ms", "change"), [(1000, "XCLAIM jobs g x 0 1"), (60_000, "XCLAIM jobs g x 0 1 IDLE 59500")]
)
def test_a_change_of_the_idle_time_moves_the_claim(sim, idle_ms, change):
    abandon(sim)
    worker = claim(sim, "b", idle_ms)
    sim.run(0.5)
    sim.call("a", change)
    assert_claims(worker, idle_ms=idle_ms)


@pytest.mark.parametrize("removal", ["XACK jobs g 1", "XDEL jobs 1", "XTRIM jobs MAXLEN 0"])
def test_a_job_that_is_gone_causes_no_entry_and_does_not_hide_the_next_one(sim, removal):
    abandon(sim)
    worker = claim(sim)
    sim.call("a", removal)
    before = last_index(sim, "a")
    sim.run(1 + LATE_S)
    assert_idle(sim, 1)
    assert last_index(sim, "a") == before
    sim.connect("a").pipeline("MULTI", "XADD jobs 2 f v", "XREADGROUP GROUP g dead STREAMS jobs >", "EXEC")
    assert_claims(worker, b"2-0")


def test_a_worker_that_has_left_causes_no_work(sim):
    abandon(sim)
    claim(sim).socket.close()
    sim.run(0.1)
    assert_idle(sim, 1.5)


def test_no_job_is_claimed_while_writes_are_paused(sim):
    abandon(sim)
    worker = claim(sim)
    sim.call("a", "CLIENT PAUSE 2000 WRITE")
    assert claimed(worker)[1] >= 2000


@pytest.mark.parametrize("shards", [1, 2])
def test_each_idle_job_of_several_streams_wakes_one_worker(shards):
    with Sim(shards=shards) as sim:
        streams = sim.keys_of_shard(0, prefix="first") + sim.keys_of_shard(shards - 1, prefix="second")
        for stream in streams:
            sim.call("a", f"XGROUP CREATE {stream} g $ MKSTREAM")
        abandon(sim, 1, streams[1])
        sim.run(0.4)
        abandon(sim, 2, streams[0])
        workers = [claim(sim, name, streams=streams, consumer=name) for name in "abc"]
        assert_idle(sim, 0.3)
        assert_claims(workers[0], b"1-0")
        assert_claims(workers[1], b"2-0")
        assert not workers[2].has_reply
        assert_claims(workers[2], b"1-0")


def test_a_job_on_another_shard_that_is_already_idle_is_claimed_at_once():
    with Sim(shards=2) as sim:
        streams = sim.keys_of_shard(0, prefix="first") + sim.keys_of_shard(1, prefix="second")
        for stream in streams:
            sim.call("a", f"XGROUP CREATE {stream} g $ MKSTREAM")
        abandon(sim, 1, streams[1])
        sim.run(1)
        worker = claim(sim, "b", streams=streams)
        assert worker.has_reply
        assert_claims(worker)
