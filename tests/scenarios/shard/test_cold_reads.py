"""Cold reads overlap, and delay only the clients that need them."""

from contextlib import contextmanager

import pytest

from respkv.constants.tunables import Tunables
from respkv.replies.reply_limit import BACKLOG_BYTES
from respkv.storage.fetching import COLD_S, REPEATS_MAX
from tests.sim import cold
from tests.sim.cluster import Sim

LATENCY_S = 0.05  # far above that of links and syncs, so that a duration counts the rounds of disk reads
COUNT = 120
KEYS = [f"k{number}" for number in range(COUNT)]
NAMES = " ".join(KEYS)
PAIRS = " ".join(f"{number} k{number}" for number in range(COUNT))
LONG = "v" * 5000
engines = pytest.mark.parametrize("engine", ["bitcask", pytest.param("rocksdb", marks=pytest.mark.slow)])


@contextmanager
def cold_cluster(engine="bitcask", nodes=1, shards=1, **options):
    with Sim(nodes=nodes, shards=shards, engine=engine, tunables=Tunables(page_items_max=4), **options) as sim:
        sim.connect("a").pipeline(*(f"SET {key} {key[1:]}" for key in KEYS))
        sim.run(0.1)  # several shards apply the pipeline after its replies
        cold.set_latency(sim, LATENCY_S)
        evict(sim)
        yield sim


def evict(sim, **options):
    sim.wait_caught_up()
    cold.evict(sim, page_bytes=1, **options)


def rounds(sim, wires, count=1):
    """Waits for `count` replies on each connection, and returns how many disk reads in a row that took."""
    began_at = sim.world.now
    replies = [wire.reply() for wire in wires for _ in range(count)]
    assert not [reply for reply in replies if isinstance(reply, Exception)]
    return (sim.world.now - began_at) / LATENCY_S


FILL = [
    "SET s 5", "SET ttl 5 EX 9999", f"SET long {LONG}", "APPEND long x", "HSET h a 1", "HSET h b 2", "SADD set 1 2 3",
    f"HSET H {PAIRS}", f"ZADD Z {PAIRS}", f"RPUSH L {NAMES}", f"SADD S {NAMES}", 'JSON.SET j $ {"a":1}', "PFADD p a b",
    *(f"XADD X {number + 1} a b" for number in range(20)), "XGROUP CREATE X g 0",
]  # fmt: skip
COMMANDS = [
    "GET s", "GET ttl", "GET long", "GET h", "GETRANGE long 4990 -1", "STRLEN long", "MGET s none ttl h long", "TYPE H",
    "HGETALL h", "HMGET H 1 77 x", "ZRANGE Z 0 -1", "ZRANK Z k50", "ZRANGEBYSCORE Z 10 90", "LRANGE L 3 -3", "DUMP s",
    "LPOS L k99", "SINTERCARD 2 S S", "XREVRANGE X + -", "JSON.GET j", "PFCOUNT p", "OBJECT ENCODING h", "EXISTS s x",
    "INCR s", "SET ttl 6 GET", "SETRANGE long 3 abc", "HINCRBY h a 1", "HDEL H 5 6", "ZINCRBY Z 70 k3", "ZPOPMAX Z 9",
    "LPOP L 9", "BLMOVE L M RIGHT LEFT 0", "LREM L 0 k60", "SMOVE S set k7", "XADD X 99 a b", "JSON.NUMINCRBY j .a 1",
    "XREADGROUP GROUP g c COUNT 7 STREAMS X >", "XACK X g 3", "RENAME long renamed", "COPY Z Y", "EXPIRE H 9999",
    "SORT L ALPHA LIMIT 0 5 GET *", "EVAL return(redis.pcall('GET','s')) 0", "DEL S s", "WATCH h renamed", "UNWATCH",
    "EVAL_RO return{pcall(redis.call,'HGET','H',9)} 0", "ZRANGE Y 0 -1 WITHSCORES", "GET renamed", "LRANGE L 0 -1",
]  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize(
    ("engine", "nodes", "database", "can_probe"),
    [("bitcask", 1, 0, True), ("bitcask", 3, 3, True), ("bitcask", 1, 0, False), ("rocksdb", 3, 0, True)],
)
def test_commands_give_the_same_replies_on_cold_data_without_blocking(engine, nodes, database, can_probe):
    with cold_cluster(engine, nodes) as sim:
        cold.set_latency(sim, 0.001)
        if not can_probe:
            cold.refuse_probes(sim)
        wire, start = sim.connect(sim.running[-1]), [f"SELECT {database}", "FLUSHDB", *FILL]
        wire.pipeline(*start)
        expected = list(map(wire.raw, COMMANDS))
        wire.pipeline(*start)
        requests = 0
        for command, reply in zip(COMMANDS, expected, strict=True):
            evict(sim)
            assert wire.raw(command) == reply, command
            sim.wait_caught_up()
            blocking = {place for name in sim.running for place in cold.counts(sim, name).blocking}
            assert blocking <= {"storage.rocksdb.views:*"}, command
            requests += cold.counts(sim, "a").requests
        assert requests > len(COMMANDS)


