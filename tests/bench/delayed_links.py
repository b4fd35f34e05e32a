"""Delays the links between the servers of one machine, as a network between zones does. It needs no privileges.

The servers listen on `HOST`, and address each other at `DELAYED_HOST`, where a relay process listens on the same ports.

    python -m tests.bench.delayed_links DELAY_MS PORT...
"""

import asyncio
import selectors
import signal
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from tests.bench.processes import last_line, running, wait_until_ready
from tests.bench.wire import HOST
from tests.support.cluster import ROOT

DELAYED_HOST = "127.0.0.2"
READ_BYTES = 1 << 18


@contextmanager
def delaying(directory: Path, delay_ms: float, ports: Iterable[int]) -> Iterator[str]:
    """Yields the host at which each direction of a connection to `ports` is delayed. That is `HOST` without a delay."""
    if not delay_ms:
        yield HOST
        return
    command, log = [sys.executable, "-m", __name__, str(delay_ms), *map(str, ports)], directory / "relay.log"
    with running(command, ROOT, log, signal.SIGKILL) as process:
        wait_until_ready(process, log, lambda: None if last_line(log) == "listening" else "the relay is starting")
        yield DELAYED_HOST


async def _copy(source: asyncio.StreamReader, target: asyncio.StreamWriter, delay_s: float) -> None:
    def write(data: bytes) -> None:
        if not target.is_closing():
            target.write(data)

    call_later = asyncio.get_running_loop().call_later
    with suppress(OSError):
        while data := await source.read(READ_BYTES):
            call_later(delay_s, write, data)
    call_later(delay_s, target.close)


async def _relay(port: int, delay_s: float, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    try:
        server_reader, server_writer = await asyncio.open_connection(HOST, port)
    except OSError:  # the server is still starting, and its peer will dial again
        writer.close()
        return
    await asyncio.gather(_copy(reader, server_writer, delay_s), _copy(server_reader, writer, delay_s))


async def _serve(delay_s: float, ports: Iterable[int]) -> None:
    servers = [await asyncio.start_server(partial(_relay, port, delay_s), DELAYED_HOST, port) for port in ports]
    print("listening", flush=True)
    await asyncio.gather(*(server.serve_forever() for server in servers))


if __name__ == "__main__":
    # The timeouts of epoll are whole milliseconds.
    with asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(selectors.SelectSelector())) as runner:
        runner.run(_serve(float(sys.argv[1]) / 1000, map(int, sys.argv[2:])))
