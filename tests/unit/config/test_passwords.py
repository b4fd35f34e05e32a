"""Secrets from files, and the mistakes that would leave a node without the intended password."""

from __future__ import annotations

import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from respkv.admin.overview import find_warnings
from respkv.admin.tls import TlsOptions
from respkv.cli import commands
from respkv.cli.credentials import AUTH_VARIABLE, SOURCE_AUTH_VARIABLE, with_password
from respkv.config import ConfigError, Live, load, options
from respkv.config.advice import secret_mistakes
from respkv.config.machine import Machine
from respkv.config.rewrite import rewritten
from respkv.server import preflight
from tests.sim.cluster import Sim

SECRETS = [name for name, option in options().items() if option.secret and name != "cluster.alternate-secret"]


def written(path: Path, content: str | bytes) -> str:
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    return str(path)


@pytest.fixture
def file(tmp_path: Path) -> str:
    return written(tmp_path / "password", "from file\n")


@pytest.mark.parametrize("name", SECRETS)
def test_every_secret_option_is_read_from_a_file_in_every_source(tmp_path: Path, file: str, name: str) -> None:
    option, file_option = options()[name], options()[f"{name}-file"]
    toml = written(tmp_path / "respkv.toml", f'{file_option.name} = "password"')
    conf = written(tmp_path / "redis.conf", f"port 6379\n{file_option.flag[2:]} {file}\n")
    for config in (
        load(environ={f"{option.variable}_FILE": file}),
        load(environ={}, flags={file_option.flag[2:]: file}),
        load(Path(toml), {}),
        load(Path(conf), {}),
    ):
        assert getattr(config.cluster if "." in name else config, option.field) in ("from file", ("from file",))
        assert "from file" not in repr(config)


@pytest.mark.parametrize("content", [b"a #b", b"a #b\r\n\r\n", "a #b\n".encode("utf-16"), b"\xef\xbb\xbfa #b\n"])
def test_a_password_file_may_come_from_any_editor(tmp_path: Path, content: bytes) -> None:
    config = load(environ={"RESPKV_REQUIREPASS_FILE": written(tmp_path / "file", content)})
    assert (config.requirepass, config.warnings) == ("a #b", ())


@pytest.mark.parametrize("content", [None, b"", b" \n", b"# hush\nhush\n", b"hush" * 10_000], ids=range(5))
def test_an_unusable_password_file_is_an_error(tmp_path: Path, content: bytes | None) -> None:
    if content is not None:
        written(tmp_path / "file", content)
    with pytest.raises(ConfigError, match=r"^requirepass-file: ") as caught:
        load(environ={"RESPKV_REQUIREPASS_FILE": str(tmp_path / "file")})
    assert "hush" not in str(caught.value)


def test_a_password_and_its_file_share_the_precedence_of_the_sources(tmp_path: Path, file: str) -> None:
    toml = Path(written(tmp_path / "respkv.toml", 'requirepass = "toml"'))
    assert load(toml, {"RESPKV_REQUIREPASS_FILE": file}).requirepass == "from file"
    config = load(toml, {"RESPKV_REQUIREPASS_FILE": "absent"}, {"requirepass": "flag"})
    assert (config.requirepass, config.warnings) == ("flag", ())
    config = load(environ={"RESPKV_REQUIREPASS_FILE": "absent", "RESPKV_REQUIREPASS": "variable"})
    assert (config.requirepass, [each.option for each in config.warnings]) == ("variable", ["requirepass-file"])
    assert load(environ={"RESPKV_REQUIREPASS_FILE": file}, flags={"requirepass": ""}).requirepass == "from file"


def test_the_entries_of_a_file_add_to_those_of_the_option(tmp_path: Path) -> None:
    users = written(tmp_path / "users", "# our users\ndefault off\n\nalice on >old\n")
    config = load(environ={"RESPKV_USER_FILE": users}, flags={"user": "alice on >new"})
    assert config.user == ("default off", "alice on >new")
    with pytest.raises(ConfigError, match="has no entries"):
        load(environ={"RESPKV_USER_FILE": written(tmp_path / "users", "# none yet\n")})