@pytest.mark.slow
@engines
@pytest.mark.parametrize(("through", "shards"), [("a", 1), ("b", 1), ("b", 2)])
def test_the_reads_of_a_command_of_a_pipeline_and_of_many_clients_overlap(engine, through, shards):
    gets, increments = [f"GET {key}" for key in KEYS], [f"INCR {key}" for key in KEYS]
    script = ["EVAL", "for _, key in ipairs(KEYS) do redis.call('INCR', key) end", COUNT, *KEYS]
    with cold_cluster(engine, 3, shards) as sim:
        pipelines = [[f"MGET {NAMES}"], gets, increments, ["MULTI", *gets, "EXEC"], ["MULTI", *increments, "EXEC"]]
        sim.call("a", ["SCRIPT", "LOAD", script[1]])
        for commands in [*pipelines, [script] if shards == 1 else increments]:  # a script calls other shards one by one
            evict(sim)
            assert 1 <= rounds(sim, [sim.send(through, *commands)], len(commands)) < 9, commands[:2]
        for commands in (gets, increments):
            evict(sim)
            assert 1 <= rounds(sim, [sim.send(through, command) for command in commands[:30]]) < 5
        assert sim.call("a", "GET k7") == b"11"


@pytest.mark.slow
def test_the_pages_of_a_large_collection_are_read_together():
    with Sim(nodes=1, shards=1, tunables=Tunables(page_items_max=64)) as sim:
        numbers = list(map(str, range(2000)))
        pairs = " ".join(f"{number} {number}" for number in numbers)
        sim.connect("a").pipeline(["RPUSH", "L", *numbers], f"HSET H {pairs}", f"ZADD Z {pairs}")
        sim.connect("a").pipeline(["RPUSH", "few", *numbers[:60]], *(f"SET w{n} {n}" for n in numbers[:60]))
        cold.set_latency(sim, LATENCY_S)
        some = numbers[::50]
        for commands, rounds_max in (
            (["LRANGE L 0 -1"], 4), (["HGETALL H"], 4), ([["HMGET", "H", *some]], 4), (["SORT few BY w*"], 4),
            (["LPOS L none"], 10), (["LPOS L none RANK -1"], 10), (["ZRANGEBYSCORE Z -inf +inf"], 12),
            ([f"HINCRBY H {n} 1" for n in some], 6), ([f"ZINCRBY Z 500 {n}" for n in some], 8),
        ):  # fmt: skip
            evict(sim)
            assert rounds(sim, [sim.send("a", command) for command in commands]) < rounds_max, commands[0]
            assert cold.counts(sim, "a").requests > rounds_max
        evict(sim)
        assert sim.call("a", "LINDEX L 1000") == b"1000"
        assert cold.counts(sim, "a").requests <= 3


