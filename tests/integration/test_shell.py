"""Tests `respkv shell` with arguments, with piped input, and on a terminal. `tests/compat` compares its output."""

from __future__ import annotations

import io
import signal
import socket
import subprocess
import sys
import threading
import tracemalloc
from contextlib import closing, contextmanager

import pexpect
import pytest

from respkv.admin.client import Address, ClientError
from respkv.admin.client_name import RESERVE_CLAIM
from respkv.cli import main
from respkv.cli.shell.batch import PIPELINE_BYTES_MAX, PipelinedBatch
from respkv.cli.shell.session import Session
from tests.support.cluster import START_S, environment, wait_until
from tests.support.running import respkv

PROGRAM = [sys.executable, "-m", "respkv", "shell"]


class Pipe(io.BytesIO):
    def seekable(self):
        return False


@pytest.fixture
def shell(port, wire, capsysbinary, monkeypatch):
    """Runs the shell in this process. Returns its exit status, its output and its errors."""

    def run(*words, stdin=b"", to=port, is_file=False):
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper((io.BytesIO if is_file else Pipe)(stdin)))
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
        (b"SET k 1\nQuit\n'", 0, b"1"),
        (b"GET\nSET k 1", 1, b"1"),
        (b"NOSUCH\nSET k 1", 1, None),
        (b"MULTI\nSET k a\nINCR k\nEXEC\n", 1, b"a"),
        (b"MULTI\nSET k 1\nSET j 'a\nEXEC\n", 1, None),
        (b"MULTI\nSET k 1\n", 1, None),
        (b"UNSUBSCRIBE a b c\nHELLO 3\nUNSUBSCRIBE a b\nNOSUCH\n", 1, None),
        (b"HELLO 3\nCLIENT TRACKING ON\nGET k\nSET k 1\nPING\nNOSUCH\n", 1, b"1"),
    ],
)
def test_the_status_tells_whether_every_line_has_succeeded(shell, wire, lines, status, value):
    assert (shell(stdin=lines)[0], wire("GET k")) == (status, value)


@pytest.mark.parametrize(
    "lines",
    [
        "SELECT 16",
        "SELECT",
        "SELCT 9",
        "USE 9",
        "SELECT9",
        "'SELECT 9'",
        "SELECT\u00a09",
        "SWAPDB 0 16",
        "MULTI now",
        "MULTI;",
        "MULTI\nMULTI",
        "WATCH",
        "UNWATCH k",
        "DISCARD",
        "AUTH nobody wrong",
        "HELLO 4",
        "RESET all",
        "CLIENT REPLY OFF",
        "client reply skip",
        "MULTI\nSELECT 9\nGET\nEXEC",
        "WATCH j\nSET j 1\nMULTI\nSELECT 9\nEXEC",
        "MULTI\nAUTH nobody wrong\nEXEC",
    ],
)
def test_the_input_stops_when_a_prerequisite_fails(shell, wire, lines):
    wire("SET k 1")
    status, _, errors = shell(stdin=f"{lines}\nDEL k\nEXEC\n".encode())
    assert (status, wire("EXISTS k")) == (1, 1)
    last = errors.decode().splitlines()[-1]
    assert last.startswith(f"respkv: line {len(lines.splitlines())}")
    assert last.endswith("not sent")


def test_a_transaction_that_watch_aborts_is_a_failure(shell):
    status, _, errors = shell(stdin=b"WATCH j\nSET j 1\nMULTI\nSET k 3\nEXEC\n")
    assert (status, b"line 5: the transaction was not applied" in errors) == (1, True)


@pytest.mark.parametrize("command", ["MULTI", "SELECT 9", "WATCH k"])
def test_the_input_stops_when_the_user_may_not_run_a_prerequisite(shell, wire, command):
    wire.pipeline("SET k 1", "ACL SETUSER me on >pw ~* +del")
    status, _, errors = shell(stdin=f"AUTH me pw\n{command}\nDEL k\n".encode())
    assert (status, wire.pipeline("EXISTS k", "ACL DELUSER me")) == (1, [1, 1])
    assert errors.startswith(b"respkv: line 2: NOPERM")