def test_config_rewrite_keeps_the_password_in_its_own_file(tmp_path: Path, file: str) -> None:
    content = 'requirepass-file = "password"\n'
    live = Live(load(Path(written(tmp_path / "respkv.toml", content)), {}))
    live.set({"requirepass": "new"})
    with pytest.raises(ConfigError, match="write the new password to that file"):
        rewritten(live.config, live.changed)
    written(Path(file), "new\n")
    assert rewritten(live.config, live.changed)[1].decode() == content


def test_the_processes_of_a_machine_read_the_same_file(tmp_path: Path, file: str) -> None:
    settings = written(tmp_path / "machine.toml", 'shared-port = 6000\nrequirepass-file = "password"\n')
    generated = Machine(Path(settings), {}).process_files([1], 1 << 30)[1]
    assert file in generated
    assert "from file" not in generated


@pytest.mark.parametrize("variable", [AUTH_VARIABLE, SOURCE_AUTH_VARIABLE])
def test_the_tools_read_passwords_from_files(monkeypatch: pytest.MonkeyPatch, file: str, variable: str) -> None:
    monkeypatch.setenv(f"{variable}_FILE", file)
    assert with_password("db:6379", variable) == "redis://:from%20file@db:6379"
    monkeypatch.setenv(f"{variable}_FILE", f"{file}.absent")
    with pytest.raises(ConfigError, match=f"^{variable}_FILE: .* no such file"):
        with_password("db:6379", variable)
    monkeypatch.setenv(variable, "direct")
    assert with_password("db:6379", variable) == "redis://:direct@db:6379"


def test_a_tool_may_need_a_passphrase_from_a_pipe_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    reading, writing = os.pipe()
    os.write(writing, b"phrase\n")
    os.close(writing)
    monkeypatch.setenv("RESPKVCLI_KEY_PASS_FILE", f"/dev/fd/{reading}")
    try:
        assert [TlsOptions.from_environment().key_pass for _ in range(2)] == ["phrase", "phrase"]
    finally:
        os.close(reading)


@pytest.mark.parametrize(
    ("name", "meant"),
    [
        *((name, "requirepass") for name in ("password", "pass", "passwd", "pwd", "auth", "redis-password")),
        *((name, "requirepass") for name in ("require-pass", "requirepas", "auth-token", "cluster-password")),
        *((name, "requirepass-file") for name in ("password-file", "passfile", "requirepass_path")),
        ("sentinel-pass", "sentinel-password"),
        ("tls-key-pass", "tls-key-file-pass"),
    ],
)
def test_an_unknown_password_option_points_to_the_right_one(tmp_path: Path, name: str, meant: str) -> None:
    with pytest.raises(ConfigError, match=rf"did you mean --{meant}\?"):
        load(environ={}, flags={name: "hush"})
    for path, content in (("respkv.toml", f'{name} = "hush"'), ("redis.conf", f"port 6379\n{name} hush")):
        with pytest.raises(ConfigError, match=rf"did you mean {meant}\?"):
            load(Path(written(tmp_path / path, content)), {})


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("server --password hush", "did you mean --requirepass?"),
        ("server --password-file=hush", "did you mean --requirepass-file?"),
        ("server -a hush", "did you mean --requirepass?"),
        ("cluster unused --requirepass hush", "RESPKV_REQUIREPASS"),
        ("status --pass=hush", "RESPKVCLI_AUTH_FILE"),
    ],
)
def test_an_unknown_password_flag_says_where_the_password_goes(
    capsys: pytest.CaptureFixture[str], line: str, advice: str
) -> None:
    assert commands.run(line.split()) == 2
    message = capsys.readouterr().err
    assert advice in message
    assert "hush" not in message


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *(
            (name, "hush")
            for name in ("RESPKV_PASSWORD", "RESPKV_PASSWORD_FILE", "respkv_requirepass", "RESPKV_ACL_FILE")
        ),
        *((name, "hush") for name in ("REDIS_PASSWORD", "REDIS_PASS", "VALKEY_PASSWORD_FILE", "REDIS_ACLFILE")),
        ("REDIS_ARGS", "--requirepass hush"),
        ("VALKEY_EXTRA_FLAGS", "--aclfile /hush"),
    ],
)
def test_a_node_that_would_be_open_refuses_a_password_that_it_does_not_read(name: str, value: str) -> None:
    for other in ({}, {"RESPKV_REQUIREPASS": ""}, {"RESPKV_USER": "app on >pw"}):
        with pytest.raises(ConfigError, match=f"{name}: .* Set RESPKV_REQUIREPASS") as refused:
            preflight.check_users(load(environ={name: value} | other))
        assert "hush" not in str(refused.value)
    for other in ({"RESPKV_REQUIREPASS": "pw"}, {"RESPKV_USER": "default off"}):
        preflight.check_users(load(environ={name: value} | other))


