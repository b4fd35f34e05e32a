"""The tools never take a late reply for that of another command."""

from __future__ import annotations

import pytest

from respkv.admin import client as client_module
from respkv.admin.client import Address, Client, ClientError
from respkv.admin.overview import gather

ADDRESS = Address("127.0.0.1", 7001)
INFO = b"$17\r\n# Server\r\nnode:n1\r\n"
NODES = b"$29\r\nid 127.0.0.1:7001@7101 myself\r\n"
REPLIES = [b"+OK\r\n", INFO, NODES, b"*0\r\n"]
"""Those to the commands of `gather`."""


class Socket:
    """Each `recv` returns the next of `received`, and times out for None."""

    def __init__(self, received: list[bytes | None]) -> None:
        self.sent: list[bytes] = []
        self._received = received

    def sendall(self, data: bytes) -> None:
        self.sent.append(data)

    def recv(self, _size: int) -> bytes:
        if (data := self._received.pop(0)) is None:
            raise TimeoutError("timed out")
        return data

    def setsockopt(self, *_: int) -> None: ...

    def close(self) -> None: ...


def receive(monkeypatch, *received: bytes | None) -> Socket:
    socket = Socket(list(received))
    monkeypatch.setattr(client_module, "connect", lambda *_: socket)
    return socket


@pytest.mark.parametrize(("first", "error"), [(None, "no answer"), (b"?\r\n", "not a Redis server")])
def test_a_client_sends_nothing_after_it_has_missed_a_reply(monkeypatch, first: bytes | None, error: str) -> None:
    socket = receive(monkeypatch, first, b"+late\r\n")
    with Client(ADDRESS) as client:
        for key in "ab":
            with pytest.raises(ClientError, match=error):
                client.call("GET", key)
    assert len(socket.sent) == 1


@pytest.mark.parametrize("stalls_at", range(len(REPLIES)))
def test_a_node_that_stalls_is_reported_as_not_answering(monkeypatch, stalls_at: int) -> None:
    receive(monkeypatch, *REPLIES[:stalls_at], None, *REPLIES[stalls_at:])
    assert [node.error for node in gather(ADDRESS, slow=1)] == ["no answer: timed out"]


def test_only_info_has_to_be_permitted(monkeypatch) -> None:
    denied = b"-NOPERM denied\r\n"
    receive(monkeypatch, denied, INFO, denied, denied)
    assert [(node.node, node.error) for node in gather(ADDRESS, slow=1)] == [("n1", "")]
