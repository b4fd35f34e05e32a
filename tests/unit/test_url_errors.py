"""The hints that the command line gives when --url names the wrong port or lacks the password."""

from __future__ import annotations

import socketserver
import threading

import pytest

from respkv.cli import main

NO_PASSWORD = b"-ERR AUTH <password> called without any password configured for the default user. Are you sure?\r\n"


@pytest.mark.parametrize("command", ["status", "change status", "node remove n2"])
@pytest.mark.parametrize(
    ("reply", "hint"),
    [
        (b"", "is a client port, not a peer port"),
        (b"-NOAUTH Authentication required.\r\n", "set RESPKVCLI_AUTH"),
        (NO_PASSWORD, "Sentinel port"),
    ],
)
def test_the_error_has_a_remedy(command: str, reply: bytes, hint: str, capsys: pytest.CaptureFixture[str]) -> None:
    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            while self.request.recv(4096) and reply:
                self.request.sendall(reply)

    with socketserver.TCPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            assert main([*command.split(), "--url", f"127.0.0.1:{server.server_address[1]}"]) == 1
        finally:
            server.shutdown()
            thread.join()
    assert hint in capsys.readouterr().err
