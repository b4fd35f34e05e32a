"""A standalone connection's commands take effect in order on any number of shards."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from respkv.admin.overview import find_warnings
from respkv.constants.tunables import Tunables
from respkv.shard.protocol.messages import READ
from tests.sim.cluster import Sim

GENERAL = {"slowlog_slower_than_us": 999}  # forces the general route
FIRST = {
    "write": ["HSET {slow} task mail"],
    "writes": ["HSET {slow} task mail", "EXPIRE {slow} 100"],
    "transaction": ["MULTI", "HSET {slow} task mail", "EXEC"],
    "script": ["EVAL redis.call('HSET',KEYS[1],'task','mail') 1 {slow}"],
}
SECOND = {
    "write": ["RPUSH {fast} job"],
    "transaction": ["MULTI", "RPUSH {fast} job", "EXEC"],
    "after a server command": ["PING", "RPUSH {fast} job"],
    "often changing": ["RPUSH {fast} job", "EXPIRE {slow} 100"] * 3,
}


@pytest.mark.parametrize("options", [{}, GENERAL], ids=["batched", "general"])
@pytest.mark.parametrize("gap_s", [0, 0.02])
def test_a_job_exists_before_its_id_is_queued(options, gap_s):
    with Sim(shards=3, **options) as sim:
        slow_keys, fast_keys = iter(sim.keys_of_shard(1, 16)), iter(sim.keys_of_shard(2, 16))
        for first in FIRST.values():
            for second in SECOND.values():
                keys = {"slow": next(slow_keys), "fast": next(fast_keys)}
                before, after = ([line.format(**keys) for line in lines] for lines in (first, second))
                worker, commits = sim.send("b", f"BLPOP {keys['fast']} 0"), sim.hold_commits(1)
                producer = sim.send("c", *before, *([] if gap_s else after))
                if gap_s:
                    sim.run(gap_s)
                    producer.send(*after)
                assert not worker.socket.wait(0.05), (first, second)
                commits.release()
                assert worker.reply()[1] == b"job"
                assert worker(f"HGET {keys['slow']} task") == b"mail"
                assert not any(isinstance(reply, Exception) for reply in producer.replies(len(first) + len(second)))


@pytest.mark.parametrize(("setting", "cluster_view"), [("no", False), ("yes", True)])
def test_shards_are_independent_without_the_option_and_in_the_cluster_view(setting, cluster_view):
    with Sim(shards=2) as sim:
        sim.transfer(1, sim.leader(0))
        (fast,), (slow,), name = sim.keys_of_shard(0), sim.keys_of_shard(1), sim.leader(0)
        assert sim.call(name, f"CONFIG SET ordered-pipelines {setting}") == b"OK"
        sim.hold_commits(1)
        sim.send(name, f"SET {slow} 1", f"SET {fast} 1", cluster_view=cluster_view)
        sim.run(0.05)
        assert sim.call(name, f"GET {fast}") == b"1"


def test_a_later_command_does_not_overtake_a_read():
    with Sim(shards=3) as sim:
        name = sim.leader(2)
        (remote,), (local,) = sim.keys_of_shard(1), sim.keys_of_shard(2)
        reads = sim.hold(READ, sources=name)
        client = sim.send(name, f"GET {remote}", f"GET {local}")
        sim.run(0.02)
        writer = sim.connect(sim.leader(1))
        assert (writer(f"SET {local} first"), writer(f"SET {remote} second")) == (b"OK", b"OK")
        reads.release()
        assert client.replies(2) == [b"second", b"first"]


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_bulk_load_is_not_committed_command_by_command(nodes):
    with Sim(nodes=nodes, shards=3) as sim, sim.connect("a") as client:
        client.pipeline("HELLO 3", "SELECT 2", "SET text x")
        before = sim.log_entries()
        commands = [each for n in range(400) for each in (f"SET key{n} {n}", f"incr key{n}", f"GET key{n}")]
        replies = client.pipeline(*commands, "INCR text", *commands[:30])
        assert replies[:1200] == [each for n in range(400) for each in (b"OK", n + 1, b"%d" % (n + 1))]
        assert "not an integer" in str(replies[1200])
        assert replies[1201:] == replies[:30]
        assert sim.log_entries() - before < 40
        assert (client("DBSIZE"), sim.call("a", "DBSIZE")) == (401, 0)
        counted = sim.client("a").info("commandstats")["cmdstat_incr"]
        assert (counted["calls"], counted["failed_calls"]) == (411, 1)


@pytest.mark.parametrize("shard", [0, 2])
def test_blocked_clients_are_served_between_the_commands(shard):
    with Sim(shards=3) as sim:
        (queue, stream), (job,) = sim.keys_of_shard(shard, 2), sim.keys_of_shard(1)
        worker, reader = sim.send("b", f"BRPOP {queue} 0"), sim.send("c", f"XREAD BLOCK 0 STREAMS {stream} $")
        sim.run(0.1)
        before, client = sim.log_entries(), sim.connect("a")
        pushes = [each for n in range(8) for each in (f"INCR {job}", f"RPUSH {queue} {n}")]
        replies = client.pipeline(*pushes, f"XADD {stream} 1 f v", f"XTRIM {stream} MAXLEN 0")
        assert replies[1:16:2] == [1, 1, 2, 3, 4, 5, 6, 7]
        assert (worker.reply()[1], reader.reply()[0][1]) == (b"0", [[b"1-0", [b"f", b"v"]]])
        assert sim.log_entries() - before < 8


def test_a_client_that_reads_no_replies_cannot_exceed_the_limit_on_them():
    tunables = Tunables(reply_bytes_max=256 << 10, reply_memory_bytes=2 << 20)
    with Sim(shards=2, tunables=tunables) as sim:
        keys, client = [*sim.keys_of_shard(0), *sim.keys_of_shard(1)], sim.connect("c")
        client.pipeline(*(["SET", key, "x" * 200_000] for key in keys))
        connection, held = client.socket.protocol, []
        client.socket.stop_reading()
        client.send(*(f"GET {key}" for key in keys * 50))
        for _ in range(20):
            sim.run(0.002)
            held.append(connection.undelivered_bytes)
        assert 0 < max(held) < 4 << 20


def test_a_refusal_fails_only_the_commands_that_it_concerns():
    with Sim(nodes=1, shards=3, tunables=Tunables(reply_bytes_max=70_000)) as sim:
        keys, value = [f"key{n}" for n in range(12)], "v" * 10_000
        client = sim.connect("a")
        client.pipeline(*(f"SET {key} {value}" for key in keys))
        replies = client.pipeline(*(each for key in keys for each in (f"INCR count:{key}", f"GET {key}")))
        assert replies == [1, value.encode()] * len(keys)


def test_a_pipeline_that_runs_as_a_transaction_is_tracked():
    with Sim(shards=3) as sim, sim.connect("a") as client:
        client.pipeline("HELLO 3", "SELECT 1", "CLIENT TRACKING ON")
        client.pipeline(*(f"INCR key{n}" for n in range(12)), "GET cached")
        sim.client("b", db=1).set("cached", 1)
        assert client.reply() == [b"invalidate", [b"cached"]]


def test_status_warns_if_only_some_nodes_have_the_option():
    with Sim(shards=2) as sim:

        def warnings():
            nodes = [Mock(node=name, error="", is_strict=False, info=sim.info(name)) for name in sim.running]
            return [each for each in find_warnings(nodes) if "ordered-pipelines" in each]

        assert not warnings()
        sim.call("b", "CONFIG SET ordered-pipelines no")
        assert "off only on b," in warnings()[0]
