"""Tests `respkv shell` with arguments, with piped input, and on a terminal. `tests/compat` compares its output."""

from __future__ import annotations

import io
import signal
import socket
import subprocess
import sys
import threading
from contextlib import contextmanager

import pexpect
import pytest

from respkv.cli import main
from tests.support.cluster import START_S, environment, wait_until
from tests.support.running import respkv

PROGRAM = [sys.executable, "-m", "respkv", "shell"]


@pytest.fixture
def shell(port, wire, capsysbinary, monkeypatch):
    """Runs the shell in this process. Returns its exit status, its output and its errors."""

    def run(*words, stdin=b"", to=port):
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(stdin)))
        return main(["shell", "--url", f"localhost:{to}", *words]), *capsysbinary.readouterr()

    return run


def test_arguments_are_sent_as_they_are(shell, wire):
    assert shell("RPUSH", "k", "--help", "-1", "a 'b'", "", "\udcff", "--") == (0, b"6\n", b"")
    assert shell("LRANGE", "k", "0", "-1")[1] == b"--help\n-1\na 'b'\n\n\xff\n--\n"
    assert shell("-n", "3", "--no-raw", "--", "SET", "k", "--url") == (0, b"OK\n", b"")
    assert wire.pipeline("SELECT 3", "GET k") == [b"OK", b"--url"]


@pytest.mark.parametrize(
    "words",
    [["DEL", "k", "--url", "other:1"], ["DEL", "k", "-n", "3"], ["-p", "1", "DEL", "k"], ["-h", "a", "DEL", "k"]],
)
def test_a_misplaced_option_sends_nothing(shell, wire, words):
    wire("SET k 1")
    status, output, errors = shell(*words)
    assert (status, output, wire("EXISTS k")) == (2, b"", 1)
    assert b"before the command" in errors or b"as --url" in errors


@pytest.mark.parametrize(
    ("lines", "status", "value"),
    [
        (b'SET k "a\\x00 b"\r\n\nquit\nDEL k\n', 0, b"a\0 b"),
        (b"NOSUCH\nSET k 1", 1, b"1"),
        (b"MULTI\nSET k a\nINCR k\nEXEC\n", 1, b"a"),
        (b"MULTI\nSET k 1\nSET j 'a\nEXEC\n", 1, None),
        (b"MULTI\nSET k 1\n", 1, None),
        (b"UNSUBSCRIBE a b c\nHELLO 3\nUNSUBSCRIBE a b\nNOSUCH\n", 1, None),
        (b"HELLO 3\nCLIENT TRACKING ON\nGET k\nSET k 1\nPING\nNOSUCH\n", 1, b"1"),
    ],
)
def test_the_status_tells_whether_every_line_has_succeeded(shell, wire, lines, status, value):
    assert (shell(stdin=lines)[0], wire("GET k")) == (status, value)


@contextmanager
def server_that_answers(answer):
    """Yields its port and the requests. It closes each connection after one answer."""
    requests = []

    def serve():
        while (link := listener.accept()[0]) and (request := link.recv(1000)):
            with link:
                requests.append(request)
                link.sendall(answer)
        link.close()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        (thread := threading.Thread(target=serve)).start()
        yield listener.getsockname()[1], requests
        socket.create_connection(listener.getsockname()).close()
        thread.join()


@pytest.mark.parametrize("answer", [b"", b"$5\r\nab", b"*2\r\n:1\r\n", b"HTTP/1.1 400 Bad Request\r\n", b"$x\r\n"])
def test_nothing_is_sent_after_the_connection_has_broken(shell, answer):
    with server_that_answers(answer) as (port, requests):
        status, output, errors = shell(stdin=b"INCR k\nINCR j\n", to=port)
    assert (status, output, requests) == (1, b"", [b"*2\r\n$4\r\nINCR\r\n$1\r\nk\r\n"])
    assert b"the command may have been applied" in errors


@pytest.mark.slow
def test_shutdown_succeeds_only_if_a_server_has_answered_before(shell, tmp_path):
    with server_that_answers(b"") as (port, _):
        assert shell("SHUTDOWN", to=port)[0] == 1
    with respkv(tmp_path) as port:
        status, _, errors = shell(stdin=b"SHUTDOWN\nPING\n", to=port)
    assert (status, b"has shut down; line 2" in errors) == (1, True)