def test_a_transaction_is_applied_only_in_the_database_that_it_selects(shell, wire):
    wire("SET k 1")
    status, _, errors = shell(stdin=b"MULTI\nSELECT 16\nDEL k\nEXEC\n")
    assert (status, errors.startswith(b"respkv: line 2: "), b"out of range" in errors) == (1, True, True)
    assert shell(stdin=b"MULTI\nSELECT 9\nSET k 2\nEXEC\nINCR k\nMULTI\nSELECT 0\nDISCARD\nINCR k\n")[0] == 0
    assert wire.pipeline("GET k", "SELECT 9", "GET k") == [b"1", b"OK", b"4"]


def test_every_error_names_its_line(shell):
    lines = b"SET k a\n\n# comment\nINCR k\nMULTI\n\nPING\nINCR k\nEXEC\nMULTI\nGET\nEXEC\nMULTI\nPING\n"
    assert shell(stdin=lines)[2].decode().splitlines() == [
        "respkv: line 4: ERR value is not an integer or out of range",
        "respkv: line 8: ERR value is not an integer or out of range",
        "respkv: line 11: ERR wrong number of arguments for 'get' command",
        "respkv: line 12: EXECABORT Transaction discarded because of previous errors.",
        "respkv: the input ends inside the MULTI of line 13, so that transaction was not applied",
    ]


@pytest.mark.parametrize(("is_file", "value"), [(True, None), (False, b"1")])
def test_a_file_is_checked_before_it_runs_and_a_pipe_as_it_runs(shell, wire, is_file, value):
    status, _, errors = shell(stdin=b"INCR k\nSET j 'a\nINCR k\n", is_file=is_file)
    assert (status, wire("GET k"), b"nothing was sent" in errors) == (1, value, is_file)
    assert errors.startswith(b"respkv: line 2: unbalanced quotes")


def test_a_file_from_windows_runs_in_its_database(shell, wire):
    wire("SET k 1")
    assert shell(stdin="SELECT 9\r\nFLUSHDB\r\nINCR k\r\n".encode("utf-8-sig"), is_file=True) == (
        0,
        b"OK\nOK\n1\n",
        b"",
    )
    assert wire("GET k") == b"1"


def test_an_argument_cannot_turn_the_replies_off(shell):
    status, _, errors = shell("CLIENT", "REPLY", "OFF")
    assert (status, b"needs every reply" in errors) == (1, True)


@contextmanager
def server_that_answers(answer):
    """Yields its port and the requests. It closes each connection after one answer."""
    requests = []

    def serve():
        while (link := listener.accept()[0]) and link.recv(len(RESERVE_CLAIM)):
            with link:
                requests.append(link.recv(1000))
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
    assert errors.startswith(b"respkv: line 1: ")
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


@pytest.mark.parametrize("login", [b"AUTH me %b", b"HELLO 3 AUTH me %b SETNAME mine"])
@pytest.mark.parametrize("is_changed_first", [False, True])
def test_a_new_connection_uses_only_the_last_password(port, wire, login, is_changed_first):
    wire("ACL SETUSER me on >url >old >new ~* +@all")
    with closing(Session(Address("localhost", port, "url", "me"), 2, is_raw=True)) as session:
        session.run((login % b"old").split())
        if is_changed_first:
            session.close()
        wire("ACL SETUSER me <url <old")
        if is_changed_first:
            for words in ([b"PING"], (login % b"wrong").split()):
                with pytest.raises(ClientError, match="WRONGPASS"):
                    session.run(words)
        assert session.run([b"AUTH", b"me", b"new"]).error is None
        session.close()
        fields = set(session.run([b"CLIENT", b"INFO"]).text.split())
    assert fields >= {b"user=me", b"db=2", *((b"name=mine", b"resp=3") if b"HELLO" in login else ())}
    assert wire("ACL DELUSER me") == 1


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
        return self.output(state)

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

    terminal("WATCH stock", "[2]")
    terminal.child.sendline("BLPOP jobs 0")
    wait_until(lambda: b"blocked_clients:1" in wire("INFO clients"))
    assert "without any MULTI or WATCH" in terminal.interrupt("[2]")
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
    for line in ("SELECT 16", "SELECT '3"):
        assert "the lines after that one were not sent" in terminal(f"{line}\rINCR b", "[2]")

    wire.pipeline("ACL SETUSER me resetpass >changed", "CLIENT KILL USER me")
    terminal("PING", "[2]")
    assert "use AUTH" in terminal("INCR a", "[2]")
    assert terminal("AUTH me changed", "[2]") == "OK"
    assert wire.pipeline("EXISTS a b", "ACL DELUSER me") == [0, 1]
    terminal.exit()


