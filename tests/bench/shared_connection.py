"""A load generator whose clients share one connection, as those of a Node.js process do."""

import socket
import time
from collections import deque
from collections.abc import Sequence

import hiredis

from tests.bench.driver import GRACE_S, Sample
from tests.bench.wire import HOST, ServerError, check


def run(port: int, steps: Sequence[Sequence[str]], clients: int, seconds: float) -> Sample:
    """Each client repeats the operation of `steps` for `seconds`, and awaits each reply. Raises ServerError."""
    packed, reader, latencies_s = [hiredis.pack_command(tuple(step)) for step in steps], hiredis.Reader(), []
    began_at, cpu_s = time.monotonic(), time.thread_time()
    waiting = deque([(0, began_at)] * clients)  # the step in flight, and when its operation began
    try:
        with socket.create_connection((HOST, port), GRACE_S) as sock:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock.sendall(packed[0] * clients)
            while waiting:
                if (reply := reader.gets()) is False:
                    if not (data := sock.recv(1 << 16)):
                        raise ServerError("the server closed the connection")
                    reader.feed(data)
                    continue
                check(reply)
                (step, since), now = waiting.popleft(), time.monotonic()
                if (step := (step + 1) % len(packed)) == 0:
                    latencies_s.append(now - since)
                    since = now
                if step or now < began_at + seconds:
                    waiting.append((step, since))
                    sock.sendall(packed[step])
    except OSError as error:
        raise ServerError(f"the connection to port {port} failed: {error}") from None
    elapsed_s, count = time.monotonic() - began_at, len(latencies_s)
    p50_ms, p99_ms, max_ms = (1000 * sorted(latencies_s)[at] for at in (count // 2, count * 99 // 100, -1))
    return Sample(count / elapsed_s, p50_ms, p99_ms, max_ms, count, elapsed_s, (time.thread_time() - cpu_s) / elapsed_s)