@engines
@pytest.mark.parametrize(
    ("through", "commands"),
    [
        ("a", ["GET k1"]),
        ("a", ["INCR k1"]),
        ("a", ["GET k1", "SET k1 new"]),
        ("a", ["MULTI", "INCR k1", "INCR k2", "EXEC"]),
        ("b", [f"MGET {NAMES}"]),
    ],
)
def test_clients_with_cached_data_do_not_wait(engine, through, commands):
    with cold_cluster(engine, 1 if through == "a" else 3) as sim:
        assert sim.call("a", "INCR k0") == 1
        sim.wait_caught_up()
        cold.hang(sim, "a")
        waiting, reader = sim.send(through, *commands), sim.send(through, "STRLEN k0")
        writer = sim.send(through, "INCR k0")
        assert (reader.reply(), writer.reply()) == (1, 2)
        assert sim.connect(through).pipeline("GET k0", "INCR k0", "GET k0") == [b"2", 3, b"3"]
        assert not waiting.has_reply
        assert not sim.events("node_degraded")
        cold.release(sim)
        assert rounds(sim, [waiting], len(commands)) < (9 if engine == "rocksdb" else 5)  # its fetches read three keys


@engines
@pytest.mark.parametrize("has_replica", [True, False])
def test_a_forwarded_write_overtakes_the_cold_write_of_another_client_of_its_node(engine, has_replica):
    with cold_cluster(engine, 3) as sim:
        through = "b" if has_replica else sim.join()
        assert sim.call(through, "INCR k0") == 1
        sim.wait_caught_up()
        cold.hang(sim, "a")
        waiting = sim.send(through, "MULTI", *(f"INCR {key}" for key in KEYS), "EXEC")
        sim.run(0.01)
        assert [sim.call(through, "INCR k0") for _ in range(5)] == [2, 3, 4, 5, 6]
        assert not sim.events("node_degraded")
        cold.release(sim)
        assert [waiting.reply() for _ in range(COUNT + 2)][-1] == [7, *range(2, COUNT + 1)]


@pytest.mark.parametrize("fault", ["kill", "transfer"])
def test_an_overtaken_write_is_applied_once_by_the_next_leader(fault):
    with cold_cluster(nodes=3) as sim:
        assert sim.call("b", "INCR k0") == 1
        cold.hang(sim, "a")
        waiting = sim.send("b", "INCR k1", "INCR k0")
        sim.run(0.01)
        assert sim.call("b", "INCR k0") == 2
        if fault == "kill":
            sim.kill("a")
        else:
            sim.transfer(0, "c")
        assert (waiting.reply(), waiting.reply(), sim.call("c", "MGET k0 k1")) == (2, 3, [b"3", b"2"])


@pytest.mark.parametrize("has_replica", [True, False])
def test_an_overtaken_write_is_retried_although_the_response_to_the_other_is_lost(has_replica):
    with cold_cluster(nodes=3) as sim:
        through = "b" if has_replica else sim.join()
        assert sim.call(through, "INCR k0") == 1
        sim.wait_caught_up()
        cold.hang(sim, "a")
        waiting, log = sim.send(through, "INCR k5"), sim.replica("c").group.log
        sim.run(0.01)
        last_index, overtaking = log.last_index, sim.send(through, "INCR k0")
        sim.run_until(lambda: log.last_index > last_index)
        sim.kill("a")
        assert (waiting.reply(), overtaking.reply()) == (6, 2)


def test_writes_overtake_the_first_execution_that_finds_the_engine_cold():
    with cold_cluster() as sim:
        cold.hang(sim)
        waiting = sim.send("a", "MULTI", "INCR hot", "INCR k1", "EXEC")
        sim.run(0.01)
        assert sim.call("a", "INCR hot") == 1
        assert not sim.events("node_degraded")
        cold.release(sim)
        assert [waiting.reply() for _ in range(4)][-1] == [2, 2]


