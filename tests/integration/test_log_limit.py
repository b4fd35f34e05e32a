"""A client cannot fill a node's log by repeating a request."""

from __future__ import annotations

import socket
import time
from collections import Counter

import pytest

from respkv.reporting.log import BURST, EVENTS_PER_S
from tests.support.cluster import START_S, NodeProcess, free_ports, wait_until


@pytest.mark.slow
def test_repeated_requests_are_logged_at_a_limited_rate(tmp_path):
    node = NodeProcess(tmp_path, "n1", free_ports(1), {})
    node.arguments = [f"--dir={tmp_path / 'data'}", f"--port={node.port}", "--journal-segment-bytes=4mb"]
    node.start()
    try:
        wait_until(lambda: node.call("DBSIZE") == 0, "the node serves")
        began_at = time.monotonic()
        for _ in range(50):
            with socket.create_connection(("127.0.0.1", node.port), START_S) as link:
                link.sendall(b"POST / HTTP/1.1\r\n")
                assert link.recv(1) == b""
        node.call("EVAL", "for i = 1, 300 do redis.log(redis.LOG_WARNING, i) redis.call('FLUSHDB') end", "0")
        assert node.stop() == 0
        refill = (time.monotonic() - began_at) * EVENTS_PER_S
    finally:
        node.kill()
    words = Counter(node.log().split())
    for event, burst in (("cross_protocol_scripting", 1), ("script_says", BURST), ("flush", BURST)):
        assert burst <= words[event] <= burst + refill, event
