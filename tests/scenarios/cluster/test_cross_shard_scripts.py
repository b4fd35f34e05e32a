"""Scripts that use several shards: where they are tried first, and for how long they may hold the other shards."""

from __future__ import annotations

from unittest.mock import patch

import pytest
import redis

from respkv.server.clients.batches import CrossClientBatch
from respkv.server.dispatch.cross_shard.spanning_scripts import LOCAL_EXECUTIONS_TO_FORGET
from respkv.shard.cross_shard.messages import CoordinatorAlive, Executed, Outcome
from respkv.shard.cross_shard.round import RESERVATION_S_MAX
from respkv.shard.protocol.cross_shard import NEEDS_COORDINATOR
from tests.scenarios.cluster.rounds import SET_ALL, Node
from tests.sim.executions import ENDLESS


def test_flushall_in_a_script_empties_every_shard_and_keeps_functions(node: Node) -> None:
    node.client.function_load("#!lua name=lib\nredis.register_function('one', function() return 1 end)")
    node.client.mset({node.a: 1, node.b: 1, node.c: 1})
    script = "redis.call('FLUSHALL') redis.call('SET', KEYS[1], 2) return redis.call('KEYS', '*')"
    assert node.client.eval(script, 1, node.c) == node.client.keys() == [node.c]
    assert [node.client.fcall("one", 1, key) for key in (node.a, node.b, node.c)] == [1, 1, 1]


def test_a_script_that_turns_out_to_need_another_shard_is_applied_once(node: Node) -> None:
    script = "redis.call('INCR', KEYS[1]) return redis.pcall('INCR', ARGV[1])"
    assert [node.client.eval(script, 1, node.b, node.c) for _ in range(3)] == [1, 2, 3]
    assert (node.client.get(node.b), node.stats.rounds) == ("3", 3)
    for _ in range(LOCAL_EXECUTIONS_TO_FORGET + 5):  # it returns to its own shard once it stays there
        node.client.eval(script, 1, node.b, node.b)
    assert node.stats.rounds == 3 + LOCAL_EXECUTIONS_TO_FORGET
    assert node.client.eval_ro("return redis.call('GET', ARGV[1])", 1, node.b, node.c) == "3"


def test_only_the_scripts_of_a_batch_that_need_another_shard_are_resubmitted(node: Node) -> None:
    scripts = [f"redis.call('INCR', KEYS[1]) return redis.call('INCR', ARGV[1]) -- {n}" for n in range(12)]
    local, other = node.key(1, "local"), node.key(1, "other")
    for script in scripts:  # only scripts that have stayed on their shard are batched
        node.client.eval(script, 1, other, other)
    clients = [node.send(["EVAL", script, 1, node.b, node.c if n % 2 else local]) for n, script in enumerate(scripts)]
    counts = [client.reply() for client in clients]
    assert sorted(counts[::2]) == sorted(counts[1::2]) == [1, 2, 3, 4, 5, 6]
    assert node.stats.commands == 6
    assert node.client.info("commandstats")["cmdstat_eval"]["calls"] == 24
    assert node.client.get(node.b) == "12"


def test_a_script_is_batched_only_after_it_has_stayed_on_its_shard(node: Node) -> None:
    counts = []
    with patch.object(CrossClientBatch, "add", autospec=True, side_effect=CrossClientBatch.add) as submitted:
        for key in (node.b, node.b, node.c, node.b):
            node.client.eval("return redis.call('INCR', ARGV[1])", 1, node.b, key)
            counts.append(submitted.call_count)
    assert counts == [0, 1, 2, 2]


def test_a_command_sent_before_the_reply_to_a_script_does_not_overtake_it(node: Node) -> None:
    script, client = "return redis.call('INCR', ARGV[1])", node.sim.connect("a")
    node.client.eval(script, 1, node.b, node.b)  # so that it is batched next time
    node.drops = lambda message: isinstance(message, Outcome)
    node.client.mset({node.a: 1, node.b: 1})  # shard 1 stays prepared, so the script waits for it
    for command in (["EVAL", script, 1, node.b, node.c], ["INCR", node.c]):
        client.send(command)
        node.sim.run(0.02)
    assert (node.client.get(node.c), node.is_locked(1)) == (None, True)
    node.drops = lambda _message: False
    assert client.replies(2) == [1, 2]


def test_a_script_with_a_local_key_reaches_all_shards_through_keyless_commands_and_patterns(node: Node) -> None:
    node.client.rpush(node.b, node.c[1:])
    node.client.set(node.c, "other")
    sort = ["SORT", node.b, "BY", "nosort", "GET", "k*"]
    assert node.client.eval("return redis.call('DBSIZE')", 1, node.b) == 2
    assert node.client.eval("return redis.call(unpack(ARGV))", 1, node.b, *sort) == ["other"]
    transaction = node.client.pipeline().eval("return 1", 1, node.b).execute_command(*sort)
    assert transaction.execute() == [1, ["other"]]


def test_a_script_cannot_cause_its_own_resubmission(node: Node) -> None:
    with pytest.raises(redis.ResponseError, match="CROSSSHARD"):
        node.client.eval("redis.call('INCR', KEYS[1]) return {err=ARGV[1]}", 1, node.b, NEEDS_COORDINATOR)
    assert node.client.get(node.b) == "1"


def test_an_endless_script_releases_the_other_shards_and_can_be_killed(node: Node) -> None:
    endless = node.send(["EVAL", SET_ALL + ENDLESS, 0, node.a, node.b])
    assert not node.wait_for(Outcome).is_committed
    assert node.client.incr(node.b) == 1
    node.client.script_kill()
    assert "killed" in str(endless.reply())
    assert node.client.mget(node.a, node.b) == [None, "1"]


@pytest.mark.slow
def test_a_script_may_hold_shards_beyond_the_cluster_timeout_while_it_makes_progress(node: Node) -> None:
    script = "for _ = 1, tonumber(ARGV[2]) do redis.call('INCR', ARGV[1]) end return redis.call('GET', ARGV[1])"
    client = node.send(["EVAL", script, 0, node.b, 250])
    assert not client.socket.wait(1.5 * node.core.handles[0].batcher.timeout_s)
    assert client.reply() == b"250"
    client.send(["EVAL", script, 0, node.b, 10**9])
    assert not client.socket.wait(RESERVATION_S_MAX)
    assert "held several shards" in str(client.reply())
    assert node.client.get(node.b) == "250"


def test_a_shard_abandons_an_open_round_whose_coordinator_is_silent(node: Node) -> None:
    node.drops = lambda message: isinstance(message, CoordinatorAlive | Outcome)
    endless = node.send(["EVAL", SET_ALL + ENDLESS, 0, node.b])
    node.wait_for(Executed)
    assert node.client.incr(node.b) == 1
    node.client.script_kill()
    assert isinstance(endless.reply(), Exception)
