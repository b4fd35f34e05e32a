"""A pop that is in flight at the cluster timeout waits for its outcome, because TIMEOUT would lose its element."""

import pytest

from respkv.commands.pops import may_pop
from respkv.shard.pipeline.batching.overdue import POP_TIMEOUTS
from respkv.shard.protocol.messages import FORWARD
from tests.sim.cluster import Sim

TIMEOUT_S = 0.5
POPS = {
    "command": (["LPOP {jobs}"], b"job"),
    "script": (["EVAL return(redis.call('LPOP',KEYS[1])) 1 {jobs}"], b"job"),
    "transaction": (["MULTI", "LRANGE {jobs} 0 -1", "DEL {jobs}", "EXEC"], [[b"job"], 1]),
    "across shards": (["LMPOP 2 {empty} {jobs} LEFT"], [b"jobs", [b"job"]]),
    "pipeline": (["SET {empty} 1", "LPOP {jobs}"], b"job"),
}


def cluster(shards=1):
    return Sim(shards=shards, cluster_timeout_ms=int(TIMEOUT_S * 1000))


@pytest.mark.slow
@pytest.mark.parametrize("through", "ac")
@pytest.mark.parametrize("name", POPS)
def test_a_pop_that_commits_late_returns_its_element(name, through):
    with cluster(shards=3) as sim:
        (lines, expected), (empty,) = POPS[name], sim.keys_of_shard((sim.shard_of("jobs") + 1) % 3)
        sim.call("a", "RPUSH jobs job")
        last = 0 if name in ("across shards", "pipeline") else sim.shard_of("jobs")
        commits = sim.hold_commits(last)
        worker = sim.send(through, *(line.format(jobs="jobs", empty=empty) for line in lines))
        sim.run(4 * TIMEOUT_S)
        commits.release()
        reply = worker.outcomes()[-1]
        assert (reply, sim.call("b", "LLEN jobs")) in ((expected, 0), ("CLUSTERDOWN", 1))


@pytest.mark.parametrize("through", "ac")
def test_only_the_clients_that_pop_wait_beyond_the_timeout(through):
    with cluster() as sim:
        sim.call("a", "RPUSH jobs job")
        worker, writer, blocked = (sim.connect(through) for _ in range(3))
        commits = sim.hold_commits()
        worker.send("LPOP jobs")
        writer.send("INCR counter")
        blocked.send("BLPOP other 0")
        assert [writer.outcome(2 * TIMEOUT_S), blocked.outcome(2 * TIMEOUT_S)] == ["TIMEOUT"] * 2
        commits.release()
        assert worker.outcome() == b"job"
        assert worker("PUBLISH done job") == 0, "its connection has no write fence"


def test_a_pop_whose_node_is_cut_off_after_the_commit_gets_its_element_when_the_link_returns():
    with cluster() as sim:
        sim.call("a", "RPUSH jobs job")
        lost = sim.hold(targets="c")
        worker = sim.send("c", "SET before 1", "LPOP jobs", "SET after 1")
        sim.run(0.1)
        assert sim.call("a", "LLEN jobs") == 0
        sim.isolate("c", notice=True)
        lost.discard()
        sim.run(6 * TIMEOUT_S)
        sim.heal()
        assert worker.outcomes() == [b"OK", b"job", b"OK"]


def test_a_pop_that_has_not_reached_the_leader_is_refused_for_good():
    with cluster() as sim:
        sim.call("a", "RPUSH jobs job")
        late = sim.hold(FORWARD, sources="c")
        worker = sim.send("c", "SET before 1", "LPOP jobs")
        assert worker.outcomes() == ["CLUSTERDOWN"] * 2
        late.release()
        sim.run(0.5)
        assert (sim.call("a", "LLEN jobs"), sim.call("a", "GET before")) == (1, None)


@pytest.mark.parametrize("through", "ac")
def test_a_pop_times_out_if_its_node_stays_cut_off(through):
    with cluster() as sim:
        sim.call("a", "RPUSH jobs job")
        sim.isolate(through)
        worker, sent_at = sim.send(through, "LPOP jobs"), sim.world.now
        assert worker.outcome() == "TIMEOUT"
        assert sim.world.now - sent_at == pytest.approx(POP_TIMEOUTS * TIMEOUT_S, abs=TIMEOUT_S)


@pytest.mark.parametrize(
    ("commands", "waits"),
    [
        *((each, True) for each in ("GETSET k 0", "SET k 0 GET", "GETEX k PXAT 1", "MULTI|GET k|SET k 0|EXEC")),
        *((each, False) for each in ("GETEX k EX 10", "LMOVE l m LEFT LEFT", "MULTI|GET k|RENAME k n|EXEC")),
    ],
)
def test_only_a_pop_waits_beyond_its_timeout(commands, waits):
    with cluster() as sim:
        sim.connect("a").pipeline("SET k 1", "RPUSH l job")
        commits = sim.hold_commits()
        client = sim.send("a", *commands.split("|"))
        sim.run(2 * TIMEOUT_S)
        commits.release()
        assert ("TIMEOUT" not in str(client.replies(commands.count("|") + 1))) is waits


@pytest.mark.parametrize(
    ("command", "is_pop"),
    [
        *((each, True) for each in ("GETDEL k", "SPOP k", "GETSET k 0", "SET k 0 get", "HGETDEL k FIELDS 1 f")),
        ("XREADGROUP GROUP g c NOACK STREAMS k >", True),
        ("XREADGROUP NOACK GROUP g c STREAMS k >", True),
        *((each, True) for each in ("GETEX k pxat 1", "HGETEX k EX 0 FIELDS 1 f", "HGETEX k FIELDS 1 f EXAT 1")),
        *((each, False) for each in ("GETEX k EX 10", "GETEX", "HGETEX k PERSIST FIELDS 1 0", "XREADGROUP NOACK")),
        *((each, True) for each in ("LTRIM read 1 -1", "set read 0", "EVAL s 0", "RENAMED k")),
        *((each, False) for each in ("RENAME read l", "LMOVE read l LEFT LEFT", "SCRIPT LOAD s", "PING")),
        *((each, False) for each in ("SET k GET", "INCR k", "DEL k", "LMOVE k l LEFT LEFT", "EVAL_RO s 0", "GET read")),
        ("XREADGROUP GROUP g c STREAMS k >", False),
    ],
)
def test_a_pop_is_a_write_that_removes_data_which_a_reply_holds(command, is_pop):
    assert may_pop(command.encode().split(), {b"read"}) is is_pop
