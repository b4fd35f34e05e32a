"""An execution sees the entries in flight, and its replies wait for them. `a` leads, and its commits are held back."""

from __future__ import annotations

from collections import Counter
from itertools import takewhile
from unittest.mock import patch

import pytest

from respkv.constants.tunables import Tunables
from respkv.raft.messages import ACK
from respkv.shard.cross_shard.messages import Unavailable
from respkv.shard.pipeline.leading.execution import NOTIFY_AFTER_S, State
from respkv.shard.protocol.operations import EVICT_OP
from respkv.shard.state.executor import Executor
from tests.sim.cluster import Sim
from tests.sim.mutations import finds
from tests.sim.network import raft

STEP_S = 0.01
PUSH = "return(redis.call('rpush',KEYS[1],ARGV[1]))"


def last_index(sim, shard=0):
    return sim.replica("a", shard).group.log.last_index


def send(sim, *commands, through="a"):
    """Sends a pipeline from a new client, and lets the leader receive it."""
    client = sim.connect(through)
    client.send(*commands)
    sim.run(STEP_S)
    return client


def padded(count):
    """Returns a write that changes nothing. A batch is proposed only if it is as large as those in flight."""
    return f"DEL {'x' * 200 * count}"


def in_sequence(sim, *pipelines, through="a"):
    """Sends each pipeline while the earlier ones are in flight. Returns their last replies and their entries' count."""
    acks, before = sim.hold(ACK, targets="a"), last_index(sim)
    clients = [send(sim, padded(3**at), *each.split(";"), through=through) for at, each in enumerate(pipelines)]
    proposed = last_index(sim) - before
    assert not any(client.has_reply for client in clients)
    acks.release()
    return [client.outcomes()[-1] for client in clients], proposed


HOT_KEYS = {
    "counter": (["INCR k", "INCR k", "INCR k"], [1, 2, 3]),
    "lock": (["SET k one NX PX 9000", "GETDEL k", "SET k two NX PX 9000"], [b"OK", b"one", b"OK"]),
    "expiry": (["HSET k f 1", "EXPIRE k 90", "HINCRBY k f 1;TTL k"], [1, 1, 90]),
    "list": (["RPUSH k a b", "LPOP k", "LMOVE k j LEFT LEFT"], [2, b"a", b"b"]),
    "sorted set": (["ZADD k 1 m", "ZINCRBY k 1 m", "ZPOPMIN k"], [1, b"2", [b"m", b"2"]]),
    "stream": (["XADD k 1 f v", "XADD k 1-* f v", "XDEL k 1-1"], [b"1-0", b"1-1", 1]),
    "JSON": (["JSON.SET k $ [1]", "JSON.ARRAPPEND k $ 2", "JSON.ARRPOP k $"], [b"OK", [2], [b"2"]]),
    "Bloom filter": (["BF.ADD k a", "BF.MADD k a b", "BF.MADD k b c"], [1, [0, 1], [0, 1]]),
    "script": ([f"EVAL {PUSH} 1 k e"] * 3, [1, 2, 3]),
    "transaction": (["MULTI;INCR k;SADD j a;EXEC"] * 3, [[1, 1], [2, 0], [3, 0]]),
    "indexed": (["HSET doc:1 n 1", "HINCRBY doc:1 n 1", "HINCRBY doc:1 n 1"], [1, 2, 3]),
}


@pytest.mark.parametrize(
    ("through", "options"),
    [("a", {}), ("b", {"engine": "rocksdb", "notify_keyspace_events": "KEA", "read_mode": "readindex"})],
)
def test_writes_to_a_hot_key_are_proposed_before_the_earlier_ones_commit(through, options):
    with Sim(**options) as sim:
        caching = sim.connect("c")
        caching.pipeline("HELLO 3", "CLIENT TRACKING ON BCAST")
        sim.call("a", f"SCRIPT LOAD {PUSH}")
        sim.call("a", "FT.CREATE i PREFIX 1 doc: SCHEMA n NUMERIC")
        for name, (pipelines, replies) in HOT_KEYS.items():
            sim.call("a", "DEL k j")
            assert in_sequence(sim, *pipelines, through=through) == (replies, 3), name
        assert sim.call("a", ["FT.SEARCH", "i", "@n:[3 3]", "NOCONTENT"]) == [1, b"doc:1"]
        sim.assert_replicas_equal()


@finds("pending_sets_missed")
def test_an_execution_sees_plain_sets_in_flight():
    with Sim() as sim:
        acks = sim.hold(ACK, targets="a")
        clients = [send(sim, "SET k 5"), send(sim, padded(1), "INCR k")]
        acks.release()
        assert [client.outcomes()[-1] for client in clients] == [b"OK", 6]


