"""Workers that block on keys of several shards: a job wakes one of them, and no job is stranded.

The nodes `a`, `b` and `c` lead the shards of the queues `HIGH`, `MID` and `LOW`.
"""

from __future__ import annotations

import pytest

from tests.sim.cluster import Sim
from tests.sim.mutations import MUTATIONS, finds
from tests.sim.sockets import SimWire

HIGH, MID, LOW = "{a}high", "{b}mid", "{1555}low"
POP = f"BRPOP {HIGH} {MID} {LOW} 0"
PUSH = f"LPUSH {LOW} job"
JOB = [LOW.encode(), b"job"]
PROMPT_S = 0.4  # less than the time after which a woken peek is overdue

# The blocking command with a timeout of `%d` seconds, and the write that gives one worker all that it asks for.
CONSUMERS = [
    (f"BRPOP {HIGH} {MID} {LOW} %d", PUSH),
    (f"BLMOVE {LOW} {MID} LEFT RIGHT %d", PUSH),
    (f"BRPOPLPUSH {HIGH} {MID} %d", f"LPUSH {HIGH} job"),
    (f"BLMPOP %d 2 {MID} {LOW} LEFT COUNT 2", f"LPUSH {LOW} first second"),
    (f"BZPOPMIN {MID} {HIGH} {LOW} %d", f"ZADD {HIGH} 1 job"),
    (f"BZMPOP %d 2 {MID} {LOW} MAX COUNT 3", f"ZADD {LOW} 1 first 2 second"),
    (f"XREADGROUP GROUP g me BLOCK %d000 STREAMS {MID}s {LOW}s > >", f"XADD {LOW}s * f v"),
]


def block(sim: Sim, names: str, command: str = POP, database: int = 0) -> list[SimWire]:
    """Blocks a worker on each of these nodes, one after the other."""
    workers = [sim.connect(name) for name in names]
    for worker in workers:
        worker(f"SELECT {database}")
        worker.send(command)
        sim.run(0.03)
    return workers


def create_groups(client: SimWire) -> None:
    client.pipeline(*(f"XGROUP CREATE {key}s g $ MKSTREAM" for key in (MID, LOW)))


def attempts(sim: Sim) -> int:
    return sum(sim[name].server.cross_shard.stats.commands for name in sim.running)


def answered(sim: Sim, workers: list[SimWire], seconds: float = PROMPT_S) -> list[int]:
    sim.run(seconds)
    return [index for index, worker in enumerate(workers) if worker.has_reply]


@finds("element_wakes_all_peeks")
def test_each_job_wakes_only_the_longest_waiting_worker():
    with Sim(shards=3) as sim:
        assert list(map(sim.shard_of, (HIGH, MID, LOW))) == [0, 1, 2]
        for database, (command, write) in enumerate(CONSUMERS):
            producer = sim.connect("a")
            producer(f"SELECT {database}")
            create_groups(producer)
            workers, before = block(sim, "cba", command % 60, database), attempts(sim)
            for count in (1, 2):
                producer(write)
                assert answered(sim, workers, 0.15) == list(range(count)), command
                assert attempts(sim) == before + count, command


@finds("burst_wakes_one_peek", "spent_peek_is_forgotten")
def test_the_workers_of_a_burst_share_their_rounds():
    read = f"XREADGROUP GROUP g me COUNT 2 BLOCK 0 STREAMS {MID}s {LOW}s > >"
    with Sim(shards=3) as sim:
        create_groups(sim.connect("a"))
        stats = sim["a"].server.cross_shard.stats
        for command, writes in ((POP, [PUSH] * 9), (read, [f"XADD {LOW}s * f v"] * 17)):
            workers, rounds, before = block(sim, "abc" * 4, command), stats.rounds, attempts(sim)
            sim.send("c", *writes)
            assert answered(sim, workers) == list(range(9))
            assert stats.rounds <= rounds + 4
            assert attempts(sim) == before + 9
        sim.call("a", f"XGROUP DESTROY {LOW}s g")
        assert [worker.outcome(PROMPT_S) for worker in workers[9:]] == ["NOGROUP"] * 3


