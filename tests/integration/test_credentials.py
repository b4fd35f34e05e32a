"""Passwords and secrets stay out of the process list, reprs and error messages."""

from __future__ import annotations

import shlex
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from respkv.acl.user import default_user
from respkv.acl.users import Users, UsersError
from respkv.admin.client import Address
from respkv.cli import main
from respkv.cli.credentials import AUTH_VARIABLE, masked, with_password
from respkv.config import ConfigError, load, parameters
from respkv.server.metrics.slowlog import trimmed
from tests.support.cluster import ROOT, START_S, environment, free_ports, wait_until


@pytest.mark.parametrize(
    "line",
    [
        "status --url redis://:hunter2@127.0.0.1:1/1",
        "status --url http://:hunter2@127.0.0.1:1",
        "status --url redis://:hunter2",
        "status --url redis://:[hunter2]@127.0.0.1:1",
        "status --url redis://:hunter2\u2100@127.0.0.1:1",
        "status --url redis://127.0.0.1:1#hunter2@127.0.0.1:1",
        "status redis://:hunter2@127.0.0.1:1",
        "status --uri=redis://:hunter2@127.0.0.1:1",
        "status -a hunter2",
        "top --every redis://:hunter2@127.0.0.1:1",
        "check redis://:hunter2@127.0.0.1:1",
        "redis://:hunter2@127.0.0.1:1",
        "server --requirepas=hunter2",
        "server --requirepass -hunter2",
        "server --requirepass hunter2 --requirepass hunter2",
        "server --cluster-secret=hunter2\0",
        "server '--requirepass hunter2 more'",
        "server '--requirepass \"hunter2'",
        "server '--requirepas hunter2'",
        "server ' --requirepass hunter2'",
        "server --requirepass:hunter2 --save 1 1",
        "server --requirepass my hunter2",
        "server --rename-command CONFIG hunter2 more",
        "'server --port 1 --requirepass hunter2'",
        "cluster data '--requirepass hunter2'",
    ],
)
def test_command_line_errors_do_not_quote_passwords(line: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(shlex.split(line)) == 2
    assert "hunter2" not in "".join(capsys.readouterr())


@pytest.mark.parametrize(
    "text",
    ["requirepass = 4242", "user = ['a on >4242', 1]", "[cluster]\nsecret = 4242", "[[cluster]]\nsecret = '4242'"],
)
def test_configuration_errors_do_not_quote_secrets(text: str, tmp_path: Path) -> None:
    (tmp_path / "c.toml").write_text(text)
    with pytest.raises(ConfigError) as raised:
        load(tmp_path / "c.toml", {})
    assert "4242" not in raised.value.reason


@pytest.mark.parametrize("line", ["requirepass=4242", "requirepass\u00a04242", '"requirepass 4242"', ">4242 ~* +@all"])
def test_an_unknown_directive_is_shown_without_its_value(line: str, tmp_path: Path) -> None:
    (tmp_path / "redis.conf").write_text(f"port 1\n{line}\n")
    with pytest.raises(ConfigError, match=r"unknown directive|no-break space") as raised:
        load(tmp_path / "redis.conf", {})
    assert "4242" not in str(raised.value).removeprefix(str(tmp_path))


def test_acl_errors_and_the_slow_log_do_not_quote_passwords() -> None:
    with pytest.raises(UsersError, match="non-ASCII whitespace") as raised:
        Users.from_text("user al on >hunter2\u00a0~*".encode(), "file", default_user(""))
    assert "hunter2" not in str(raised.value)
    assert b"hunter2" not in trimmed([b"CONFIG", b"SET", b"tls-key-file-pass", b"hunter2"])


def test_reprs_do_not_show_secrets() -> None:
    flags = dict.fromkeys(("requirepass", "cluster-secret", "tls-key-file-pass", "user", "rename-command"), "hunter2")
    config = load(environ={}, flags=flags)
    assert "hunter2" not in repr((config, parameters(config), Address.parse("redis://:hunter2@localhost")))


@pytest.mark.parametrize(
    ("url", "user", "password"),
    [
        ("localhost:1", "", "a/b@#\udcff"),
        ("redis://al@localhost:1", "al", "a/b@#\udcff"),
        ("redis://:own@localhost:1", "", "own"),
    ],
)
def test_the_environment_supplies_a_missing_password(
    url: str, user: str, password: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(AUTH_VARIABLE, "a/b@#\udcff")
    assert Address.parse(with_password(url)) == Address("localhost", 1, password, user)


def test_only_secrets_are_masked() -> None:
    line = "--port 1 --user=é --tls-auth-clients no --requirepass {0} --url rediss://al:{0}@h:1 redis://h:1"
    assert masked(line.format("a@b").split()) == line.format("***").replace("é", "**").split()
    words = ["--requirepass pw", "--tls-key-file-pass pw", "--user al", ">pw", "--port 1", "-a", "pw", "file"]
    expected = ["--requirepass **", "--tls-key-file-pass pw", "--user **", "***", "--port 1", "-a", "**", "file"]
    assert masked(words, keep=["--tls-key-file-pass"]) == expected
    line = "config set timeout 5 requirepass {} --url h:1"
    assert masked(line.format("abc").split()) == line.format("***").split()


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
@pytest.mark.parametrize(
    "line", ["server --requirepass hunter2 --port {free}", "top --url :hunter2@127.0.0.1:{silent}"]
)
def test_a_running_command_hides_its_password(line: str, tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        words = line.format(free=free_ports(1), silent=silent.getsockname()[1]).split()
        variables = environment({"DIR": str(tmp_path)})
        with subprocess.Popen([sys.executable, "-m", "respkv", *words], cwd=ROOT, env=variables) as process:
            try:
                wait_until(lambda: b"*******" in Path(f"/proc/{process.pid}/cmdline").read_bytes(), "it is masked")
            finally:
                process.kill()
                process.wait(START_S)
