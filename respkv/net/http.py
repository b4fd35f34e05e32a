"""A threaded WSGI server that listens on several sockets, limits its connections and looks up no names.

Python's HTTP server has one socket, and looks up its own name when it binds, which blocks for as long as a name server
is silent. It also keeps a thread and a descriptor for every idle connection, without a limit.

A connection is *idle* while the server waits for its request, or for the client to read the response. It is closed
after `IDLE_S`, or after `IDLE_WHEN_FULL_S` if a new connection needs its place.

HTTP and HTTPS share the port, and a connection's first byte tells them apart. Beyond the standard variables, a
request's environment has `HTTPS` (`on` or `off`) and `SERVER_ADDR`, the address that the client has connected to.
"""

from __future__ import annotations

import random
import selectors
import socket
import ssl
import sys
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from socketserver import BaseServer, ThreadingMixIn
from typing import TYPE_CHECKING, Any, Final
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer

from respkv.net.tls_stream import TLS_RECORD
from respkv.system.clock import SYSTEM_CLOCK, Clock

if TYPE_CHECKING:
    from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

BACKLOG: Final = 511
IDLE_S: Final = 30.0
IDLE_WHEN_FULL_S: Final = 0.05
_POLL_S: Final = 0.01
_CONNECTION: Final = "respkv.connection"  # the key of a request's socket in its WSGI environment


class _Handler(WSGIRequestHandler):
    def get_environ(self) -> WSGIEnvironment:
        return super().get_environ() | {
            _CONNECTION: self.connection,
            "HTTPS": "on" if isinstance(self.connection, ssl.SSLSocket) else "off",
            "SERVER_ADDR": self.connection.getsockname()[0],
        }

    def log_message(self, *_args: Any) -> None:
        """Logs nothing: probes and scrapes arrive every few seconds."""


class HttpServer(ThreadingMixIn, WSGIServer):
    """Accepts connections on the listening `sockets`, which `server_close` closes.

    `connections_max` returns the current limit, and `tls` the current context, or None to serve only HTTP. Both are
    called from the server's threads.
    """

    daemon_threads = True

    def __init__(
        self,
        sockets: Sequence[socket.socket],
        app: WSGIApplication,
        connections_max: Callable[[], int],
        clock: Clock = SYSTEM_CLOCK,
        tls: Callable[[], ssl.SSLContext | None] = lambda: None,
    ) -> None:
        self._tls = tls
        self._sockets = sockets
        self._selector = selectors.DefaultSelector()
        for each in sockets:
            self._selector.register(each, selectors.EVENT_READ, each)
        self._app = app
        self._connections_max = connections_max
        self._now = clock.now
        self._changed = threading.Condition()  # guards the next two
        self._open_count = 0
        self._idle_since: dict[socket.socket, float] = {}  # oldest first
        BaseServer.__init__(self, sockets[0].getsockname(), _Handler)  # a subclass would open a socket
        self.server_name, self.server_port = sockets[0].getsockname()[:2]
        self.setup_environ()
        self.set_app(self._run_app)

    def fileno(self) -> int:
        """The descriptor that `serve_forever` waits for. It is readable whenever one of the sockets is."""
        return self._selector.fileno()

    def server_close(self) -> None:
        self._selector.close()
        for each in self._sockets:
            each.close()

    def get_request(self) -> tuple[socket.socket, Any]:
        """Accepts a connection if there is room for it. Otherwise raises OSError, and `serve_forever` tries again."""
        with self._changed:
            if (surplus := self._open_count + 1 - self._connections_max()) > 0:
                self._close_idle(IDLE_WHEN_FULL_S, surplus)
                if not self._changed.wait_for(lambda: self._open_count < self._connections_max(), _POLL_S):
                    raise BlockingIOError
        if not (ready := self._selector.select(0)):
            raise BlockingIOError
        connection, address = random.choice(ready)[0].data.accept()  # so that a busy socket starves no other
        with self._changed:
            self._open_count += 1
            self._idle_since[connection] = self._now()
        return connection, address

    def finish_request(self, request: Any, client_address: Any) -> None:
        if request.recv(1, socket.MSG_PEEK) != TLS_RECORD or (context := self._tls()) is None:
            super().finish_request(request, client_address)
            return
        with self._changed:  # the new socket object takes over the descriptor
            secure = context.wrap_socket(request, server_side=True, do_handshake_on_connect=False)
            self._idle_since[secure] = self._idle_since.pop(request)
        try:
            secure.do_handshake()
            super().finish_request(secure, client_address)
        finally:
            with self._changed:
                secure.close()
                del self._idle_since[secure]

    def service_actions(self) -> None:
        with self._changed:
            self._close_idle(IDLE_WHEN_FULL_S, self._open_count - self._connections_max())
            self._close_idle(IDLE_S, self._open_count)

    def close_request(self, request: Any) -> None:
        with self._changed:
            request.close()
            self._open_count -= 1
            self._idle_since.pop(request, None)
            self._changed.notify()

    def handle_error(self, request: Any, client_address: Any) -> None:
        if not isinstance(sys.exception(), OSError):  # a broken connection is not worth a traceback
            super().handle_error(request, client_address)

    def _run_app(self, environ: WSGIEnvironment, start: StartResponse) -> Iterable[bytes]:
        connection = environ[_CONNECTION]
        with self._changed:
            self._idle_since.pop(connection, None)
        try:
            return self._app(environ, start)
        finally:
            with self._changed:
                self._idle_since[connection] = self._now()

    def _close_idle(self, idle_s: float, count: int) -> None:
        """Shuts down up to `count` connections that have been idle for `idle_s`. Their threads then close them."""
        for connection, since in list(self._idle_since.items())[: max(0, count)]:
            if self._now() - since >= idle_s:
                with suppress(OSError):
                    socket.socket.shutdown(connection, socket.SHUT_RDWR)  # SSLSocket's would turn encryption off first