@finds("unlogged_before_earlier_entries")
def test_a_write_that_changes_nothing_shares_the_outcome_of_the_entry_that_it_saw():
    with Sim(read_mode="lease") as sim:  # or the reply would also wait for its confirmation
        assert in_sequence(sim, "SETNX k one", "SETNX k two") == ([1, 0], 1)
        lost = sim.hold(sources="a", where=raft), sim.hold(targets="a", where=raft)
        first, second = send(sim, "SETNX j one"), send(sim, padded(1), "SETNX j two")
        first.socket.close()
        sim.elect("b")
        sim.call("b", "SET j other")
        assert not second.has_reply
        for hold in lost:
            hold.discard()
        assert (second.outcomes(), sim.call("a", "GET j")) == ([0, 0], b"other")


def lose_entries(sim, *pipelines):
    """Makes `a` propose entries that are overwritten, and lead again. Their clients have timed out by then."""
    lost = sim.hold(sources="a", where=raft), sim.hold(targets="a", where=raft)
    clients = [send(sim, padded(3**at), command) for at, command in enumerate(pipelines)]
    sim.elect("b")
    assert {client.outcomes()[-1] for client in clients} - {"CLUSTERDOWN"} == {"TIMEOUT"}  # the former changed nothing
    for hold in lost:
        hold.discard()
    sim.wait_caught_up()
    sim.transfer(0, "a")


@finds("pages_survive_leadership")
def test_a_lost_leadership_discards_the_pages_of_all_entries_in_flight():
    with Sim() as sim:
        sim.connect("a").pipeline("RPUSH k a", "RPUSH j a")
        lose_entries(sim, "RPUSH k b", "RPUSH j b")
        assert [sim.call("a", f"LRANGE {key} 0 -1") for key in "kj"] == [[b"a"], [b"a"]]


@finds("expiry_in_flight_cached")
def test_the_read_cache_does_not_keep_an_expiry_whose_entry_is_lost():
    with Sim() as sim:
        sim.call("a", ["SET", "k", "v" * 2000])
        sim.call("a", "APPEND k w")  # a string with a delta is loaded only when a command needs its value
        sim.restart("a")
        sim.wait_ready()
        lose_entries(sim, "PEXPIRE k 9000", "GETEX k")
        sim.run(9)
        assert (sim.call("a", "GET k"), sim.call("a", "TTL k")) == (b"v" * 2000 + b"w", -1)


def test_a_page_that_is_evicted_while_its_change_is_in_flight_is_not_read_from_disk():
    with Sim(tunables=Tunables(page_items_max=4)) as sim:
        sim.call("a", "HSET k " + " ".join(f"{field} 0" for field in range(200)))
        sim.restart("a")
        sim.wait_ready()
        acks, pages = sim.hold(ACK, targets="a"), sim.replica("a").machine.db.pages
        first = send(sim, "HINCRBY k 0 1")
        pages.limit(2 * pages.used_bytes)
        second = send(sim, "MULTI", *(f"HGET k {field}" for field in range(100, 200)), "HINCRBY k 0 1", "EXEC")
        acks.release()
        assert (first.reply(), second.outcomes()[-1][-1]) == (1, 2)


def test_a_large_string_keeps_its_value_through_changes_of_its_expiry_in_flight():
    with Sim() as sim:
        sim.call("a", ["SET", "k", "v" * 2000, "EX", 30])
        assert in_sequence(sim, "PERSIST k", "EXPIRE k 90", "PERSIST k") == ([1, 1, 1], 3)
        assert (sim.call("a", "GET k"), sim.call("a", "TTL k")) == (b"v" * 2000, -1)


@finds("replaced_pages_kept")
def test_a_list_does_not_reappear_when_the_string_that_replaces_it_gets_an_expiry():
    with Sim() as sim:
        sim.call("a", "RPUSH k e")
        assert in_sequence(sim, f"SET k {'v' * 150}", "EXPIRE k 90") == ([b"OK", 1], 2)
        assert sim.send("a", "LLEN k").outcome() == "WRONGTYPE"


@finds("served_survive_leadership")
def test_a_client_that_only_a_lost_entry_has_served_keeps_waiting():
    with Sim() as sim:
        worker = send(sim, "BLPOP jobs 0", through="c")
        lose_entries(sim, "RPUSH jobs lost")
        sim.run(1)
        sim.call("a", "RPUSH jobs kept")
        assert worker.reply() == [b"jobs", b"kept"]


