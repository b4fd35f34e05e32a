"""A blocking command does not let a client fill the node's memory with further commands."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.cluster import wait_until
from tests.support.running import Wire, respkv

ECHO = [b"ECHO", bytes(1 << 20)]


def flood(wire: Wire) -> None:
    """Sends 200 MiB, far more than the socket buffers hold."""
    for _ in range(200):
        wire.send(ECHO)


def block(wire: Wire, other: Wire, *behind: str) -> None:
    wire.send("BLPOP jobs 0", *behind)
    wait_until(lambda: "blocked_clients:1" in str(other("INFO clients")))


def test_a_client_that_reads_no_replies_is_paused_again_after_a_blocking_command(tmp_path: Path) -> None:
    with respkv(tmp_path) as port, Wire(port) as wire, Wire(port) as other:
        other([b"SET", b"large", bytes(500_000)])
        block(wire, other, *["GET large"] * 100)
        assert other("RPUSH jobs job") == 1
        assert wire.reply() == [b"jobs", b"job"]
        wire.socket.settimeout(1)
        with pytest.raises(TimeoutError):
            flood(wire)


def test_a_blocked_client_that_exceeds_the_query_buffer_limit_is_disconnected(tmp_path: Path) -> None:
    with respkv(tmp_path, "--client-query-buffer-limit", "2mb") as port, Wire(port) as wire, Wire(port) as other:
        block(wire, other)
        with pytest.raises(ConnectionError):
            flood(wire)
        assert (other("RPUSH jobs job"), other("LLEN jobs")) == (1, 1)
