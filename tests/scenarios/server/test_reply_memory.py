"""Every route by which a reply is produced respects the node's limit on undelivered replies."""

from __future__ import annotations

import re
from functools import partial

import pytest

from respkv.constants.tunables import Tunables
from respkv.resp.encoder import encode_commands
from tests.sim.cluster import Sim
from tests.sim.sockets import Socket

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


def is_answered(client: Socket) -> bool:
    """Whether a client has an error, the start of a large reply, or a closed connection. Reads nothing."""
    data = client.unread[:1000]
    assert not re.search(rb"-(CLUSTERDOWN|TIMEOUT)", data), data
    return client.is_closed or len(data) == 1000 or b"-ERR pending replies" in data


@pytest.mark.sample(6)
@pytest.mark.slow
@pytest.mark.parametrize("request_name", REQUESTS)
@pytest.mark.parametrize("name", ["a", "b"], ids=["leader", "forwarded"])
def test_clients_that_do_not_read_hold_a_bounded_total(request_name: str, name: str) -> None:
    with Sim(nodes=2, replicas=1, tunables=Tunables(reply_memory_bytes=LIMIT_BYTES)) as sim:
        key, size = ("large", 16 << 20) if request_name == "large GET" else ("value", 1 << 20)
        sim.client("a").set(key, bytes(size))
        clients = [sim.socket(name) for _ in range(8)]
        for client in clients:
            client.stop_reading()
            client.sendall(encode_commands(REQUESTS[request_name]))
        for client in clients:
            sim.run_until(partial(is_answered, client))
        assert 0 < sum(int(each["omem"]) for each in sim.client(name).client_list()) <= LIMIT_BYTES * 5 // 4
