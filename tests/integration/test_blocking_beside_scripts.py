"""Tests blocking commands that time out while a script keeps their shard busy."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from respkv import errors
from respkv.reply import RespError
from respkv.shard.protocol.blocking import WAITING
from tests.support.cluster import TestCluster, wait_until
from tests.support.running import Wire, stable_cluster
from tests.unit.shard.test_forwarded_blocking import BRPOP, Follower

BLOCKING = [
    "BLPOP list 0",
    "BRPOP list 0",
    "BLMPOP 0 1 list LEFT",
    "BLMOVE list target LEFT RIGHT 0",
    "BRPOPLPUSH list target 0",
    "BZPOPMIN zset 0",
    "BZPOPMAX zset 0",
    "BZMPOP 0 1 zset MIN",
    "XREAD BLOCK 0 STREAMS stream $",
    "XREADGROUP GROUP group consumer BLOCK 0 STREAMS stream >",
]
BUSY = RespError("BUSY Redis is busy running a script.")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TestCluster]:
    with stable_cluster(tmp_path_factory.mktemp("busy"), shards=1, BUSY_REPLY_THRESHOLD="100") as cluster:
        yield cluster


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_blocking_commands_time_out_with_nil(cluster: TestCluster, role: str) -> None:
    """CLIENT UNBLOCK takes the same path as the timeout, at a moment that the test controls."""
    node = cluster.leader(0) if role == "leader" else cluster.followers(0)[0]
    with ExitStack() as stack:
        control, script, *workers = (stack.enter_context(Wire(node.port)) for _ in range(2 + len(BLOCKING)))
        control("FLUSHALL")
        control("XGROUP CREATE stream group $ MKSTREAM")
        ids = [worker("CLIENT ID") for worker in workers]
        for worker, command in zip(workers, BLOCKING, strict=True):
            worker.send(command)
        wait_until(lambda: int(node.info()["blocked_clients"]) == len(workers), "blocked clients")
        control("SET barrier 1")  # the leader has now seen the blocking commands
        script.send([b"EVAL", b"redis.call('RPUSH', 'list', 'rolled back') while true do end", b"0"])
        wait_until(lambda: node.client().function_stats()[1], "a running script")
        wait_until(lambda: str(control("SET barrier 1")).startswith("BUSY"), "a busy script")
        assert [control(f"CLIENT UNBLOCK {each} TIMEOUT") for each in ids] == [1] * len(ids)
        for _ in range(2):  # these are rejected no earlier than the cancellations
            assert str(control("SET barrier 1")).startswith("BUSY")
        time.sleep(0.3)  # the leader rejects its own queued commands periodically
        assert control("SCRIPT KILL") == b"OK"
        assert [worker.reply() for worker in workers] == [None] * len(workers)
        wait_until(lambda: control("RPUSH list kept") == 1, "a write")
        assert control("LRANGE list 0 -1") == [b"kept"]


def waiting_client(follower: Follower) -> Any:
    client = follower.blocked.block(None, 0, BRPOP, follower.replies.append)
    follower.seal().applied([[WAITING, 1, *BRPOP]])
    return client


def test_a_client_gets_an_element_pushed_by_a_busy_script_before_its_timeout() -> None:
    follower = Follower()
    client = waiting_client(follower)
    follower.blocked.give_up(client, None)
    follower.seal().fail(BUSY)
    follower.blocked.served(client.number, [b"jobs", b"job"])
    follower.seal().applied([[[b"jobs", b"job"]]])
    assert follower.replies == [[b"jobs", b"job"]]
    assert not follower.callers


@pytest.mark.parametrize(("error", "retries"), [(BUSY, True), (errors.cluster_down(), True), (errors.timeout(), False)])
def test_restoring_an_element_is_retried_only_if_it_was_not_applied(error: RespError, retries: bool) -> None:
    follower = Follower()
    follower.blocked.leave(waiting_client(follower))
    follower.seal().applied([[[b"jobs", b"job"]]])
    follower.seal().fail(error)
    follower.blocked.retry_restores()
    resent = follower.seal().runs[0].commands if follower.callers else []
    assert resent == [[b"RPUSH", b"jobs", b"job"]] * retries