def test_x_sends_the_input_unchanged_as_the_last_argument(shell, wire):
    assert shell("-x", "SET", "k", stdin=b"\xff\xfe\0\r\n") == (0, b"OK\n", b"")
    assert shell("-x", "RPUSH", "list", "-x", "--pattern") == (0, b"3\n", b"")
    assert wire.pipeline("GET k", "LRANGE list 0 -1") == [b"\xff\xfe\0\r\n", [b"-x", b"--pattern", b""]]


def test_scan_prints_the_keys_of_all_pages(shell, wire):
    keys = [b"-k%d" % number for number in range(2500)]
    wire("MSET other 1 " + " ".join(f"{key.decode()} 1" for key in keys))
    status, output, _ = shell("--scan", "--pattern", "-k*")
    assert (status, set(output.split())) == (0, set(keys))
    assert shell("--scan", "--pattern", "") == shell("-n", "1", "--scan") == (0, b"", b"")


@pytest.mark.parametrize("words", ["-x", "--pattern k", "--scan --pipe", "--scan PING", "--pipe PING", "-x --pipe"])
def test_options_that_would_have_no_effect_are_refused(shell, words):
    assert shell(*words.split())[:2] == (2, b"")


@pytest.mark.parametrize("words", ["--stat", "-r 3 PING", "-3 PING", "--user a PING", "--csv", "--rdb=file", "-v"])
def test_a_missing_flag_of_redis_cli_gets_a_hint(shell, words):
    status, _, errors = shell(*words.split())
    assert (status, b"lacks this option of redis-cli" in errors) == (2, True)


def test_pipe_sends_many_commands_per_round_trip(shell, wire, monkeypatch):
    sizes, send = [], Session.send_pipeline
    monkeypatch.setattr(Session, "send_pipeline", lambda self, data: (sizes.append(len(data)), send(self, data)))
    status, output, _ = shell("--pipe", stdin=b"INCR k\n" * 10_000)
    assert (status, output.splitlines()[-1], wire("GET k")) == (0, b"errors: 0, replies: 10000", b"10000")
    assert 0 < len(sizes) < 10
    assert max(sizes) <= PIPELINE_BYTES_MAX


def test_pipe_fills_each_pipeline_from_a_file(shell, monkeypatch):
    sizes, send = [], Session.send_pipeline
    monkeypatch.setattr(Session, "send_pipeline", lambda self, data: (sizes.append(len(data)), send(self, data)))
    assert shell("--pipe", stdin=b"SET k %b\n" % (b"v" * 100) * 2000, is_file=True)[0] == 0
    assert min(sizes[:-1]) > PIPELINE_BYTES_MAX - 200