@finds("served_in_flight_forgotten")
def test_a_client_that_registers_again_while_its_element_is_in_flight_is_served_once():
    with Sim() as sim:
        worker = send(sim, "BLPOP jobs 0", through="b")
        acks, before = sim.hold_commits(), last_index(sim)
        send(sim, "RPUSH jobs 1 2")
        sim.act("b", sim.handle("b").blocked.register_again)
        send(sim, padded(1), "INCR other", through="b")
        assert last_index(sim) == before + 2
        acks.release()
        assert (worker.reply(), sim.call("a", "LRANGE jobs 0 -1")) == ([b"jobs", b"1"], [b"2"])


@finds("waiters_served_twice")
def test_blocked_workers_get_one_element_each_from_entries_in_flight():
    with Sim() as sim:
        workers = [send(sim, "BLPOP jobs 0", through=name) for name in "abc"]
        assert in_sequence(sim, "RPUSH jobs 1", "RPUSH jobs 2", "RPUSH jobs 3 4") == ([1, 1, 2], 3)
        assert [worker.reply()[1] for worker in workers] == [b"1", b"2", b"3"]
        assert sim.call("a", "LRANGE jobs 0 -1") == [b"4"]


@finds("watch_misses_entries_in_flight")
def test_a_write_in_flight_aborts_only_the_transactions_that_watched_before_it():
    with Sim(tunables=Tunables(write_history_bytes_max=1000)) as sim:
        early, late = sim.connect("a"), sim.connect("a")
        early.pipeline("SET k 1", "WATCH k")
        acks, before = sim.hold(ACK, targets="a"), last_index(sim)
        late.send("GETSET k 1")
        sim.run(STEP_S)
        early.send(padded(1), "MULTI", "INCR k", "EXEC", "INCR other")
        late.send("WATCH k")
        sim.run(STEP_S)
        assert last_index(sim) == before + 2
        acks.release()
        assert (early.outcomes()[-2], late.outcomes()) == (None, [b"1", b"OK"])
        sim.call("a", ["MSET", *range(1000)])  # more keys than the write history holds
        assert late.pipeline("MULTI", "INCR k", "EXEC")[-1] == [2]


def test_watch_does_not_load_a_large_string_whose_expiry_is_in_flight():
    with Sim() as sim:
        sim.call("a", ["SET", "k", "v" * 300_000])
        engine = sim.replica("a").engine
        with patch.object(engine, "get", wraps=engine.get) as get:
            assert in_sequence(sim, "EXPIRE k 90", "INCR j;WATCH k") == ([1, b"OK"], 2)
        assert b"k" not in [call.args[0] for call in get.call_args_list]


@finds("expiry_in_flight_not_logged")
def test_seeing_a_key_in_flight_expire_needs_an_entry():
    with Sim() as sim:
        assert in_sequence(sim, "SET k v PX 3", "EXPIRE k 90") == ([b"OK", 0], 2)


def count_executions():
    """Returns a patch that counts how often each command is executed."""
    counts, run_all = Counter(), Executor._run_all

    def counted(self, commands, *args):
        counts.update(args[0] for args in commands)
        return run_all(self, commands, *args)

    return counts, patch.object(Executor, "_run_all", counted)


RARE_WORK = {
    "scan": ("INCR k", "INCR j;MULTI;DBSIZE;EXEC", [3]),
    "flush": ("INCR k", "FLUSHDB;EXISTS k", 0),
    "large string": ("APPEND large 1", "APPEND large 2", 2002),
    "query": ("HSET doc:1 n 1", "INCR k;MULTI;INCR k;FT.SEARCH i * NOCONTENT;EXEC", [2, [1, b"doc:1"]]),
}


@pytest.mark.parametrize("work", RARE_WORK)
def test_rare_work_waits_for_the_log_and_is_executed_once(work):
    first, second, reply = RARE_WORK[work]
    with Sim() as sim:
        sim.connect("a").pipeline("FT.CREATE i PREFIX 1 doc: SCHEMA n NUMERIC", "SET large " + "v" * 2000)
        counts, counting = count_executions()
        with counting:
            replies, proposed = in_sequence(sim, first, second)
        assert (replies[1], proposed, counts[b"DEL"]) == (reply, 1, 2)
        assert sim.call("a", "SLOWLOG LEN") == 0


@finds("ahead_of_opaque_entries")
def test_nothing_runs_ahead_of_a_flush():
    with Sim() as sim:
        sim.call("a", "SET k 5")
        assert in_sequence(sim, "FLUSHALL", "INCR k")[0] == [b"OK", 1]