def test_other_variables_are_not_taken_for_passwords() -> None:
    names = ("ENV_FILE", "SECRET", "SENTINEL_PASS", "MASTERAUTH", "ALLOW_EMPTY_PASSWORD", "AUTH_SERVICE_HOST", "BYPASS")
    environ = {f"RESPKV_{name}": "x" for name in names} | {"RESPKV_PASSWORD": "", "REDIS_PASSWORD": ""}
    environ |= dict.fromkeys(("RESPKVCLI_AUTH", "REDISCLI_AUTH", "REDIS_ARGS", "RESPKV_ENV_REDIS_PASSWORD"), "x")
    environ |= dict.fromkeys(("RESPKV_AUTH_PORT", "RESPKV_AUTH_PORT_80_TCP"), "tcp://10.0.0.1:80")
    assert not load(environ=environ).unread_passwords


@pytest.mark.parametrize(
    "text", ["${REDIS_PASSWORD}", "${PW:-x}", "$(REDIS_PASSWORD)", "$PASSWORD", "{{ .Values.pw }}"]
)
@pytest.mark.parametrize("name", ["requirepass", "user", "sentinel-password"])
def test_a_node_refuses_an_unexpanded_variable_as_a_password(name: str, text: str) -> None:
    value = f"alice on >{text} +@all" if name == "user" else text
    with pytest.raises(ConfigError, match=f"{name}: .* not expanded") as refused:
        preflight.check_users(load(environ={options()[name].variable: value}))
    assert text not in str(refused.value)


def test_an_unexpanded_variable_as_the_secret_is_reported_at_the_start(tmp_path: Path) -> None:
    config = load(environ={"RESPKV_CLUSTER_SECRET": "${SECRET}"}, flags={"dir": str(tmp_path)})
    assert "not expanded" in preflight.warnings(config)["cluster.secret"]


@pytest.mark.parametrize("password", ["pa$$WORD", "$2b$12$abcdef", "#x9$AB{1}", "$ecret"])
def test_an_ordinary_password_is_not_reported(password: str) -> None:
    assert not secret_mistakes(load(environ={"RESPKV_REQUIREPASS": password}))


@pytest.mark.parametrize("name", ["cluster.secret", "cluster.alternate-secret"])
def test_a_comment_in_the_secret_file_is_reported_at_the_start(tmp_path: Path, name: str) -> None:
    lines = ["# the cluster secret of the production nodes", "5f" * 32]
    secret_file = written(tmp_path / "secret", "\n".join(lines if name == "cluster.secret" else lines[::-1]))
    warnings = preflight.warnings(load(environ={}, flags={"cluster-secret-file": secret_file, "dir": str(tmp_path)}))
    assert list(warnings) == [name]
    assert "looks like a comment" in warnings[name]


def test_status_warns_until_the_mistake_is_corrected() -> None:
    with Sim(nodes=1, replicas=1) as sim, sim.connect("a") as client:

        def warnings() -> list[str]:
            lines = bytes(client("INFO respkv")).decode().splitlines()
            info = dict(line.split(":", 1) for line in lines if ":" in line)
            return find_warnings([Mock(node="a", error="", is_strict=False, info=info)])

        client("CONFIG SET requirepass ${REDIS_PASSWORD}")
        (warning,) = warnings()
        assert "`requirepass` on a looks like a variable" in warning
        assert "requirepass-file" in warning
        client("CONFIG SET requirepass hunter2")
        assert not warnings()
