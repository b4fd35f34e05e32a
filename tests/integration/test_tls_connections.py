"""The end of a TLS connection, the memory of an idle one, and HTTPS on the metrics port."""

from __future__ import annotations

import socket
import ssl
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from itertools import product
from typing import Any
from urllib.request import urlopen

import pytest

from respkv.resp.encoder import encode
from tests.support.certificates import Authority
from tests.support.clock import LONG_S
from tests.support.cluster import TLS_PORT_OFFSET, NodeProcess, free_ports, wait_until
from tests.support.running import stable_cluster

MIB = 1 << 20
PAGE = bytes(range(256)) * (MIB // 256)
VERSIONS = pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3], ids=["1.2", "1.3"])


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    directory = tmp_path_factory.mktemp("tls")
    options = Authority(directory).node_options() | {"TLS_AUTH_CLIENTS": "no", "METRICS_PORT": str(free_ports(1))}
    with stable_cluster(directory, 1, 1, start=False, **options) as cluster:
        found = cluster["n1"]
        found.options["TLS_PORT"] = str(found.port + TLS_PORT_OFFSET)
        cluster.start()
        found.call("SET", "page", PAGE)
        yield found


class Client(ExitStack):
    """A TLS client that can close its side and go on reading, which an `SSLSocket` cannot."""

    def __init__(self, node: NodeProcess, version: ssl.TLSVersion = ssl.TLSVersion.TLSv1_3) -> None:
        super().__init__()
        context = ssl.create_default_context(cafile=node.options["TLS_CA_CERT_FILE"])
        context.maximum_version = version
        self.sock = self.enter_context(socket.create_connection((node.host, node.port + TLS_PORT_OFFSET), LONG_S))
        self.incoming, self.outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.tls = context.wrap_bio(self.incoming, self.outgoing, server_hostname=node.host)
        self._retry(self.tls.do_handshake)

    def _retry(self, call: Callable[[], Any]) -> Any:
        while True:
            with suppress(ssl.SSLWantReadError):
                return call()
            if self.outgoing.pending:
                self.sock.sendall(self.outgoing.read())
            received = self.sock.recv(MIB)
            assert received, "the connection has ended without a closure alert"
            self.incoming.write(received)

    def encrypt(self, *commands: list[bytes]) -> bytes:
        self.tls.write(b"".join(encode(command, 2) for command in commands))
        return self.outgoing.read()

    def closure_alert(self) -> bytes:
        with suppress(ssl.SSLWantReadError):
            self.tls.unwrap()
        return self.outgoing.read()

    def read(self, size: int = 1 << 30) -> bytes:
        """Returns `size` bytes, or fewer if the node's closure alert comes first."""
        data = bytearray()
        with suppress(ssl.SSLZeroReturnError):
            while len(data) < size and (record := self._retry(partial(self.tls.read, 1 << 14))):
                data += record
        return bytes(data)


PIPELINES = {
    "write": [([b"SET", b"key", b"1"], b"+OK\r\n")],
    "large request without a wait": [([b"EXISTS", b"k" * 50_000], b":0\r\n")],
    "long": [([b"SET", b"count", b"0"], b"+OK\r\n")]
    + [([b"INCR", b"count"], b":%d\r\n" % count) for count in range(1, 15_000)],
    "large": [([b"SET", b"copy", PAGE], b"+OK\r\n"), *[([b"GET", b"copy"], encode(PAGE, 2))] * 12],
}


@VERSIONS
@pytest.mark.parametrize("ending", ["alert", "alert and FIN", "FIN"])
@pytest.mark.parametrize("name", PIPELINES)
def test_a_client_that_half_closes_gets_every_reply(node, name, ending, version) -> None:
    commands, replies = zip(*PIPELINES[name], strict=True)
    with Client(node, version) as client, ThreadPoolExecutor(1) as sender:
        data = client.encrypt(*commands) + (client.closure_alert() if "alert" in ending else b"")

        def send() -> None:
            client.sock.sendall(data)
            if "FIN" in ending:
                client.sock.shutdown(socket.SHUT_WR)

        sending = sender.submit(send)
        is_complete = client.read() == b"".join(replies)
        sending.result()
        assert is_complete


@VERSIONS
def test_a_closure_alert_after_quit_discards_no_reply(node, version) -> None:
    with Client(node, version) as client:
        client.sock.sendall(client.encrypt([b"GET", b"page"], [b"SET", b"quitting", version.name.encode()], [b"QUIT"]))
        wait_until(lambda: node.call("GET", "quitting") == version.name.encode(), "the commands have run")
        client.sock.sendall(client.closure_alert())
        is_complete = client.read() == encode(PAGE, 2) + b"+OK\r\n+OK\r\n"
        assert is_complete


def test_a_blocked_client_that_half_closes_takes_no_element(node) -> None:
    with Client(node) as client:
        client.sock.sendall(client.encrypt([b"PING"], [b"BLPOP", b"jobs", b"0"]) + client.closure_alert())
        assert client.read() == b"+PONG\r\n"
    node.call("RPUSH", "jobs", "job")
    assert node.call("LLEN", "jobs") == 1


def test_a_corrupt_record_ends_only_its_connection(node) -> None:
    with Client(node) as client:
        data = client.encrypt([b"SET", b"corrupt", b"1"])
        client.sock.sendall(data[:-1] + bytes([data[-1] ^ 1]))
        with suppress(ConnectionResetError):
            while client.sock.recv(MIB):
                pass
    assert node.call("EXISTS", "corrupt") == 0
    assert "Traceback" not in node.log()


@pytest.mark.slow
def test_idle_connections_keep_no_buffers_of_large_requests_and_replies(node) -> None:
    count, reply = 60, encode(PAGE, 2)
    with ExitStack() as clients:
        before = int(node.info()["used_memory"])
        for _ in range(count):
            client = clients.enter_context(Client(node))
            client.sock.sendall(client.encrypt([b"ECHO", PAGE]))
            assert len(client.read(len(reply))) == len(reply)
        assert int(node.info()["used_memory"]) - before < count * MIB // 4


def test_the_metrics_port_also_serves_https_with_the_nodes_certificate(node) -> None:
    context = ssl.create_default_context(cafile=node.options["TLS_CA_CERT_FILE"])
    for scheme, path in product(("http", "https"), ("overview", "metrics", "healthz")):
        with urlopen(
            f"{scheme}://{node.host}:{node.options['METRICS_PORT']}/{path}", None, LONG_S, context=context
        ) as got:
            assert got.status == 200