@engines
def test_a_follower_serves_cold_readonly_reads_unless_its_disk_hangs(engine):
    with cold_cluster(engine, 3) as sim:
        wire = sim.send("b", "READONLY", *(f"GET {key}" for key in KEYS[:50]), cluster_view=True)
        assert 1 <= rounds(sim, [wire], 51) < (5 if engine == "rocksdb" else 3)
        assert (cold.counts(sim, "a").requests, cold.counts(sim, "b").requests) == (0, 50)
        cold.hang(sim, "b")
        assert wire("GET k99") == b"99"


@pytest.mark.slow
@pytest.mark.parametrize("through", "ab")
def test_a_request_may_outlast_the_timeout_while_the_disk_responds(through):
    with cold_cluster(nodes=3) as sim:
        keys = [f"many{number}" for number in range(300)]
        sim.connect("a").pipeline(*(f"SET {key} 1" for key in keys))
        cold.set_latency(sim, 1.5)
        for command, reply in ((["MGET", *keys], [b"1"] * 300), (["BITOP", "OR", "result", *keys], 1)):
            evict(sim)
            wire = sim.send(through, command)
            sim.run(sim.handle("a").batcher.timeout_s + 1)
            assert not wire.has_reply
            assert wire.reply() == reply
        assert not sim.events("leader_lost")


@pytest.mark.parametrize("command", ["GET k1", "INCR k1", "EVAL return(redis.call('INCR','k1')) 0"])
def test_a_single_node_whose_reads_hang_fails_the_commands_that_need_them(command):
    with cold_cluster() as sim:
        cold.hang(sim)
        assert "disk does not answer reads" in str(sim.call("a", command))
        assert sim.call("a", "INCR hot") == 1
        assert sim.info("a")["degraded"] == "reads"
        cold.release(sim)
        assert sim.call("a", "GET k1") == b"1"


def test_a_read_that_fails_on_a_hung_disk_does_not_change_the_reply_to_a_set_after_it():
    with cold_cluster(nodes=3, read_mode="readindex") as sim:
        cold.hang(sim)
        value = bytes(1_000_000)  # its size gives the SET a later deadline than the read
        read, stored = sim.connect("a").pipeline("GET k1", ["SET", "new", value])
        cold.release(sim)
        assert "disk does not answer reads" in str(read)
        assert (sim.call("a", "STRLEN new"), stored) == (len(value), b"OK")


@pytest.mark.parametrize(("command", "reply"), [("GET k1", b"1"), ("INCR k1", 2)])
def test_data_that_is_always_evicted_before_its_use_is_finally_read_on_the_loop(command, reply):
    with cold_cluster() as sim:
        sim["a"].reads.after_fetch = lambda: cold.evict_node(sim["a"])
        assert sim.call("a", command) == reply
        assert REPEATS_MAX <= cold.counts(sim, "a").requests <= 2 * REPEATS_MAX + 2
        assert cold.counts(sim, "a").blocking.total() == 1


@engines
def test_an_engine_that_cannot_probe_blocks_once_per_cold_period(engine):
    with cold_cluster(engine) as sim:
        cold.refuse_probes(sim)
        for _ in range(2):
            sim.run(2 * COLD_S)
            evict(sim, is_noticed=False)
            assert sim.call("a", f"MGET {NAMES}") == [key[1:].encode() for key in KEYS]
            assert cold.counts(sim, "a").blocking.total() == 1


@pytest.mark.slow
@pytest.mark.parametrize("value_bytes", [3, 10_000], ids=["plain", "chunked"])
def test_rocksdb_replicas_fetch_the_keys_of_a_large_entry_before_they_apply_it(value_bytes):
    with cold_cluster("rocksdb", 3) as sim:
        sim.run(2 * COLD_S)
        evict(sim, is_noticed=False)
        sim.call("a", ["MSET", *(word for key in KEYS for word in (key, bytes(value_bytes)))])
        sim.assert_replicas_equal()
        assert max(cold.counts(sim, name).blocking.total() for name in "abc") <= 1


