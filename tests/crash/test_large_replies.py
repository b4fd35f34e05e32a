"""Requests for more than the reply size limit get an error, on a leader and through a follower, and no node exits.

The nodes have 3 GB of address space each.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.cluster import TestCluster, running_cluster
from tests.support.wire import Wire

pytestmark = [pytest.mark.campaign, pytest.mark.skipif(sys.platform != "linux", reason="prlimit is specific to Linux")]

VALUE = b"v" * (1 << 20)
OPTIONS: dict[str, Any] = {
    "CLUSTER_TIMEOUT_MS": "60000",
    "ELECTION_TIMEOUT_MS": "3000",
    "CLUSTER_FOLLOW_CLIENTS": "no",
}
TOO_LARGE = "ERR reply exceeds maximum allowed size (513 MiB)"
BACKLOG_FULL = "ERR pending replies exceed maximum allowed size for this client (513 MiB)"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TestCluster]:
    directory = tmp_path_factory.mktemp("replies")
    with running_cluster(directory, shards=2, start=False, **OPTIONS) as cluster:
        for node in cluster.nodes:
            node.prefix = ["prlimit", f"--as={3 << 30}"]
        cluster.start()
        yield cluster
        assert len(cluster.running) == len(cluster.nodes)


@pytest.fixture(params=["leader", "follower"])
def wire(cluster: TestCluster, request: pytest.FixtureRequest) -> Iterator[Wire]:
    """A connection to the leader or a follower of the shard of the hash tag `{t}`."""
    cluster.wait_ready()
    shard = cluster.shard_of("{t}")
    node = cluster.leader(shard) if request.param == "leader" else cluster.followers(shard)[0]
    with Wire(node.port) as wire:
        wire([b"SADD", b"{t}set", VALUE])
        wire([b"HSET", b"{t}hash", b"f", VALUE])
        yield wire


def replies_to(wire: Wire, *commands: str) -> list[Any]:
    wire.send(*commands)
    return [wire.reply() for _ in commands]


def test_an_oversized_reply_to_one_command_is_an_error(wire: Wire) -> None:
    for command in (
        "SRANDMEMBER {t}set -1000000",
        "HMGET {t}hash" + " f" * 10_000,
        "HGETEX {t}hash EX 100 FIELDS 10000" + " f" * 10_000,
        "COMMAND INFO" + " xinfo" * 600_000,
    ):
        assert str(wire(command)).startswith(TOO_LARGE), command[:30]
    assert wire("HTTL {t}hash FIELDS 1 f") == [-1]
    assert TOO_LARGE in str(wire("EVAL return(redis.call('srandmember',KEYS[1],-1000000)) 1 {t}set"))


def test_a_transaction_with_an_oversized_reply_is_not_applied(wire: Wire) -> None:
    *_, reply = replies_to(wire, "MULTI", "HDEL {t}hash f", *["SRANDMEMBER {t}set -500"] * 20, "EXEC")
    assert str(reply).startswith(TOO_LARGE)
    assert wire("HEXISTS {t}hash f") == 1


def test_an_oversized_cross_shard_reply_is_an_error(cluster: TestCluster) -> None:
    """Each shard's part is below the limit."""
    first, second = (cluster.keys_of_shard(shard, 1)[0] for shard in (0, 1))
    with Wire(cluster.leader(0).port) as wire:
        for key in (first, second):
            wire([b"SET", key.encode(), VALUE])
        assert str(wire("MGET" + f" {first}" * 510 + f" {second}" * 10)).startswith(TOO_LARGE)


def test_a_pipeline_after_a_write_loses_nothing(wire: Wire) -> None:
    wire("DEL {t}list")
    reads = ["SRANDMEMBER {t}set -20", *["SRANDMEMBER {t}set -500"] * 3]
    pushed, first, *others, popped = replies_to(wire, "RPUSH {t}list a", *reads, "LPOP {t}list")
    assert (pushed, first) == (1, [VALUE] * 20)
    assert all(len(reply) == 500 if type(reply) is list else str(reply).startswith(BACKLOG_FULL) for reply in others)
    assert wire("LLEN {t}list") == (0 if popped == b"a" else 1)


def test_a_pipeline_of_reads_may_exceed_the_limit(wire: Wire) -> None:
    wire.send(*["HGET {t}hash f"] * 550)
    assert all(wire.reply() == VALUE for _ in range(550))


@pytest.mark.parametrize("counter", ["{t}counter", "counter"])
def test_a_pipeline_of_writes_and_reads_may_exceed_the_limit(wire: Wire, counter: str) -> None:
    wire([b"SET", b"{t}string", VALUE * 4])
    wire.send(*(command for number in range(150) for command in (f"SET {counter} {number}", "GET {t}string")))
    assert all((wire.reply(), wire.reply()) == (b"OK", VALUE * 4) for _ in range(150))
