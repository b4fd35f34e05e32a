"""Benchmarks one node with many keys that have a TTL: its longest pause, its restart time and its memory per key.

    python -m tests.bench.expiry --keys 7000000 [--hash-tag] [--code OTHER_CHECKOUT]

A pause is the round trip of a PING, which includes one pipeline of the load. It is given in wall time and in the CPU
time that the node's event loop used meanwhile; only the latter is meaningful on a busy machine. Needs Linux.
"""

from __future__ import annotations

import argparse
import random
import socket
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import hiredis

from tests.bench.maintenance import private_bytes
from tests.bench.peers import REPOSITORY, Target, start_respkv_single
from tests.bench.processes import cpu_seconds
from tests.bench.wire import HOST, ask

PIPELINE_COMMANDS = 500
TIMEOUT_S = 120.0
DAY_S = 86_400


def pipelines(keys: int, prefix: bytes) -> Iterator[list[bytes]]:
    """Yields SETs of 20-byte keys whose TTLs are spread over a day."""
    rng = random.Random(1)
    for start in range(0, keys, PIPELINE_COMMANDS):
        yield [
            hiredis.pack_command((b"SET", b"%b%014d" % (prefix, key), b"12345678", b"EX", DAY_S + rng.randrange(DAY_S)))
            for key in range(start, min(keys, start + PIPELINE_COMMANDS))
        ]


def load(port: int, keys: int, prefix: bytes) -> None:
    with socket.create_connection((HOST, port), TIMEOUT_S) as sock, sock.makefile("rb") as replies:
        for commands in pipelines(keys, prefix):
            sock.sendall(b"".join(commands))
            received = replies.read(5 * len(commands))
            assert received == b"+OK\r\n" * len(commands), received[:200]


def inspect(port: int) -> None:
    """Sends the commands that look at the whole keyspace."""
    for command in ("INFO", "DBSIZE", "RANDOMKEY") * 5:
        ask(port, command, timeout_s=TIMEOUT_S)


def flush(port: int) -> None:
    """Flushes one of two databases, and leaves time to free its memory."""
    ask(port, "COPY", str(ask(port, "RANDOMKEY")), "copy", "DB", "1")
    ask(port, "FLUSHDB", timeout_s=TIMEOUT_S)
    time.sleep(10)


def report_pauses(name: str, node: Target, work: Callable[[], None]) -> None:
    """Prints the longest PING round trip while `work` runs."""
    schedstat = Path(f"/proc/{node.processes[0]}/schedstat")  # starts with the main thread's CPU time in ns
    wall_s = cpu_s = 0.0
    with ThreadPoolExecutor(1) as pool, socket.create_connection((HOST, node.port), TIMEOUT_S) as sock:
        running, cpu_before_s = pool.submit(work), cpu_seconds(node.processes)
        while not running.done():
            sent_at, sent_cpu_ns = time.perf_counter(), int(schedstat.read_text().split()[0])
            sock.sendall(b"PING\r\n")
            sock.recv(64)
            wall_s = max(wall_s, time.perf_counter() - sent_at)
            cpu_s = max(cpu_s, (int(schedstat.read_text().split()[0]) - sent_cpu_ns) / 1e9)
            time.sleep(0.002)
        running.result()
    total_s = cpu_seconds(node.processes) - cpu_before_s
    print(f"{name}: longest pause {wall_s * 1000:.0f} ms, {cpu_s * 1000:.0f} ms of CPU; {total_s:.1f} s of CPU in all")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--hash-tag", action="store_true", help="put all keys into one slot")
    parser.add_argument("--code", type=Path, default=REPOSITORY, help="the checkout to measure")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        start = partial(
            start_respkv_single, Path(directory), appendfsync="no", code=options.code, JOURNAL_KEEP_BYTES="1mb"
        )
        with start() as node:
            empty_bytes = private_bytes(node)
            prefix = b"{tag}:" if options.hash_tag else b"plain:"
            report_pauses("load", node, partial(load, node.port, options.keys, prefix))
        started_at = time.monotonic()
        with start() as node:
            print(f"restart: {time.monotonic() - started_at:.1f} s, {cpu_seconds(node.processes):.1f} s of CPU")
            assert ask(node.port, "DBSIZE", timeout_s=TIMEOUT_S) == options.keys
            print(f"memory: {(private_bytes(node) - empty_bytes) / options.keys:.0f} bytes per key of 20 bytes")
            report_pauses("INFO, DBSIZE, RANDOMKEY", node, partial(inspect, node.port))
            report_pauses("FLUSHDB", node, partial(flush, node.port))


if __name__ == "__main__":
    main()