@pytest.mark.parametrize(
    ("lines", "problem"),
    [
        (b"SELECT 0\nSELECT 16\nSET k 3\n", b"line 4 has failed"),
        (b"SELCT 1\nSET k 3\n", b"line 3 has failed"),
        (b"MULTI\nSET k 3\nSET k 4\n", b"inside the MULTI of line 3"),
        (b"MULTI\nSET j a\nINCR j\nEXEC\n" * 2, b"line 9: ERR value"),
        (b"SUBSCRIBE c\nSET k 3\n", b"line 3: --pipe prints no messages"),
        (b"CLIENT REPLY OFF\nSET k 3\n", b"line 3: the shell needs every reply"),
        (b"QUIT\nSET k 3\n", b"line 3: more commands follow"),
        (b"WATCH j\nSET j 1\nMULTI\nSET k 3\nEXEC\n", b"line 7: the transaction was not applied"),
        (b"HELLO 3\nCLIENT TRACKING ON\n" + b"GET j\nSET j 1\nUNSUBSCRIBE a b\n" * 2 + b"SET k\n", b"line 11: ERR"),
        (b"*2\r\n$4\r\nECHO\r\n$3\r\na\nb\r\nSET k\n", b"line 9: ERR wrong number"),
        (b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$5\r\nab", b"line 3: the input ends inside"),
        (b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n", b"malformed or truncated"),
        (b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$-1\r\n", b"malformed or truncated"),
        (b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\n\xc3\xa9\r\n", b"count bytes"),
        (b"*1\r\n$4\r\nPING\r\n$5\r\nDEL k\r\n", b"expected *COUNT"),
        (b"*1\n$4\nPING\n", b"and CRLF"),
    ],
)
def test_pipe_keeps_the_rules_of_piped_input(shell, wire, lines, problem):
    status, _, errors = shell("--pipe", stdin=b"SET k 1\nSET k 2\n" + lines)
    assert (status, wire("GET k")) == (1, b"2")
    assert problem in errors


def test_pipe_holds_one_copy_of_a_large_value(port, wire, tmp_path):
    size = 8 << 20
    (file := tmp_path / "input").write_bytes(
        b"SET k 1\n*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$%d\r\n%b\r\nAPPEND k a\n" % (size, b"v" * size)
    )
    tracemalloc.start()
    try:
        with (
            closing(Session(Address("localhost", port), 0, is_raw=True, is_quiet=True)) as session,
            file.open("rb") as stream,
        ):
            session.connect()
            assert PipelinedBatch(session).run(stream) == 0
        assert tracemalloc.get_traced_memory()[1] < 1.5 * size
    finally:
        tracemalloc.stop()
    assert wire("STRLEN k") == size + 1


def test_pipe_may_end_with_quit(shell, wire):
    assert (shell("--pipe", stdin=b"INCR k\nINCR k\nQUIT\n\n")[0], wire("GET k")) == (0, b"2")


def test_an_open_transaction_keeps_no_values(port):
    with closing(Session(Address("localhost", port), 0, is_raw=True, is_quiet=True)) as session:
        for command in (b"MULTI", b"SELECT 1", b"SET k value"):
            session.run(command.split())
        assert session.queued == [[b"SELECT", b"1"], [b"SET"]]


def test_pipe_sends_nothing_of_a_truncated_file(shell, wire):
    assert shell("--pipe", stdin=b"SET k 1\n*2\r\n$3\r\nGET", is_file=True)[:2] == (1, b"errors: 1, replies: 0\n")
    assert wire("EXISTS k") == 0


def test_pipe_does_not_wait_for_more_input_and_reports_a_lost_connection(port, wire):
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([*PROGRAM, "--url", f"localhost:{port}", "--pipe"], bufsize=0, **pipes) as process:
        process.stdin.write(b"INCR k\nINCR k\n")
        wait_until(lambda: wire("GET k") == b"2")
        wire("CLIENT KILL TYPE normal")
        output, errors = process.communicate(b"INCR k\nINCR k\n", timeout=START_S)
    assert (process.returncode, b"Last reply" in output) == (1, False)
    assert b"may have been applied" in errors


@pytest.mark.parametrize("flag", ["-p", "--host", "-a", "--pass"])
def test_a_connection_flag_of_redis_cli_before_the_url_is_blamed_itself(capsys, flag):
    assert main(["shell", flag, "1", "--url", "localhost:1", "PING"]) == 2
    assert f"{flag}: unknown option; " in capsys.readouterr().err
