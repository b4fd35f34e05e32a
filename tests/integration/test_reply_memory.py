"""Every route by which a reply is produced respects the node's limit on undelivered replies."""

from __future__ import annotations

import re
import select
import socket
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from respkv.resp.encoder import encode_commands
from tests.support.cluster import STABLE_LEADERS, TestCluster, running_cluster, wait_until

LIMIT_BYTES = 40 << 20
MGET = [b"MGET", *[b"value"] * 16]
WRITE = b"redis.call('incr', 'n') return redis.call('get', 'value'):rep(16)"
REQUESTS = {
    "batched read": [MGET],
    "general read": [[b"EVAL_RO", b"return redis.call('get', 'value'):rep(16)", b"0"]],
    "large GET": [[b"GET", b"large"]],
    "write": [[b"EVAL", WRITE, b"1", b"n"]],
    "transaction": [[b"MULTI"], MGET, [b"EXEC"]],
    "read after a write": [[b"INCR", b"n"], MGET],
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TestCluster]:
    constants = {"respkv.server.clients.reply_memory.LIMIT_BYTES": LIMIT_BYTES}
    directory = tmp_path_factory.mktemp("replies")
    with running_cluster(directory, 2, 1, replicas=1, constants=constants, **STABLE_LEADERS) as cluster:
        for key, size in (("value", 1 << 20), ("large", 16 << 20)):
            cluster.leader(0).call("SET", key, bytes(size), timeout_s=60)
        yield cluster


def is_answered(client: socket.socket) -> bool:
    """Whether a client has an error, the start of a large reply, or a closed connection. Reads nothing."""
    readable = select.poll()  # unlike `select`, it takes descriptors above 1023
    readable.register(client, select.POLLIN)
    if not readable.poll(0):
        return False
    try:
        data = client.recv(1000, socket.MSG_PEEK)
    except ConnectionError:
        return True
    assert not re.search(rb"-(CLUSTERDOWN|TIMEOUT)", data), data
    is_closed = client.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) != b"\x01"
    return is_closed or len(data) == 1000 or b"-ERR pending replies" in data


@pytest.mark.parametrize("request_name", REQUESTS)
@pytest.mark.parametrize("is_forwarded", [False, True], ids=["leader", "forwarded"])
def test_clients_that_do_not_read_hold_a_bounded_total(
    cluster: TestCluster, request_name: str, is_forwarded: bool
) -> None:
    node = next(node for node in cluster.nodes if (node is not cluster.leader(0)) == is_forwarded)

    def output_bytes() -> int:
        with node.client() as client:
            return sum(int(each["omem"]) for each in client.client_list())

    wait_until(lambda: not output_bytes())
    with ExitStack() as stack:
        clients = [stack.enter_context(node.connect()) for _ in range(8)]
        for client in clients:
            client.sendall(encode_commands(REQUESTS[request_name]))
        wait_until(lambda: all(map(is_answered, clients)))
        assert 0 < output_bytes() <= LIMIT_BYTES * 5 // 4