def test_work_that_always_waits_does_so_before_it_is_executed():
    """A suspended execution takes no further batches, which would then need a third round trip."""
    with Sim() as sim:
        acks = sim.hold(ACK, targets="a")
        clients = [send(sim, padded(3**at), "MULTI", "INCR k", "DBSIZE", "EXEC") for at in range(3)]
        before = last_index(sim)
        acks.release()
        assert [client.outcomes()[-1] for client in clients] == [[1, 1], [2, 1], [3, 1]]
        assert last_index(sim) == before + 1


def suspend_behind(sim, command):
    """Returns the hold of an entry with `command`, its client, and one whose execution waits for it."""
    acks = sim.hold(ACK, targets="a")
    clients = send(sim, command), send(sim, padded(1), "MULTI", "INCR other", "DBSIZE", "EXEC")
    assert sim.replica("a").leader_role.execution.state is State.AWAITS_LOG
    return acks, *clients


@finds("applied_with_old_observer")
def test_the_first_caching_client_is_told_of_an_entry_that_is_applied_beside_an_execution():
    with Sim(read_mode="lease") as sim:
        sim.call("a", "SET k 1")
        caching = sim.connect("a")
        caching("HELLO 3")
        acks, _, waiting = suspend_behind(sim, "INCR k")
        assert caching.pipeline("CLIENT TRACKING ON", "GET k") == [b"OK", b"1"]
        acks.release()
        assert waiting.outcomes()[-1] == [1, 2]
        assert caching("PING") == [b"invalidate", [b"k"]]


@finds("log_awaited_past_deadline")
def test_an_execution_that_waits_for_the_log_times_out_as_not_applied():
    with Sim(cluster_timeout_ms=300) as sim:
        acks, first, waiting = suspend_behind(sim, "INCR k")
        assert (first.outcomes(), waiting.outcomes()[-1]) == (["TIMEOUT"], "CLUSTERDOWN")
        assert sim.handle("a").leadership.leads
        acks.release()
        sim.wait_caught_up()
        assert sim.call(sim.leader(), "EXISTS other") == 0


@pytest.mark.parametrize("timeout_s", [0.5, 5])
def test_a_leader_without_a_majority_answers_a_waiting_execution_at_its_deadline(timeout_s):
    """It steps down between these two timeouts."""
    with Sim(cluster_timeout_ms=int(1000 * timeout_s)) as sim:
        _, _, waiting = suspend_behind(sim, "INCR k")
        sim.isolate("a")
        sim.run(timeout_s - 0.1)
        assert sim.handle("a").leadership.leads == (timeout_s < 1)
        sim.run(0.3)
        assert not sim.handle("a").inflight.queue
        assert waiting.outcomes()[-1] == "CLUSTERDOWN"


def test_a_leadership_transfer_waits_for_an_execution_that_waits_for_the_log():
    with Sim() as sim:
        counts, counting = count_executions()
        with counting:
            acks, first, waiting = suspend_behind(sim, "INCR k")
            sim.act("a", lambda: sim.replica("a").transfers.review(placed="b"))
            acks.release()
            assert (first.reply(), waiting.outcomes()[-1], counts[b"DEL"]) == (1, [1, 2], 1)
        sim.run_until(lambda: sim.handle("b").leadership.leads)


@pytest.mark.parametrize("through", "ab")
def test_a_function_that_waits_for_a_slow_commit_is_executed_once(through):
    count = "function() calls = calls + 1 redis.pcall('get', 'secret') redis.call('dbsize') return calls end"
    with Sim() as sim:
        sim.call("a", ["FUNCTION", "LOAD", f"#!lua name=l\nlocal calls = 0 redis.register_function('count', {count})"])
        sim.call("a", "ACL SETUSER app on nopass +@all ~x*")
        sim.wait_caught_up()
        client = sim.connect(through)
        client("AUTH app any")
        acks = sim.hold(ACK, targets="a")
        send(sim, "INCR k")
        client.send(padded(1), "FCALL count 0")
        sim.run(3 * NOTIFY_AFTER_S)
        acks.release()
        assert (client.outcomes()[-1], sim.leader()) == (1, "a")
        assert [entry[1] for name in "ab" for entry in sim.call(name, "ACL LOG")] == [1]


