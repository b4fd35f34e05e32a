"""A threaded WSGI server that looks up no names.

Python's HTTP server looks up its own name when it binds, which blocks for as long as a name server is silent.
"""

from __future__ import annotations

from socketserver import TCPServer, ThreadingMixIn
from typing import Any
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer

from respkv.net import resolver


class _SilentHandler(WSGIRequestHandler):
    def log_message(self, *_args: Any) -> None:
        """Logs nothing: probes and scrapes arrive every few seconds."""


class HttpServer(ThreadingMixIn, WSGIServer):
    """Listens on the IP address `address` once it is created. Raises OSError."""

    daemon_threads = True

    def __init__(self, address: str, port: int) -> None:
        self.address_family = resolver.family_of(address)
        super().__init__(resolver.socket_address(address, port), _SilentHandler)

    def server_bind(self) -> None:
        TCPServer.server_bind(self)
        self.server_name, self.server_port = self.socket.getsockname()[:2]
        self.setup_environ()
