"""A pop loses nothing if the leader changes before its response has arrived, or it is refused and changes nothing."""

import pytest

from respkv.constants.tunables import Tunables
from respkv.shard.protocol.messages import FORWARDED, SERVED
from tests.sim.cluster import Sim
from tests.sim.mutations import finds

LIMIT = 400_000
SMALL_LIMITS = Tunables(entry_replies_bytes_max=LIMIT, large_value_bytes=LIMIT // 4, log_chunk_bytes=LIMIT // 4)
JOB, HUGE = b"j" * (LIMIT - 1000), b"h" * (LIMIT + 1)
REFUSED = "ERR reply to a pop exceeds maximum allowed size"

# The commands that store a job, whose last argument it is, and those that take it.
PUSH, STREAM = ["RPUSH k"], ["XGROUP CREATE k g $ MKSTREAM", "XADD k 1 job"]
POPS = {
    "LPOP": (PUSH, ["LPOP k"]),
    "BLMPOP": (PUSH, ["BLMPOP 0 1 k LEFT"]),
    "SPOP": (["SADD k"], ["SPOP k"]),
    "ZPOPMIN": (["ZADD k 1"], ["ZPOPMIN k"]),
    "GETDEL": (["SET k"], ["GETDEL k"]),
    "SET GET": (["SET k"], ["SET k new GET"]),
    "HGETDEL": (["HSET k job"], ["HGETDEL k FIELDS 1 job"]),
    "GETEX in the past": (["SET k"], ["GETEX k PXAT 1"]),
    "HGETEX with the expiry last": (["HSET k job"], ["HGETEX k FIELDS 1 job EX 0"]),
    "NOACK": (STREAM, ["XREADGROUP GROUP g c NOACK STREAMS k >"]),
    "transaction": (PUSH, ["MULTI", "LRANGE k 0 -1", "DEL k", "EXEC"]),
    "script": (PUSH, ["EVAL return(redis.call('LPOP',KEYS[1])) 1 k"]),
}
MOVES = {
    "LMOVE": (PUSH, ["LMOVE k {k}mine LEFT LEFT"]),
    "BLMOVE": (PUSH, ["BLMOVE k {k}mine LEFT LEFT 0"]),
    "XREADGROUP": (STREAM, ["XREADGROUP GROUP g c STREAMS k >"]),
    "GETEX": (["SET k"], ["GETEX k EX 100"]),
    "read in a transaction": (["SET k"], ["MULTI", "INCR {k}n", "GET k", "EXEC"]),
}


def store(sim, lines, job):
    sim.connect("a").pipeline("DEL k", *lines[:-1], [*lines[-1].split(), job])


def jobs_in(reply):
    if isinstance(reply, list):
        return [job for each in reply for job in jobs_in(each)]
    return [reply[:1]] if isinstance(reply, bytes) and len(reply) > 1000 else []


def lose_responses(sim, act):
    """Calls `act`, and kills the leader a before any of its responses has arrived. Returns the result of `act`."""
    lost = sim.hold(FORWARDED, SERVED, sources="a")
    result = act()
    sim.run_until(lambda: lost.messages)
    sim.wait_caught_up()
    sim.kill("a")
    return result


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["crash", "transfer"])
@pytest.mark.parametrize("name", "bd")
def test_every_kind_of_pop_survives_a_change_of_leader(name, fault):
    with Sim(nodes=4, tunables=SMALL_LIMITS) as sim:
        for stores, pops in POPS.values():
            store(sim, stores, JOB)
            client = sim.connect(name)
            lost = sim.hold(FORWARDED, sources="a")
            client.send(*pops)
            sim.run_until(lambda: lost.messages)  # noqa: B023
            sim.kill("a") if fault == "crash" else sim.transfer(0, "c")
            assert jobs_in(client.replies(len(pops))) == [b"j"], pops
            lost.discard()
            if fault == "crash":
                sim.rejoin("a")
            sim.transfer(0, "a")


@finds("large_pop_not_logged")
def test_twenty_jobs_of_64_kib_survive_the_leaders_crash():
    with Sim() as sim:
        jobs = [bytes([number]) * (64 << 10) for number in range(20)]
        sim.call("a", ["RPUSH", "k", *jobs])
        worker = lose_responses(sim, lambda: sim.send("b", "BLMPOP 0 1 k LEFT COUNT 20"))
        assert worker.reply() == [b"k", jobs]


@finds("oversized_pop_not_refused")
def test_a_pop_above_the_limit_changes_nothing_and_works_on_the_leader():
    with Sim(tunables=SMALL_LIMITS) as sim:
        for stores, pops in POPS.values():
            store(sim, stores, HUGE)
            assert str(sim.connect("b").pipeline(*pops)[-1]).startswith(REFUSED), pops
            assert jobs_in(sim.connect("a").pipeline(*pops)) == [b"h"], pops


def test_a_command_that_keeps_its_data_is_never_refused():
    with Sim(tunables=SMALL_LIMITS) as sim:
        for stores, moves in MOVES.values():
            store(sim, stores, HUGE)
            assert jobs_in(sim.connect("b").pipeline(*moves)) == [b"h"], moves


def test_a_move_whose_reply_is_lost_is_not_repeated_and_takes_no_other_reply_with_it():
    with Sim(tunables=SMALL_LIMITS) as sim:
        sim.connect("a").pipeline(["RPUSH", "k", HUGE, "next"], ["RPUSH", "other", JOB])
        mover, worker = lose_responses(
            sim, lambda: (sim.send("b", "BLMOVE k mine LEFT LEFT 0"), sim.send("b", "BLPOP other 0"))
        )
        assert (mover.outcome(), jobs_in(worker.reply())) == ("TIMEOUT", [b"j"])
        assert sim.connect("b").pipeline("LLEN k", "LLEN mine") == [1, 1]