def test_a_cross_shard_transaction_waits_its_turn_behind_a_slow_commit():
    with Sim(shards=2) as sim:
        sim.transfer(1, "a")
        sim.transfer(0, "b")
        here, there = sim.keys_of_shard(1)[0], sim.keys_of_shard(0)[0]
        sim.call("a", ["SET", here, "v" * 2000])
        acks = sim.hold(ACK, targets="a", where=lambda message: message[1] == 1)
        send(sim, f"EXPIRE {here} 90")
        send(sim, f"APPEND {here} {'v' * 200}")
        sim.run(2 * NOTIFY_AFTER_S)
        assert sim.replica("a", 1).leader_role.execution.state is State.AWAITS_LOG
        declined = sim.record(Unavailable.__struct_config__.tag)
        transaction = sim.send("a", "MULTI", f"STRLEN {here}", f"INCR {there}", "EXEC")
        sim.run(NOTIFY_AFTER_S)
        acks.release()
        assert (transaction.outcomes()[-1], declined) == ([2200, 1], [])


@pytest.mark.parametrize("wait_s", [0, 3 * NOTIFY_AFTER_S], ids=["fast", "slow"])
def test_the_calls_of_a_script_that_waits_for_the_log_are_reported_once(wait_s):
    script = "redis.call('lpush','j',1);redis.pcall('hlen','j');redis.log(3,'once');return(redis.call('dbsize'))"
    with Sim() as sim:
        sim.call("a", f"SCRIPT LOAD {script}")
        monitor = sim.connect("a")
        monitor("MONITOR")
        acks = sim.hold(ACK, targets="a")
        send(sim, "INCR k")
        waiting = send(sim, padded(1), f"EVAL {script} 0")
        assert sim.replica("a").leader_role.execution.state is State.AWAITS_LOG
        sim.run(wait_s)
        acks.release()
        assert waiting.outcomes()[-1] == 2
        sim.call("a", "ECHO end")
        lines = takewhile(lambda line: b"ECHO" not in line, iter(monitor.reply, None))
        calls = [line.split(b"lua] ")[1] for line in lines if b"lua]" in line]
        assert calls == [b'"lpush" "j" "1"', b'"hlen" "j"', b'"dbsize"']
        info = sim.call("a", "INFO commandstats errorstats")
        assert b"cmdstat_lpush:calls=1," in info
        assert b"errorstat_WRONGTYPE:count=1\r" in info
        assert len(sim.events("script_says")) == 1


def test_a_hot_collection_is_read_while_it_always_has_an_entry_in_flight():
    with Sim() as sim:
        writers, reader = [sim.connect("a") for _ in range(6)], sim.connect("a")
        sim.slow_disk("b", 0.02)
        sim.slow_disk("c", 0.02)
        sim.call("a", "SET other v")
        for step in range(60):
            for writer in writers[step % 6 :][:1]:
                writer.send("RPUSH k e")
            if step == 20:
                assert reader("GET other") == b"v"
                reader.send("LLEN k")
            sim.run(0.004)
            assert step < 40 or reader.has_reply
        assert 15 <= reader.reply() <= 30


@pytest.mark.parametrize(
    ("options", "write"),
    [
        ({"max_data_bytes": 300_000}, ["SET", "k", "v" * 290_000]),
        ({"maxmemory_bytes": 50_000}, ["SET", "k" * 60_000, "v"]),
    ],
    ids=["max-data-bytes", "maxmemory"],
)
def test_the_limits_count_the_entries_in_flight(options, write):
    with Sim(**options) as sim:
        sim.slow_disk("b", 0.5)
        sim.slow_disk("c", 0.5)
        first = send(sim, write)
        sim.run(0.2)
        assert (send(sim, "INCR j").outcome(STEP_S), first.has_reply) == ("OOM", False)


@pytest.mark.parametrize(
    ("policy", "writes"),
    [
        ("noeviction", [["SET", "k", "w" * 200_000]]),
        ("noeviction", ["RENAME k j"]),
        ("noeviction", [["SET", "j", "w" * 10_000]] * 30),
        ("allkeys-lru", [["SET", "j", "w" * 200_000]]),
    ],
    ids=["overwrite", "rename", "repeated", "eviction"],
)
def test_entries_in_flight_cause_no_needless_refusal_and_no_eviction(policy, writes):
    with Sim(max_data_bytes=300_000, maxmemory_policy=policy) as sim:
        assert sim.call("a", ["SET", "k", "v" * 200_000]) == b"OK"
        sim.slow_disk("b", 0.5)
        sim.slow_disk("c", 0.5)
        send(sim, *writes)
        sim.run(0.2)
        assert not send(sim, "INCR other").has_reply
        waiting = [args[0] for batch in sim.handle("a").inflight.queued_or_proposed() for args in batch.commands]
        assert EVICT_OP not in waiting