def test_a_repeated_read_counts_and_publishes_its_lookups_once():
    with cold_cluster() as sim:
        sim.connect("a").pipeline("CONFIG SET notify-keyspace-events Em", "CONFIG RESETSTAT")
        listener = sim.connect("a")
        listener("SUBSCRIBE __keyevent@0__:keymiss")
        assert sim.connect("a").pipeline("MULTI", "GET none", "GET k1", "EXEC")[-1] == [None, b"1"]
        assert (sim.info("a")["keyspace_hits"], sim.info("a")["keyspace_misses"]) == ("1", "1")
        assert listener.reply()[-1] == b"none"
        assert not listener.has_reply


def test_a_tracked_key_that_changes_during_its_cold_read_is_invalidated_after_the_reply():
    with cold_cluster() as sim:
        wire = sim.connect("a")
        wire.pipeline("HELLO 3", "CLIENT TRACKING ON")
        cold.hang(sim)
        wire.send("GET k1")
        sim.run(0.01)
        assert sim.call("a", "SET k1 new") == b"OK"
        cold.release(sim)
        assert (wire.reply(), list(wire.reply())) == (b"new", [b"invalidate", [b"k1"]])


@pytest.mark.slow
@pytest.mark.parametrize("through", "ab")
def test_a_cold_pipeline_of_large_values_is_answered_only_as_fast_as_its_client_reads(through):
    value = bytes(5_000_000)
    with cold_cluster(nodes=1 if through == "a" else 3) as sim:
        sim.call("a", ["SET", "large", value])
        sim.wait_caught_up()
        cold.evict(sim)
        wire = sim.send(through, *["GET large"] * 10)
        wire.socket.stop_reading()
        sim.run(3)
        assert 0 < wire.socket.protocol.undelivered_bytes < BACKLOG_BYTES + 2 * len(value)
        wire.socket.resume_reading()
        assert all(wire.reply() == value for _ in range(10))


def test_a_cold_write_does_not_delay_a_cross_shard_transaction():
    with cold_cluster(shards=2) as sim:
        (first, second), (own,), (other,) = sim.keys_of_shard(1, 2), sim.keys_of_shard(1, 1, "x"), sim.keys_of_shard(0)
        sim.connect("a").pipeline(f"MSET {own} 1 {other} 1", f"GET {first}")
        cold.hang(sim)
        waiting = sim.send("a", f"INCR {second}")
        sim.run(0.05)
        assert sim.call("a", f"MSET {own} 2 {other} 2") == b"OK"
        assert not waiting.has_reply


def test_scripts_that_meet_a_hung_disk_neither_fail_nor_prolong_other_writes():
    with cold_cluster() as sim:
        cold.hang(sim)
        waiting = sim.send("a", "INCR k0")
        for key in KEYS[1:6]:
            sim.run(2.5)
            sim.send("a", f"EVAL return(redis.call('INCR','{key}')) 0", "PING")
            assert sim.connect("a").pipeline("SET new 1", "PING")[0] == b"OK"
        assert waiting.has_reply


@engines
@pytest.mark.parametrize("event", ["fetched", "hung", "next command", "half closed", "denied"])
def test_a_parked_read_runs_as_if_it_had_just_arrived(engine, event):
    with cold_cluster(engine) as sim:
        cold.hang(sim)
        sim.send("a", "GET k0")
        sim.run_until(lambda: sim.handle("a").batcher.is_cold and sim.handle("a").reads.waiting)
        wire = sim.send("a", "GET k1")
        sim.run(0.002)
        assert len(sim.handle("a").reads.waiting) == 1
        if event == "hung":
            assert "disk does not answer" in str(wire.reply())
            return
        if event == "next command":
            wire.send("SET k1 new")
        elif event == "half closed":
            wire.socket.shutdown(1)
        elif event == "denied":
            sim.call("a", "ACL SETUSER default -get")
        sim.run(0.005)
        cold.release(sim)
        assert str(wire.reply()).startswith("NOPERM" if event == "denied" else "b'1'")