@finds("wake_up_is_not_passed_on")
def test_the_next_worker_gets_the_job_that_a_woken_one_leaves():
    with Sim(shards=3) as sim:
        sim.call("a", f"SET {MID}string value")
        [failing] = block(sim, "b", f"BLMOVE {LOW} {MID}string LEFT LEFT 0")
        workers = block(sim, "bc")
        sim.call("c", PUSH)
        assert answered(sim, workers) == [0]
        assert (failing.outcome(), workers[0].reply()) == ("WRONGTYPE", JOB)
        workers[1].socket.close()

        for interruption in ("CLIENT KILL ID %d", "CLIENT UNBLOCK %d ERROR", f"LPUSH {HIGH} %d", f"LPUSH {MID} %d"):
            first = sim.send("b", "CLIENT ID", POP)
            number = first.reply()
            sim.run(0.05)
            [second] = block(sim, "c", f"BRPOP {HIGH}other {LOW} 0")
            withdrawal = sim.hold(sources="b", targets="a")
            sim.call("c", PUSH)
            sim.run(0.05)
            sim.call("a" if HIGH in interruption else "b", interruption % number)
            withdrawal.release()
            assert second.outcome(PROMPT_S) == JOB, interruption


@pytest.mark.slow
def test_a_worker_that_times_out_as_it_is_woken_leaves_the_job_to_the_next():
    with Sim(shards=3) as sim:
        first, second = block(sim, "b", f"BRPOP {HIGH} {LOW} 0.2") + block(sim, "a")
        wake_up = sim.hold(sources="c", targets="b")
        sim.call("c", PUSH)
        assert first.reply() is None
        wake_up.release()
        assert second.outcome(PROMPT_S) == JOB


@pytest.mark.slow
def test_a_worker_keeps_its_place_if_another_client_takes_the_job():
    with Sim(shards=3) as sim:
        workers = block(sim, "ba")
        assert sim.connect("c").pipeline(PUSH, f"RPOP {LOW}") == [1, b"job"]
        assert answered(sim, workers) == []
        sim.call("c", PUSH)
        assert answered(sim, workers) == [0]


@finds("woken_peeks_are_not_reviewed")
def test_the_next_worker_is_woken_if_the_node_of_the_first_freezes_or_dies():
    with Sim(shards=3) as sim:
        workers = block(sim, "bbca", f"BRPOP {HIGH} {LOW} 0")
        sim["b"].pause()
        sim.call("c", PUSH)
        assert answered(sim, workers, 0.9) == [2]
        sim["b"].resume()
        sim.run(0.5)
        sim["b"].pause()
        sim.call("c", PUSH)
        sim.kill("b")
        assert workers[3].outcome(PROMPT_S) == JOB


@finds("woken_peek_is_never_overdue")
def test_no_job_is_stranded_by_nodes_that_pass_on_no_wake_up():
    with MUTATIONS["wake_up_is_not_passed_on"].planted(), Sim(shards=3) as sim:
        for worker in block(sim, "ba"):
            sim.call("c", PUSH)
            assert worker.outcome(PROMPT_S) == JOB
        sim.call("a", f"SET {MID}string value")
        block(sim, "bbbb", f"BLMOVE {LOW} {MID}string LEFT LEFT 0")
        [worker] = block(sim, "a")
        sim.call("c", PUSH)
        assert worker.outcome(1 + PROMPT_S) == JOB


@pytest.mark.slow
def test_a_new_leader_wakes_one_worker_for_the_job_of_a_lost_one():
    with Sim(shards=3) as sim:
        workers = block(sim, "cbbbb")[1:]
        sim.call("c", PUSH)
        sim.kill("c")
        assert workers[0].reply() == JOB
        assert answered(sim, workers[1:]) == []
        assert attempts(sim) == 1


