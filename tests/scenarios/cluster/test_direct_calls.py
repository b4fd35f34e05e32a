"""A script calls the shards that its own node leads directly, with the same results as through messages."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from unittest.mock import patch

import pytest
import redis

from respkv.constants.tunables import Tunables
from respkv.shard.cross_shard.messages import Execute, Executed, Failed, ReplySizes, Unavailable
from respkv.shard.cross_shard.participant import Participant
from tests.scenarios.cluster.rounds import SET_ALL, Node
from tests.sim import cold, slot_moves
from tests.sim.cluster import Sim
from tests.sim.executions import ENDLESS, slow_down, slow_scripts
from tests.sim.faults.degraded import degrade
from tests.sim.members import NO_PLACEMENT

COUNT = "local n for _ = 1, ARGV[2] do n = redis.call('INCR', ARGV[1]) end return n"
THEN = "redis.call('INCR', ARGV[1]) return redis.call(unpack(ARGV, 2))"  # the second call is direct, if on that shard


def sent(node: Node, kind: type) -> int:
    return sum(type(each) is kind for each in node.messages)


@pytest.fixture(params=["bitcask", "rocksdb"])
def gathered(request) -> Iterator[Sim]:
    """Three nodes, of which `a` leads all three shards. The test must make a direct call."""
    with Sim(shards=3, tunables=NO_PLACEMENT, engine=request.param) as sim:
        for shard in range(3):
            sim.transfer(shard, "a")
        yield sim
        assert sim["a"].core.server.cross_shard.stats.direct_calls
        sim.assert_replicas_equal()


def test_only_the_first_and_the_last_request_are_messages(node: Node) -> None:
    assert node.client.eval(COUNT, 0, node.b, 20) == 20
    assert (sent(node, Execute), sent(node, Executed), node.stats.direct_calls) == (2, 2, 19)
    assert node.client.info("everything")["cross_shard_direct_calls"] == 19


def test_a_command_on_two_shards_takes_no_further_message(node: Node) -> None:
    node.client.rpush(node.b, "x", "y")
    script = "for _ = 1, 10 do redis.call('RPOPLPUSH', ARGV[1], ARGV[2]) redis.call('RPOPLPUSH', ARGV[2], ARGV[1]) end"
    node.client.eval(script, 0, node.b, node.c)
    assert (sent(node, Execute), node.client.lrange(node.b, 0, -1)) == (4, ["x", "y"])


def test_a_direct_call_that_takes_buffered_commands_along_gets_its_own_reply(node: Node) -> None:
    get, counter = "return redis.call('GET', KEYS[1])", node.key(1, "n")
    node.client.set(node.b, "value")
    transaction = node.client.pipeline().incr(node.a).eval(get, 1, node.b).incr(counter).eval(get, 1, node.b)
    assert transaction.execute() == [1, "value", 1, "value"]
    assert node.stats.direct_calls == 1


def test_direct_calls_need_no_loop_iteration() -> None:
    with Sim(nodes=1, shards=3) as sim:
        steps, (key,) = [], sim.keys_of_shard(1)
        for calls in (2, 2, 500):
            before = sim.world.steps
            sim.client("a").eval(COUNT, 0, key, calls)
            steps.append(sim.world.steps - before)
        assert steps[2] < steps[1] + 20


def test_a_transaction_without_a_script_makes_no_direct_call(node: Node) -> None:
    node.client.rpush(node.b, "x")
    assert node.client.pipeline().incr(node.key(1, "n")).lmove(node.b, node.c).execute() == [1, "x"]
    assert node.stats.direct_calls == 0


def test_direct_calls_and_messages_see_each_others_writes() -> None:
    with Sim(shards=3, tunables=NO_PLACEMENT) as sim:
        sim.transfer(1, "a")
        (local,), (remote,) = sim.keys_of_shard(1), sim.keys_of_shard(2)
        script = """redis.call('MSET', ARGV[1], 1, ARGV[2], 2) redis.call('INCRBY', ARGV[1], 2)
            redis.call('INCRBY', ARGV[2], 2) return redis.call('MGET', ARGV[2], ARGV[1])"""
        assert sim.client("b").eval(script, 0, local, remote) == [b"4", b"3"]
        assert sim.info("a")["cross_shard_direct_calls"] == "2"


def test_a_direct_call_keeps_its_database_and_a_sort_still_reaches_other_shards(node: Node) -> None:
    script = """redis.call('SELECT', 3) redis.call('SET', ARGV[2], 'other') redis.call('DEL', ARGV[1])
        redis.call('RPUSH', ARGV[1], ARGV[2]) return redis.call('SORT', ARGV[1], 'BY', 'nosort', 'GET', '*')"""
    assert node.client.eval(script, 0, node.b, node.c) == ["other"]
    assert (node.client.keys(), node.sim.client("a", db=3).llen(node.b), node.stats.direct_calls) == ([], 1, 4)


def test_other_clients_are_served_during_endless_calls_and_can_kill_the_script(gathered: Sim) -> None:
    sim, (key,) = gathered, gathered.keys_of_shard(1)
    sim.call("b", f"SET {key} 5")
    slow_scripts(sim)
    endless = sim.send("b", ["EVAL", COUNT, 0, key, 10**9])
    sim.run(0.5)
    assert [sim.call(name, f"GET {key}") for name in "ac"] == [b"5", b"5"]
    assert sim.call("c", "SCRIPT KILL") == b"OK"
    assert endless.socket.wait(60)
    assert "killed" in str(endless.reply())
    assert sim.call("c", f"INCR {key}") == 6


def test_the_script_yields_between_calls_when_its_time_slice_is_over(node: Node) -> None:
    began_at = node.sim.world.now
    node.client.eval(COUNT, 0, node.b, 11)
    assert node.sim.world.now - began_at > 10 * 0.03  # each check ends a time slice in this fixture


def test_a_slow_command_is_suspended_and_answered_with_a_message(node: Node) -> None:
    members = node.key(1, "set")
    node.client.sadd(members, *range(5000))
    slow_down(node.sim.replica("a", 1), lambda: True)
    script = "redis.call('INCR', ARGV[1]) local n = #redis.call('SORT', ARGV[2]) return n + redis.call('INCR', ARGV[1])"
    assert node.client.eval(script, 0, node.b, members) == 5002
    assert (sent(node, Executed), node.stats.direct_calls) == (3, 1)


def test_a_cold_read_suspends_only_its_own_shard(gathered: Sim) -> None:
    sim, (counter, key) = gathered, gathered.keys_of_shard(1, 2)
    (other,) = sim.keys_of_shard(2)
    sim.call("a", f"SET {key} {'v' * 10_000}")
    sim.wait_caught_up()
    cold.evict(sim, "a", page_bytes=1)
    sim.client("a").eval(COUNT, 0, counter, 2)
    sim.call("a", f"INCR {other}")
    cold.hang(sim, "a")
    waiting = sim.send("a", ["EVAL", THEN, 0, counter, "GET", key])
    assert not waiting.socket.wait(0.3)
    assert (sim.call("a", f"SET {other} 1"), sim.call("a", "PING")) == (b"OK", b"PONG")
    cold.release(sim, "a")
    assert (waiting.reply(), sim.call("b", f"GET {counter}")) == (b"v" * 10_000, b"3")


@pytest.mark.parametrize("tunables", [Tunables(reply_bytes_max=500_000, reply_part_bytes_max=10_000)], ids=[""])
def test_a_large_reply_is_not_announced_and_an_oversized_one_applies_nothing(node: Node) -> None:
    items = node.key(1, "list")
    node.client.rpush(items, *["v" * 1000] * 300)
    assert node.client.eval(THEN, 0, node.b, "LRANGE", items, 0, -1) == ["v" * 1000] * 300
    assert (sent(node, ReplySizes), node.stats.direct_calls) == (0, 1)
    node.client.rpush(items, *["v" * 1000] * 300)
    with pytest.raises(redis.ResponseError, match="reply exceeds maximum"):
        node.client.eval(THEN, 0, node.b, "LRANGE", items, 0, -1)
    assert (node.client.get(node.b), sent(node, Failed)) == ("1", 1)


def test_large_arguments_extend_the_timeouts_of_the_round(node: Node) -> None:
    node.client.eval(THEN, 0, node.b, "SET", node.b, "v" * 1_000_000)
    first, last = (each.patience for each in node.messages if type(each) is Execute)
    assert (last - first, node.stats.direct_calls) == (9, 1)


def test_a_full_disk_refuses_a_direct_call_and_applies_nothing(gathered: Sim) -> None:
    sim, (old, new) = gathered, gathered.keys_of_shard(1, 2)
    sim.call("a", f"SET {old} 1")
    for name in "abc":
        degrade(sim[name])
    sim.run_until(lambda: sim.handle("a", 1).admission.restrictions["disk"], "the disk is nearly full")
    script = "redis.call('DEL', ARGV[1]) redis.call('GET', ARGV[1]) return redis.pcall('SET', ARGV[2], 1)"
    assert "MISCONF" in str(sim.send("a", ["EVAL", script, 0, old, new]).reply())
    assert sim.call("a", f"MGET {old} {new}") == [b"1", None]


def test_an_io_error_in_a_direct_call_reaches_the_replica_of_its_own_shard() -> None:
    with Sim(shards=3, tunables=NO_PLACEMENT) as sim:
        sim.transfer(1, "a")
        (key,), execute = sim.keys_of_shard(1), Participant._execute

        def fail_once(self, part, *args):
            if part.is_called and not sim.events("replica_halted"):
                raise OSError(errno.ENOSPC, "No space left on device")
            return execute(self, part, *args)

        with patch.object(Participant, "_execute", fail_once):
            assert sim.client("a").eval(COUNT, 0, key, 3) == 3
        assert [each["shard"] for each in sim.events("replica_halted")] == [1]


def test_direct_calls_notify_subscribers_and_invalidate_caches(gathered: Sim) -> None:
    sim, (counter, key) = gathered, gathered.keys_of_shard(1, 2)
    assert {sim.call(name, "CONFIG SET notify-keyspace-events E$") for name in "abc"} == {b"OK"}
    subscriber = sim.send("c", "SUBSCRIBE __keyevent@0__:set")
    cache = sim.send("b", "HELLO 3", "CLIENT TRACKING on", f"GET {key}")
    assert (subscriber.reply()[0], cache.replies(3)[1:]) == (b"subscribe", [b"OK", None])
    sim.run(0.5)
    assert sim.client("a").eval(THEN, 0, counter, "SET", key, 1) == b"OK"
    assert subscriber.reply() == [b"message", b"__keyevent@0__:set", key.encode()]
    assert cache.reply() == [b"invalidate", [key.encode()]]


def test_a_blocked_worker_gets_only_the_job_of_a_script_that_commits(gathered: Sim) -> None:
    sim, (counter, queue) = gathered, gathered.keys_of_shard(1, 2)
    worker = sim.send("b", f"BLPOP {queue} 0")
    sim.run(0.1)
    slow_scripts(sim)
    script = "redis.call('INCR', ARGV[1]) redis.call('RPUSH', ARGV[2], 'lost') while true do end"
    endless = sim.send("a", ["EVAL", script, 0, counter, queue])
    sim.run(0.2)
    assert sim.call("a", "SCRIPT KILL") == b"OK"
    assert "killed" in str(endless.reply())
    assert sim.client("a").eval(THEN, 0, counter, "RPUSH", queue, "job") == 1
    assert (worker.reply(), sim.call("c", f"LLEN {queue}")) == ([queue.encode(), b"job"], 0)


def test_the_writes_of_direct_calls_move_with_their_slot(gathered: Sim) -> None:
    sim, (key,) = gathered, gathered.keys_of_shard(1)
    client = sim.client("b")
    assert client.eval(COUNT, 0, key, 3) == 3
    slot_moves.stage(sim, key, target=2)
    assert client.eval(COUNT, 0, key, 3) == 6
    slot_moves.finish_move(sim)
    assert (sim.shard_of(key), client.eval(COUNT, 0, key, 3)) == (2, 9)


@pytest.mark.parametrize("flaw", ["another round", "deposed", "new term"])
def test_a_direct_call_needs_the_open_execution_of_its_round_on_a_current_leader(node: Node, flaw: str) -> None:
    endless = node.send(["EVAL", SET_ALL + ENDLESS, 0, node.b])
    round_id, participant = node.wait_for(Executed).round, node.service.participants[1]
    group, declined = node.sim.replica("a", 1).group, []
    assert participant.call(round_id, [[b"INCR", node.b.encode()]], 0) == [2]
    with (
        patch.object(group, "leader", flaw != "deposed"),
        patch.object(type(group), "term", group.term + (flaw == "new term")),
        patch.object(participant, "_send", lambda _node, message: declined.append(message)),
    ):
        assert participant.call(round_id + (flaw == "another round"), [[b"INCR", node.b.encode()]], 0) is None
    assert [type(each) for each in declined] == [Unavailable]
    node.client.script_kill()
    assert ("killed" in str(endless.reply()), node.client.get(node.b)) == (True, None)


def test_a_stall_in_a_direct_call_is_announced_before_it_begins(node: Node) -> None:
    execution, execute, events = node.core.handles[1].attachment.leader_role.execution, Participant._execute, []

    def stall(self, part, local, *args):
        if part.is_called:
            local.db.suspender.before_slow_step()
            events.append("stall")
        return execute(self, part, local, *args)

    with (
        patch.object(Participant, "_execute", stall),
        patch.object(execution, "_announce_stall", lambda: events.append("announcement")),
    ):
        assert node.client.eval(COUNT, 0, node.b, 2) == 2
    assert events == ["announcement", "stall"]
