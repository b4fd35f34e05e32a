"""Tests the benchmark's load generator against a stub server. Building it requires a C compiler."""

from __future__ import annotations

import socketserver
import threading

import hiredis
import pytest

from tests.bench.driver import Driver, DriverError, Load, Sample, find_driver


class Listener(socketserver.ThreadingTCPServer):
    """A stub server that records every command and replies with `answer`."""

    daemon_threads = True

    def __init__(self, answer: bytes) -> None:
        super().__init__(("127.0.0.1", 0), Conversation)
        self.answer = answer
        self.commands: list[list[str]] = []


class Conversation(socketserver.BaseRequestHandler):
    server: Listener

    def handle(self) -> None:
        reader = hiredis.Reader(encoding="utf-8")
        while data := self.request.recv(1 << 16):
            reader.feed(data)
            while (command := reader.gets()) is not False:
                self.server.commands.append(command)
                self.request.sendall(b":1\r\n" if command[0] == "WAIT" else self.server.answer)


@pytest.fixture(scope="module")
def driver(tmp_path_factory: pytest.TempPathFactory) -> Driver:
    try:
        found = find_driver(tmp_path_factory.mktemp("driver"))
    except DriverError as error:
        pytest.skip(str(error))
    if found.name != "load.c":
        pytest.skip("needs a C compiler")
    return found


def send(driver: Driver, answer: bytes, load: Load) -> tuple[Sample, list[list[str]]]:
    with Listener(answer) as listener:
        threading.Thread(target=listener.serve_forever, args=[0.01], daemon=True).start()
        found = driver.run(listener.server_address[1], load)
        listener.shutdown()
    return found, listener.commands


def test_placeholders_expand_to_keys_and_values(driver: Driver) -> None:
    load = Load("X {%n}:a %n%v 'two words' 5%", 2, connections=1, first=7, value_bytes=3, seconds=0, requests=2)
    _, commands = send(driver, b"+OK\r\n", load)
    value = commands[0][2][-3:]
    assert commands == [
        ["X", "{key:000000000007}:a", "key:000000000008" + value, "two words", "5%"],
        ["X", "{key:000000000009}:a", "key:000000000010" + value, "two words", "5%"],
    ]
    assert value.isalpha()


def test_random_keys_stay_within_the_keyspace(driver: Driver) -> None:
    _, commands = send(driver, b"$1\r\nx\r\n", Load("GET %k", 10, connections=2, keyspace=3, seconds=0, requests=100))
    assert {key for _, key in commands} == {f"key:{number:012d}" for number in range(3)}


@pytest.mark.parametrize(
    ("answer", "figure"),
    [
        (b"$-1\r\n", "misses"),
        (b":0\r\n", "misses"),
        (b"*2\r\n$1\r\nx\r\n$-1\r\n", "misses"),
        (b"-ERR no\r\n", "errors"),
    ],
)
def test_misses_and_errors_are_counted(driver: Driver, answer: bytes, figure: str) -> None:
    load = Load("GET %k", 5, connections=1, seconds=0, requests=20, wait_replicas=1)
    found, commands = send(driver, answer, load)
    assert getattr(found, figure) == found.commands == 20
    assert len(found.complaints()) == 1
    assert commands[5] == ["WAIT", "1", "1000"]