@pytest.mark.slow
@pytest.mark.parametrize("shards", [1, 3])
def test_idle_workers_write_nothing(shards):
    with Sim(shards=shards) as sim:
        create_groups(sim.connect("a"))
        for command, _ in CONSUMERS:  # the first XREADGROUP creates its consumer
            sim.call("a", command % 1)
        sim.run(0.1)
        sim.wait_caught_up()
        logs = [sim.replica("a", shard).group.log for shard in range(shards)]
        before = [log.last_index for log in logs]
        workers = [sim.send(name, command % 1) for command, _ in CONSUMERS for name in "abc"]
        assert [worker.reply() for worker in workers] == [None] * len(workers)
        sim.run(0.1)
        assert [log.last_index for log in logs] == before


GROUP_READ = f"XREADGROUP GROUP g me BLOCK 100 STREAMS {MID}s {LOW}s > >"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "write", "entries_per_job"),
    [
        (f"BRPOP {MID} {LOW} {HIGH} 0.1", f"LPUSH {MID} job", 1),
        (f"BRPOP {MID} {LOW} {HIGH} 0.1", PUSH, 8),
        (f"BZPOPMIN {LOW} {HIGH} {MID} 0.1", f"ZADD {LOW} 1 job", 1),
        (f"BLMPOP 0.1 2 {LOW} {MID} LEFT", PUSH, 1),
        (f"BLMOVE {LOW} {MID} LEFT RIGHT 0.1", PUSH, 6),
        (GROUP_READ, f"XADD {LOW}s * f v", 9),
    ],
)
def test_workers_that_poll_as_a_job_arrives_and_miss_it_write_nothing(command, write, entries_per_job):
    """A job that needs a transaction costs the push, the decision, two entries per participant, and wake-ups."""
    with Sim(shards=3) as sim:
        producer, workers = sim.connect("a"), [sim.connect(name) for name in "abcabc"]
        create_groups(producer)
        producer(GROUP_READ)  # creates the consumer
        sim.run(0.1)
        before, jobs = sim.log_entries(), 5
        for job in range(jobs):
            for worker in workers:
                worker.send(command)
            sim.run(job * 0.0004)
            producer(write)
            assert sum(worker.reply() is not None for worker in workers) == 1
        sim.run(0.1)
        assert sim.log_entries() - before <= jobs * entries_per_job + 1


def test_a_transaction_that_finds_nothing_to_take_writes_nothing():
    commands = [f"LMPOP 2 {MID} {LOW} LEFT", f"BZPOPMIN {LOW} {MID} 0", f"BLMOVE {LOW} {MID} LEFT LEFT 0", GROUP_READ]
    with Sim(shards=3) as sim:
        create_groups(client := sim.connect("b"))
        client(GROUP_READ)
        sim.run(0.1)
        before = sim.log_entries()
        assert client.pipeline("MULTI", *commands, "EXEC")[-1] == [None] * len(commands)
        sim.run(0.1)
        assert sim.log_entries() == before


def test_idle_workers_time_out_together_but_never_early():
    with Sim(nodes=1) as sim:
        ends = set()
        for began, [worker] in [(sim.world.now, block(sim, "a", "BRPOP jobs 1")) for _ in range(10)]:
            assert worker.reply() is None
            assert 1 <= sim.world.now - began < 1.12
            ends.add(round(sim.world.now, 2))
        assert len(ends) <= 5


@finds("registrations_are_not_validated")
def test_a_worker_does_not_time_out_if_one_of_its_queues_always_had_a_job():
    with Sim(nodes=4, shards=3, replicas=1) as sim:
        block(sim, "d", f"BRPOP {HIGH} {MID} 0")
        sim.call("c", PUSH)
        sim["d"].pause()  # its worker is woken for the job in MID, and leaves it there
        peek = sim.hold(sources="a", targets="c")
        [worker] = block(sim, "a", f"BRPOP {HIGH} {MID} {LOW} 0.3")
        sim.call("b", f"LPUSH {MID} job")
        assert sim.call("c", f"RPOP {LOW}") == b"job"
        peek.release()
        assert worker.reply() == [MID.encode(), b"job"]
