"""Runs HAProxy with conf/haproxy.cfg."""

from __future__ import annotations

import os
import re
import shutil
import socket
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from tests.support.cluster import REPLY_S, ROOT, NodeProcess, free_ports, wait_until


class Proxy(NamedTuple):
    port: int
    log: Path
    client_options: Mapping[str, Any]

    def targets(self) -> set[int]:
        """Opens several connections, without retries, and returns the ports of the nodes that get them."""
        options = {"socket_timeout": REPLY_S, "retry": Retry(NoBackoff(), 0), **self.client_options}
        with ExitStack() as stack:
            clients = [stack.enter_context(redis.Redis("127.0.0.1", self.port, **options)) for _ in range(6)]
            return {client.info("server")["tcp_port"] for client in clients}

    def wait_for_targets(self, *nodes: NodeProcess) -> None:
        ports = {node.port for node in nodes}
        wait_until(lambda: self.targets() == ports, f"new connections go to {[node.name for node in nodes]}")


@contextmanager
def running_haproxy(
    directory: Path, ports: Sequence[int], edits: Mapping[str, str] | None = None, **client_options: Any
) -> Iterator[Proxy]:
    """Runs HAProxy in front of three ports, or skips the test. `edits` replace parts of its configuration."""
    program = shutil.which("haproxy", path=os.environ["PATH"] + ":/usr/sbin")
    if program is None:
        pytest.skip("needs haproxy")
    proxy = Proxy(free_ports(1), directory / "haproxy.log", client_options)
    actual = dict(zip(("6379", "7001", "7002", "7003"), (proxy.port, *ports), strict=True))
    text = re.sub(r":(\d+)", lambda match: f":{actual[match[1]]}", (ROOT / "conf/haproxy.cfg").read_text())
    for old, new in (edits or {}).items():
        text = text.replace(old, new)
    (directory / "haproxy.cfg").write_text(text)
    with proxy.log.open("wb") as log:
        process = subprocess.Popen([program, "-db", "-n", "400", "-f", directory / "haproxy.cfg"], stderr=log)
    try:
        wait_until(lambda: socket.create_connection(("127.0.0.1", proxy.port)).close() is None, "haproxy listens")
        yield proxy
    finally:
        process.kill()
        process.wait()
