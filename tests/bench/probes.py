"""Measures the PING latency and the memory of a running node."""

from __future__ import annotations

import re
import socket
import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from tests.bench.peers import Target


@dataclass(frozen=True)
class Latency:
    """PING round trips in milliseconds, and how long they were measured."""

    p50_ms: float
    p99_ms: float
    max_ms: float
    count: int
    seconds: float


def ping(
    port: int, should_stop: Callable[[], bool], seconds: float, gap_s: float = 0.001, poll_s: float = 0.5
) -> Latency:
    """Sends PINGs `gap_s` apart, until the time is up or `should_stop()`, which is called every `poll_s`, is true."""
    taken: list[float] = []
    started = polled_at = time.monotonic()
    with socket.create_connection(("127.0.0.1", port)) as sock:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while time.monotonic() - started < seconds:
            asked = time.perf_counter()
            sock.sendall(b"PING\r\n")
            sock.recv(64)
            taken.append((time.perf_counter() - asked) * 1000)
            time.sleep(gap_s)
            if time.monotonic() - polled_at > poll_s:
                polled_at = time.monotonic()
                if should_stop():
                    break
    taken.sort()
    duration = time.monotonic() - started
    return Latency(statistics.median(taken), taken[int(len(taken) * 0.99)], taken[-1], len(taken), duration)


def private_bytes(node: Target) -> int:
    """Returns resident memory, excluding the page cache of mapped files."""
    status = Path(f"/proc/{node.processes[0]}/status").read_text()
    return 1024 * sum(int(re.findall(rf"{name}:\s+(\d+)", status)[0]) for name in ("RssAnon", "RssShmem"))
