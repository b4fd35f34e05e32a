"""The HTTP server's limit on connections, and HTTPS."""

from __future__ import annotations

import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest
import trustme

from respkv.net.http import IDLE_S, IDLE_WHEN_FULL_S, HttpServer
from tests.support.clock import LONG_S, ManualTime
from tests.support.cluster import wait_until
from tests.support.wire import HOST


class Site:
    """A server for two connections. `/slow` responds once `may_respond` is set."""

    def __init__(self, stack: ExitStack) -> None:
        self.time = ManualTime()
        self.has_begun, self.may_respond = threading.Event(), threading.Event()
        self.tls: ssl.SSLContext | None = None
        self._stack = stack
        self._server = stack.enter_context(
            HttpServer([socket.create_server((HOST, 0))], self._app, lambda: 2, self.time.clock, lambda: self.tls)
        )
        threading.Thread(target=self._server.serve_forever, args=(0.01,), daemon=True).start()
        stack.callback(self._server.shutdown)

    def _app(self, environ: dict[str, Any], start: Callable[..., Any]) -> list[bytes]:
        if environ["PATH_INFO"] == "/slow":
            self.has_begun.set()
            self.may_respond.wait(LONG_S)
        start("200 OK", [])
        return [f"{environ['HTTPS']} {environ['SERVER_ADDR']} done".encode()]

    def connect(self, request: bytes = b"") -> socket.socket:
        connection = self._stack.enter_context(socket.create_connection((HOST, self._server.server_port), LONG_S))
        connection.sendall(request)
        return connection

    def wait_for_idle_connection(self) -> None:
        wait_until(lambda: self._server._idle_since)


def response(connection: socket.socket) -> bytes:
    with connection.makefile("rb") as file:
        return file.read()


@pytest.fixture
def site(capfd: pytest.CaptureFixture[str]) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(stack)
    assert not capfd.readouterr().err


@pytest.mark.parametrize("sent", [b"", b"GET / HT", b"GET / HTTP/1.0\r\nHost"])
def test_a_new_request_displaces_an_idle_connection_but_not_a_running_request(site: Site, sent: bytes) -> None:
    running = site.connect(b"GET /slow HTTP/1.0\r\n\r\n")
    assert site.has_begun.wait(LONG_S)
    idle = site.connect(sent)
    site.wait_for_idle_connection()
    site.time.advance(2 * IDLE_WHEN_FULL_S)
    assert response(site.connect(b"GET / HTTP/1.0\r\n\r\n")).endswith(b"done")
    assert response(idle) == b""
    site.may_respond.set()
    assert response(running).endswith(b"done")


def test_an_idle_connection_times_out(site: Site) -> None:
    idle = site.connect()
    site.wait_for_idle_connection()
    site.time.advance(IDLE_S + 1)
    assert response(idle) == b""


def test_https_shares_the_port_and_its_limits(site: Site) -> None:
    authority, dials = trustme.CA(), ssl.create_default_context()
    site.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert(HOST).configure_cert(site.tls)
    authority.configure_trust(dials)
    assert response(site.connect(b"GET / HTTP/1.0\r\n\r\n")).endswith(f"off {HOST} done".encode())
    with dials.wrap_socket(site.connect(), server_hostname=HOST) as secure:
        secure.sendall(b"GET / HTTP/1.0\r\n\r\n")
        assert response(secure).endswith(f"on {HOST} done".encode())
    with dials.wrap_socket(site.connect(), server_hostname=HOST) as idle:
        site.time.advance(IDLE_S)
        assert response(idle) == b""
    wait_until(lambda: not site._server._open_count and not site._server._idle_since)