@pytest.mark.parametrize("pop", ["LPOP k", "BLPOP k 0"])
def test_simultaneous_pops_share_no_limit(pop):
    with Sim(tunables=SMALL_LIMITS) as sim:
        sim.call("a", ["RPUSH", "k", *[JOB] * 10])
        workers = lose_responses(sim, lambda: [sim.send("b", pop) for _ in range(10)])
        assert jobs_in([worker.reply() for worker in workers]) == [b"j"] * 10


def test_a_batch_that_cannot_be_cut_has_a_limit():
    with Sim(tunables=SMALL_LIMITS) as sim:
        keys = [f"k{number}" for number in range(6)]
        sim.connect("a").pipeline(*(["SET", key, JOB] for key in keys))
        replies = sim.connect("b").pipeline(*(f"SET {key} new GET" for key in keys))
        assert jobs_in(replies) == [b"j"] * 4
        assert str(replies[-1]).startswith("ERR pending replies exceed")
        assert jobs_in(sim.call("a", ["MGET", *keys])) == [b"j"] * 2
        sim.connect("a").pipeline(*(["SET", key, JOB] for key in keys))
        assert jobs_in(sim.connect("b").pipeline(*(f"GETDEL {key}" for key in keys))) == [b"j"] * 6


def block(sim, names, command="BLPOP k 0"):
    workers = []
    for name in names:
        workers.append(sim.send(name, command))
        sim.run(0.05)
    return workers


@pytest.mark.parametrize("fault", ["crash", "transfer"])
def test_blocked_workers_get_more_jobs_than_one_entry_holds(fault):
    with Sim(nodes=4, tunables=SMALL_LIMITS) as sim:
        workers = block(sim, "bd" * 4)
        sim.hold(SERVED, sources="a")
        sim.call("a", ["RPUSH", "k", *[JOB] * 8])
        assert sim.call("a", "LLEN k") > 0
        sim.kill("a") if fault == "crash" else sim.transfer(0, "c")
        assert jobs_in([worker.reply() for worker in workers]) == [b"j"] * 8


@pytest.mark.parametrize("push", ["RPUSH", "across shards", "merged pipeline"])
def test_an_element_above_the_limit_is_pushed_and_left_for_a_client_of_the_leader(push):
    with Sim(shards=2, tunables=SMALL_LIMITS) as sim:
        (key,), (other,) = sim.keys_of_shard(1), sim.keys_of_shard(0)
        workers, commands = block(sim, "ac", f"BLPOP {key} 0"), [["RPUSH", key, HUGE]]
        if push == "across shards":
            commands = ["MULTI", f"INCR {other}", *commands, "EXEC"]
        elif push == "merged pipeline":
            commands = [f"INCR {other}", f"DEL {key}"] * 3 + commands
        assert sim.connect("c").pipeline(*commands)[-1] in (1, [1, 1])
        assert all(str(worker.reply()).startswith(REFUSED) for worker in workers)
        assert jobs_in(sim.call("b", f"BLPOP {key} 0")) == [b"h"]


def test_a_cross_shard_pop_is_logged_or_refused_and_a_cross_shard_read_is_neither():
    with Sim(shards=3, tunables=SMALL_LIMITS) as sim:
        (empty,), (key,) = sim.keys_of_shard(1), sim.keys_of_shard(2)
        sim.call("c", ["RPUSH", key, JOB, HUGE])
        pop = f"LMPOP 2 {empty} {key}"
        assert str(sim.call("b", f"{pop} RIGHT")).startswith(REFUSED)
        read = sim.connect("b").pipeline("MULTI", f"DEL {empty}", f"LRANGE {key} 0 -1", "EXEC")
        assert jobs_in(read) == [b"j", b"h"]
        worker = lose_responses(sim, lambda: sim.send("b", f"{pop} LEFT"))
        assert jobs_in(worker.reply()) == [b"j"]


def test_the_pops_of_a_merged_pipeline_share_no_limit():
    with Sim(shards=3, tunables=SMALL_LIMITS) as sim:
        keys = [sim.keys_of_shard(shard)[0] for shard in (1, 2)]
        sim.connect("a").pipeline(*(["RPUSH", key, JOB, JOB, JOB] for key in keys))
        assert jobs_in(sim.connect("b").pipeline(*[f"LPOP {key}" for key in keys] * 3)) == [b"j"] * 6


@finds("round_reply_not_logged")
def test_a_client_of_the_leader_gets_an_element_whose_round_the_next_leader_settles():
    with Sim(shards=2, tunables=SMALL_LIMITS) as sim:
        (key,), (other,) = sim.keys_of_shard(1), sim.keys_of_shard(0)
        (worker,) = block(sim, "b", f"BLPOP {key} 0")
        sim.send("a", "MULTI", f"INCR {other}", ["RPUSH", key, JOB], "EXEC")
        sim.run_until("decision_proposed")
        sim.isolate("b")
        sim.elect("c", 1)
        sim.run_until("settle_committed", on="c")
        sim.heal()
        assert jobs_in(worker.reply()) == [b"j"]


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_blocked_client_of_the_leader_is_served_at_once_and_its_element_is_logged_once(nodes):
    with Sim(nodes=nodes, tunables=SMALL_LIMITS) as sim:
        workers, log = block(sim, "aa"), sim.replica("a").group.log
        before = log.last_index
        assert sim.connect("a").pipeline(["RPUSH", "k", HUGE, JOB], "LLEN k") == [2, 0]
        assert jobs_in([worker.reply() for worker in workers]) == [b"h", b"j"]
        assert sum(len(entry[0]) for entry in log[before + 1 - log.base_index :]) < 1000
