"""Tests that reads continue and the shard keeps its leader while a slow command runs."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pytest
import redis

from respkv.constants.tunables import Tunables
from tests.support.cluster import SHORT_TRANSFER_BACKOFF, TestCluster, wait_until
from tests.support.running import stable_cluster

pytestmark = pytest.mark.slow

LOOP = "redis.call('SET', KEYS[1], 'script') while true do end"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TestCluster]:
    with stable_cluster(
        tmp_path_factory.mktemp("long"), nodes=3, shards=1, tunables=Tunables(**SHORT_TRANSFER_BACKOFF)
    ) as cluster:
        yield cluster


@pytest.fixture(params=["the leader", "another node"])
def client(cluster: TestCluster, request: pytest.FixtureRequest) -> Iterator[redis.Redis]:
    cluster.wait_preferred_leaders()  # the previous test may have transferred leadership
    leader = cluster.leader(0)
    node = leader if request.param == "the leader" else next(node for node in cluster.nodes if node is not leader)
    client = node.client()
    client.flushall()
    for each in cluster.nodes:
        each.client().config_set("busy-reply-threshold", 60_000)
    yield client
    with contextlib.suppress(redis.ResponseError):  # kills any script left by a failed test
        client.script_kill()


@pytest.fixture
def pool() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor() as pool:
        yield pool


def running(client: redis.Redis) -> Any:
    """Returns the running script as reported by FUNCTION STATS, or None."""
    _, script, *_ = client.execute_command("FUNCTION STATS")
    return None if script is None else dict(zip(script[::2], script[1::2], strict=True))


def port_of(client: redis.Redis) -> int:
    return client.connection_pool.connection_kwargs["port"]


def start_script(client: redis.Redis, pool: ThreadPoolExecutor, run: Callable[[], Any]) -> Future[Any]:
    future = pool.submit(run)
    wait_until(lambda: running(client) is not None, "a script that runs")
    return future


def test_reads_during_a_script_see_the_state_before_it(client: redis.Redis, pool: ThreadPoolExecutor) -> None:
    client.set("a", "before")
    client.rpush("list", "before")
    script = start_script(client, pool, lambda: client.eval("redis.call('RPUSH', 'list', 'x') " + LOOP, 1, "a"))
    assert client.get("a") == b"before"
    assert client.lrange("list", 0, -1) == [b"before"]
    assert client.dbsize() == 2
    assert client.eval_ro("return redis.call('GET', KEYS[1])", 1, "a") == b"before"
    stats = running(client)
    assert stats[b"command"][0] == b"EVALSHA"
    assert stats[b"command"][2:] == [b"1", b"a"]
    write = pool.submit(client.set, "b", "1")
    time.sleep(0.5)
    assert not write.done()
    client.script_kill()
    with pytest.raises(redis.ResponseError, match="killed by user with SCRIPT KILL"):
        script.result(60)
    assert write.result(60)
    assert client.mget("a", "b") == [b"before", b"1"]


def test_writes_get_busy_after_the_time_limit(
    cluster: TestCluster, client: redis.Redis, pool: ThreadPoolExecutor
) -> None:
    for node in cluster.nodes:
        node.client().config_set("lua-time-limit", 300)
    with pytest.raises(redis.ResponseError, match="NOTBUSY"):
        client.script_kill()
    transactions = [node.connect() for node in cluster.nodes]
    for transaction in transactions:
        transaction.sendall(b"MULTI\r\nSET b 1\r\n")
    script = start_script(client, pool, lambda: client.eval(LOOP, 1, "a"))
    with pytest.raises(redis.ResponseError, match="BUSY Redis is busy running a script"):
        client.set("b", "1")
    for transaction in transactions:
        transaction.sendall(b"SET b 2\r\nEXEC\r\n")
        with transaction, transaction.makefile("rb") as replies:
            found = [replies.readline() for _ in range(4)]
        assert found[:2] == [b"+OK\r\n", b"+QUEUED\r\n"]
        assert found[3].startswith(b"-EXECABORT Transaction discarded because of: BUSY Redis is busy")
    assert client.get("b") is None
    with pytest.raises(redis.ResponseError, match="You can only call SCRIPT KILL"):
        client.function_kill()
    client.script_kill()
    with pytest.raises(redis.ResponseError):
        script.result(60)
    assert client.set("b", "1")


def test_scripts_pipelined_after_a_slow_script_run_in_order(cluster: TestCluster, client: redis.Redis) -> None:
    for node in cluster.nodes:
        node.client().config_set("lua-time-limit", 50)
    pipe = client.pipeline(transaction=False)
    pipe.eval("local n = 0 for i = 1, 5e7 do n = n + 1 end return redis.call('INCR', KEYS[1])", 1, "a")
    for _ in range(3):
        pipe.eval("return redis.call('INCR', KEYS[1])", 1, "a")
    assert pipe.execute() == [1, 2, 3, 4]


def test_only_function_kill_stops_a_function(client: redis.Redis, pool: ThreadPoolExecutor) -> None:
    client.function_load("#!lua name=lib\nredis.register_function('f', function() while true do end end)", replace=True)
    function = start_script(client, pool, lambda: client.fcall("f", 0))
    assert running(client)[b"name"] == b"f"
    with pytest.raises(redis.ResponseError, match="You can only call FUNCTION KILL"):
        client.script_kill()
    client.function_kill()
    with pytest.raises(redis.ResponseError, match="killed by user with FUNCTION KILL"):
        function.result(60)


@pytest.mark.sample(1)
def test_a_script_of_several_seconds_completes_without_a_leader_change(
    cluster: TestCluster, client: redis.Redis
) -> None:
    term = cluster.leader(0)
    script = """
        local began = redis.call('TIME')[1]
        repeat for _ = 1, 3e7 do end until redis.call('TIME')[1] - began > 4
        return redis.call('INCR', KEYS[1])"""
    assert client.eval(script, 1, "a") == 1
    assert client.get("a") == b"1"
    assert cluster.leader(0) is term


def test_a_script_interrupted_by_failover_runs_once_on_the_new_leader(
    cluster: TestCluster, client: redis.Redis, pool: ThreadPoolExecutor
) -> None:
    """The node that received the script learns before the timeout that the old leader has abandoned it."""
    leader = cluster.leader(0)
    transferee = next(node for node in cluster.nodes if node is not leader and node.port != port_of(client))
    script = "local n = 0 for i = 1, 1e8 do n = n + 1 end return redis.call('INCR', KEYS[1])"
    elections = transferee.log().count("leader_elected")
    reply = start_script(client, pool, lambda: client.eval(script, 1, "a"))
    assert leader.client().execute_command("FAILOVER", "TO", "127.0.0.1", transferee.port)
    assert reply.result(30) == 1
    wait_until(lambda: transferee.log().count("leader_elected") > elections, "the transfer")  # it leads only briefly
