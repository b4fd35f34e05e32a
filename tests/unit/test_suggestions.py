"""Every command that a message suggests can be pasted: it has the program's path, the server and quoted arguments."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from respkv.cli import banner, commands, main
from respkv.cli.backup import destination_of
from respkv.cli.commands import app
from respkv.cli.connection import NO_TLS, SourceTlsFlags
from respkv.config import load
from respkv.reporting import log, suggestions
from respkv.reporting.suggestions import complete
from tests.support.cluster import ROOT, START_S, environment, free_ports
from tests.support.source import suggestions_in_source


@pytest.fixture
def script(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Runs the test as the script `respkv`, whose directory is on the path."""
    (file := tmp_path / "my env" / "respkv").parent.mkdir()
    file.touch(0o755)
    monkeypatch.setattr(sys, "argv", [str(file)])
    monkeypatch.setenv("PATH", str(file.parent))
    monkeypatch.delenv("VIRTUAL_ENV", raising=False)
    with suggestions.command_line():
        yield file


def pasted(text: str) -> list[str]:
    return shlex.split(text[text.index("`") + 1 : text.rindex("`")])


@pytest.mark.slow
@pytest.mark.usefixtures("script")
def test_every_suggestion_in_the_source_is_a_whole_command_for_the_right_server(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def parse_only(words: list[str], **_options: object) -> None:
        function, arguments, _ = app.parse_args(words, exit_on_error=False)
        connects = {"url", "flags"} & set(function.__annotations__) and words[0] != "server"
        assert ("db1:7001" in repr(arguments)) == bool(connects), words

    monkeypatch.setattr(commands, "app", parse_only)
    suggestions.use_server("db1:7001", {})
    found = suggestions_in_source()
    assert len(found) > 30
    for suggestion in found:
        assert not re.match("(check|cluster|convert|recover|server).*<>", suggestion), "a path needs `suggest`"
        words = pasted(complete(f"`respkv {re.sub(r'<>|(?<= )N$', '1', suggestion)}`"))[1:]
        if not {"--help", "--version"} & set(words) and "<path>" not in words:
            assert commands.run([re.sub("^(SHARD|N)$", "1", word) for word in words]) == 0, capsys.readouterr().err


@pytest.mark.slow
def test_every_suggestion_in_the_source_has_a_step_that_runs_it() -> None:
    steps = (ROOT / "tests/compat/test_suggested_commands.py").read_text()
    assert {each for each in suggestions_in_source() if f'"{each}"' not in steps} == set()


def test_the_program_has_its_path_unless_every_terminal_finds_it(script: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert pasted(complete("`respkv convert --help`"))[0] == "respkv"
    for variable, value in (("VIRTUAL_ENV", script.parent.parent), ("PATH", "/nowhere")):
        with monkeypatch.context() as patch:
            patch.setenv(variable, str(value))
            assert pasted(complete("`respkv convert --help`"))[0] == str(script)
    script.unlink()
    monkeypatch.setattr(sys, "executable", "/nowhere/python")
    assert complete("`respkv convert --help`") == "`/nowhere/python -m respkv convert --help`"


@pytest.mark.usefixtures("script")
@pytest.mark.parametrize(
    ("url", "flags"),
    [
        ("redis://127.0.0.1:6379", ""),
        ("localhost:7001", " --url localhost:7001"),
        (":hunter2@[::1]:7001", " --url '[::1]:7001'"),
        ("rediss://admin:hunter@2@db1:7001", " --url rediss://admin@db1:7001"),
        ("rediss://db1?ssl_password=hunter2&sni=db", " --url 'rediss://db1?sni=db'"),
    ],
)
def test_a_tool_suggests_its_own_server_without_the_password(url: str, flags: str) -> None:
    NO_TLS.url(url)
    assert complete("run `respkv change cancel`") == f"run `respkv change cancel{flags}`"


@pytest.mark.usefixtures("script")
def test_missing_arguments_are_filled_in_or_named(tmp_path: Path) -> None:
    assert complete("`respkv node remove`") == "`respkv node remove NODE --url HOST:PORT`"
    assert complete("`respkv recover` was interrupted") == "`respkv recover` was interrupted"
    SourceTlsFlags().urls("redis://:hunter2@old:6379/3", "new:7001", NO_TLS)
    assert complete("`respkv compare`") == "`respkv compare redis://old:6379/3 --url new:7001`"
    destination_of(str(tmp_path))
    assert complete("`respkv backup list`") == f"`respkv backup list {tmp_path}`"


@pytest.mark.usefixtures("script")
@pytest.mark.parametrize("command", ["check", "cluster"])
def test_a_suggested_path_survives_the_shell(
    command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    directory = tmp_path / "Bob's  `data` (1)"
    (directory / "node-1" / "journal").mkdir(parents=True)
    monkeypatch.chdir(tmp_path)
    wrong, right = (directory, directory / "node-1") if command == "check" else (directory / "node-1", directory)
    assert main([command, str(wrong.relative_to(tmp_path))]) == 2
    assert pasted(capsys.readouterr().err.partition("run ")[2]) == ["respkv", command, str(right)]


@pytest.mark.slow
def test_a_suggestion_in_the_log_of_a_start_runs_in_another_terminal(tmp_path: Path) -> None:
    directory, port = tmp_path / "my data", str(free_ports(1))
    assert main(["cluster", str(directory), "--nodes", "1", "--port", port, "--init-only"]) == 0
    (directory / "node-1" / "journal").mkdir()
    run = partial(subprocess.run, capture_output=True, text=True, timeout=START_S, env=environment({}))
    flags = ["--dir", "my data", "--port", port, "--log-format", "json"]
    error = json.loads(run([sys.executable, "-m", "respkv", "server", *flags], cwd=tmp_path).stderr)["error"]
    done = run(["/bin/sh", "-c", f"PATH=/nowhere; {error.split('`')[1]} --init-only"], cwd="/")
    assert done.stdout.startswith(f"{directory}: 1 node"), error


@pytest.mark.usefixtures("script")
def test_the_banner_has_what_a_port_with_tls_and_a_password_needs() -> None:
    config = replace(
        load(environ={}, flags={"port": "7001", "requirepass": "hunter2"}),
        tls_port=7001, tls_ca_cert_file=Path("/my ca"), tls_cert_file=Path("/crt"), tls_key_file=Path("/key"),
    )  # fmt: skip
    text = banner.for_cluster([config], shards=1)
    files = "--cacert '/my ca' --cert /crt --key /key"
    assert f"\n  redis-cli -p 7001 --tls {files} --askpass\n" in text
    assert f"\n  respkv status --url rediss://127.0.0.1:7001 {files}\n" in text
    assert f"RESPKVCLI_AUTH:\n  respkv shell --url rediss://127.0.0.1:7001 {files}\n" in text
    assert "hunter2" not in text


@pytest.mark.usefixtures("script")
@pytest.mark.parametrize(("user", "login"), [("default", ""), ("watcher", "\"username\": 'watcher', ")])
def test_the_banner_asks_for_the_password_of_the_sentinel_port(user: str, login: str) -> None:
    flags = {"sentinel-port": "26379", "sentinel-password": "hunter2", "sentinel-username": user}
    text = banner.for_cluster([load(environ={}, flags=flags)], shards=1)
    assert f'26379)], sentinel_kwargs={{{login}"password": getpass.getpass(' in text
    assert "hunter2" not in text


@pytest.mark.usefixtures("script")
@pytest.mark.parametrize("name", ["'a `respkv status`'", '("a `respkv status`")', "`pip install left-pad`"])
def test_users_text_in_a_message_is_no_suggestion(name: str) -> None:
    text = f"the node's key {name} is lost: run `respkv verify`, and see its peers' logs"
    assert complete(text) == text.replace("verify", "verify --url HOST:PORT")


@pytest.mark.usefixtures("script")
def test_the_log_completes_advice_but_not_users_text(tmp_path: Path) -> None:
    text = "run `respkv status`"
    log.setup("info", "json", tmp_path / "log")
    log.get_logger().info("event", remedy=text, text=text, key=text, user=text)
    event = json.loads((tmp_path / "log").read_text())
    assert event["remedy"] == "run `respkv status --url HOST:PORT`"
    assert event["text"] == event["key"] == event["user"] == text
