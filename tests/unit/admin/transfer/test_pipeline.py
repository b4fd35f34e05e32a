"""The pipelining clients of the transfer tools: retries during a failover, and SELECT."""

from __future__ import annotations

import socket
import threading
from collections.abc import Sequence

import hiredis
import pytest

from respkv.admin.client import Address, ClientError
from respkv.admin.transfer.pipeline import Pipeline, ReadingPipeline
from respkv.constants.tunables import Tunables


def answer(listener: socket.socket, replies: Sequence[bytes], asked: list[bytes]) -> None:
    """Serves one connection, sending the next of `replies` for each command and recording the command in `asked`."""
    connection, _ = listener.accept()
    reader, left = hiredis.Reader(), list(replies)
    with connection:
        while data := connection.recv(1000):
            reader.feed(data)
            while (command := reader.gets()) is not False:
                asked.append(b" ".join(command))
                connection.sendall(left.pop(0))


def test_commands_with_transient_errors_are_retried() -> None:
    replies = (b"+1\r\n", b"-TIMEOUT no answer\r\n", b"-ERR wrong\r\n", b"-CLUSTERDOWN no leader\r\n", b"+2\r\n")
    asked: list[bytes] = []
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=answer, args=(listener, replies, asked))
        thread.start()
        with ReadingPipeline(Address(*listener.getsockname()), Tunables(import_retry_s=0)) as server:
            first, second, third = server.ask([("GET", "a"), ("GET", "b"), ("GET", "c")])
        thread.join()
    assert (first, second, str(third)) == (b"1", b"2", "ERR wrong")
    assert asked == [b"GET a", b"GET b", b"GET c", b"GET b", b"GET b"]


def test_select_tells_a_missing_database_from_other_errors() -> None:
    missing = (b"-ERR DB index is out of range\r\n", b"-ERR SELECT is not allowed in cluster mode\r\n")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=answer, args=(listener, (b"+OK\r\n", *missing, b"-NOPERM denied\r\n"), []))
        thread.start()
        with Pipeline(Address(*listener.getsockname())) as server:
            assert [server.select(database) for database in (1, 2, 3)] == [True, False, False]
            with pytest.raises(ClientError, match="NOPERM"):
                server.select(4)
        thread.join()
