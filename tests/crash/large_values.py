"""Writes and reads one very large value, beside clients that send small commands to every node."""

from __future__ import annotations

import random
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from tests.support.cluster import NodeProcess, TestCluster

BLOCK_BYTES = 1 << 20
WATCH_S = 0.02
TIMEOUT_S = 120.0


class Content:
    """A value of any size, generated on demand from one random block that is repeated with its index as a prefix."""

    def __init__(self, size: int, seed: int) -> None:
        self.size = size
        self._block = random.Random(seed).randbytes(BLOCK_BYTES)

    def blocks(self) -> Iterator[bytes]:
        for start in range(0, self.size, BLOCK_BYTES):
            yield (start.to_bytes(8, "little") + self._block[8:])[: self.size - start]


def send_set(sock: socket.socket, key: str, content: Content) -> None:
    """Sends SET. Raises AssertionError unless the reply is OK."""
    sock.sendall(b"*3\r\n$3\r\nSET\r\n$%d\r\n%b\r\n$%d\r\n" % (len(key), key.encode(), content.size))
    for block in content.blocks():
        sock.sendall(block)
    sock.sendall(b"\r\n")
    with sock.makefile("rb") as replies:
        answer = replies.readline()
    assert answer == b"+OK\r\n", answer


def check_get(sock: socket.socket, key: str, content: Content) -> None:
    """Sends GET. Raises AssertionError unless the value is `content`."""
    sock.sendall(b"*2\r\n$3\r\nGET\r\n$%d\r\n%b\r\n" % (len(key), key.encode()))
    with sock.makefile("rb", BLOCK_BYTES) as replies:
        head = replies.readline()
        assert head == b"$%d\r\n" % content.size, head[:200]
        for number, block in enumerate(content.blocks()):
            assert replies.read(len(block)) == block, f"block {number} differs"
        assert replies.read(2) == b"\r\n"


@contextmanager
def bystanders(cluster: TestCluster, errors: list[str], shards: list[int]) -> Iterator[None]:
    """Sends small writes to each of `shards`, and PINGs, through every node until the block ends. Collects `errors`."""
    stop = threading.Event()
    threads = []
    for node in cluster.nodes:
        threads.append(threading.Thread(target=_ask, args=(node, "ping", ["PING"], errors, stop)))
        for shard in shards:
            key = cluster.keys_of_shard(shard, 1, f"small-{node.name}-")[0]
            threads.append(
                threading.Thread(target=_ask, args=(node, f"shard {shard}", ["SET", key, "v"], errors, stop))
            )
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join()


def _ask(node: NodeProcess, what: str, command: list[str], errors: list[str], stop: threading.Event) -> None:
    name = f"{what} at {node.name}"
    line = b"*%d\r\n" % len(command) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word.encode()) for word in command)
    try:
        with node.connect(TIMEOUT_S) as sock, sock.makefile("rb") as replies:
            while not stop.is_set():
                sock.sendall(line)
                answer = replies.readline()
                if answer not in {b"+OK\r\n", b"+PONG\r\n"}:
                    errors.append(f"{name}: {answer!r}")
                time.sleep(WATCH_S)
    except OSError as error:
        errors.append(f"{name}: {error}")