@pytest.mark.slow
def test_messages_reach_a_pipe_at_once(port, wire):
    command = [*PROGRAM, "--url", f"localhost:{port}", "SUBSCRIBE", "news"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=environment({})) as process:
        assert [process.stdout.readline() for _ in range(3)] == [b"subscribe\n", b"news\n", b"1\n"]
        wire("PUBLISH news hello")
        assert [process.stdout.readline() for _ in range(3)] == [b"message\n", b"news\n", b"hello\n"]
        process.send_signal(signal.SIGINT)
    assert process.returncode == 130


class Terminal:
    def __init__(self, port, history, *options):
        variables = environment({}) | {"TERM": "dumb", "RESPKVCLI_HISTFILE": str(history), "INPUTRC": "/dev/null"}
        words = [*PROGRAM[1:], "--url", f"localhost:{port}", *options]
        self.child = pexpect.spawn(PROGRAM[0], words, env=variables, encoding="utf-8", timeout=START_S)
        self._address = f"localhost:{port}"
        self.output()

    def output(self, state=""):
        """Returns what is printed until the next prompt, which must show `state`."""
        self.child.expect(rf"\n{self._address}(\S*)> ")
        assert self.child.match[1] == state
        return self.child.before

    def __call__(self, keys, state=""):
        self.child.send(keys + "\r")
        return self.output(state).partition("\n")[2].strip()

    def interrupt(self, state=""):
        self.child.sendintr()
        self.output(state)

    def exit(self):
        self.child.sendeof()
        self.child.expect(pexpect.EOF)
        assert self.child.wait() == 0


@pytest.mark.slow
def test_the_prompt_completes_commands_and_keeps_a_history_without_passwords(port, wire, tmp_path):
    terminal = Terminal(port, history := tmp_path / "history")
    assert terminal("incrbyf\tk 1.5") == '"1.5"'
    assert terminal("CLIE\tGETN\t") == "(nil)"
    assert terminal("help client setname").startswith("CLIENT SETNAME connection-name")
    assert terminal("help expire").startswith("EXPIRE key seconds [NX | XX | GT | LT]")
    for line in (
        "auth me hunter2",
        "HELLO 2 AUTH me hunter2",
        "HELLO 2 me hunter2",
        "AUHT hunter2",
        "ACL SETUSR me >hunter2",
    ):
        assert terminal(line).startswith("(error) ")
    assert terminal("AUTH 'hunter2") == "respkv: unbalanced quotes"
    assert terminal("CONFIG SET port 1 requirepass hunter2").startswith("(error) ")
    terminal.exit()
    assert history.read_text() == "incrbyfloat k 1.5\nCLIENT GETNAME \n"
    assert history.stat().st_mode & 0o777 == 0o600

    wire(["SET", "escape", "é\x1b]0;title\x07\r\x9b"])
    terminal = Terminal(port, history, "--raw")
    assert terminal("\x10\x10") == "3"  # Ctrl-P recalls the previous line
    assert terminal("GET escape") == r"é\x1b]0;title\x07\r\x9b"
    assert "\x1b" not in terminal("EVAL \"return {ok='\\x1b[2J'}\" 0")
    terminal.exit()


@pytest.mark.slow
def test_the_prompt_reconnects_with_its_login_and_database(port, wire, tmp_path):
    wire("ACL SETUSER me on >hunter2 ~* &* +@all")
    terminal = Terminal(port, tmp_path / "read-only/history")
    terminal("AUTH me hunter2")
    terminal("MULTI", "(TX)")
    terminal("SELECT 2", "(TX)")
    terminal("EXEC", "[2]")

    terminal.child.sendline("BLPOP jobs 0")
    wait_until(lambda: b"blocked_clients:1" in wire("INFO clients"))
    terminal.interrupt("[2]")
    wait_until(lambda: b"blocked_clients:0" in wire("INFO clients"))
    assert terminal("RPUSH jobs a", "[2]") == "(integer) 1"
    assert wire.pipeline("SELECT 2", "LLEN jobs") == [b"OK", 1]

    terminal.child.sendline("MONITOR")
    terminal.child.expect_exact("OK")
    wire("ECHO seen")
    terminal.child.expect_exact('"ECHO" "seen"')
    terminal.interrupt("[2]")

    terminal("MULTI", "[2](TX)")
    wire("CLIENT KILL USER me")
    assert "without any MULTI or WATCH" in terminal("INCR a\rINCR b", "[2]")
    assert terminal("ACL WHOAMI", "[2]") == '"me"'
    assert wire.pipeline("EXISTS a b", "ACL DELUSER me") == [0, 1]
    terminal.exit()
