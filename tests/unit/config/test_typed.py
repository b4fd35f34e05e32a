"""Tolerance for encodings, stray whitespace and quotes, and for environment variables that other software sets."""

from __future__ import annotations

import codecs
import dataclasses
from pathlib import Path
from typing import Any

import pytest

from respkv.config import Config, ConfigError, Live, load, options

FILE = 'node = "n1"\nrequirepass = "Café"\nappendfsync = "everysec"\n[cluster]\nsecret = "ключ"\nshards = 5\n'


def loaded(tmp_path: Path, data: bytes) -> Config:
    (tmp_path / "respkv.toml").write_bytes(data)
    return load(tmp_path / "respkv.toml", {})


def load_error(tmp_path: Path, text: str, encoding: str = "utf-8") -> str:
    with pytest.raises(ConfigError) as refused:
        loaded(tmp_path, text.encode(encoding))
    return str(refused.value).removeprefix(f"{tmp_path / 'respkv.toml'}: ")


# --- variables ---


def test_kubernetes_and_docker_service_variables_are_ignored_silently() -> None:
    config = load(
        environ={
            "RESPKV_PORT": "tcp://10.0.0.1:6379",
            "RESPKV_PORT_6379_TCP": "tcp://10.0.0.1:6379",
            "RESPKV_PORT_6379_TCP_PROTO": "tcp",
            "RESPKV_PORT_6379_TCP_PORT": "6379",
            "RESPKV_PORT_6379_TCP_ADDR": "10.0.0.1",
            "RESPKV_SERVICE_HOST": "10.0.0.1",
            "RESPKV_SERVICE_PORT": "6379",
            "RESPKV_SERVICE_PORT_CLUSTER_VIEW": "7379",
            "RESPKV_METRICS_PORT": "tcp://10.0.0.2:9121",
            "RESPKV_METRICS_SERVICE_HOST": "10.0.0.2",
            "RESPKV_NAME": "/web/respkv",
            "RESPKV_ENV_RESPKV_DIR": "/data",
        }
    )
    assert config == load(environ={})
    assert config.warnings == ()


def test_unknown_variables_are_ignored_with_one_warning() -> None:
    environ = {"RESPKV_PROT": "1", "RESPKV_SECRET": "x", "RESPKV_XYZZY": "2", "respkv_timeout": "3", "OTHER": "4"}
    config = load(environ=environ | {"RESPKV_CONFIG": "read by the command line", "RESPKV_EMPTY": ""})
    assert config == load(environ={})
    [warning] = config.warnings
    assert str(warning) == (
        "environment: unknown variables are ignored: RESPKV_PROT (did you mean RESPKV_PORT?), RESPKV_SECRET (did you "
        "mean RESPKV_CLUSTER_SECRET?), RESPKV_XYZZY, respkv_timeout (did you mean RESPKV_TIMEOUT?)"
    )


def test_an_empty_variable_counts_as_unset(tmp_path: Path) -> None:
    (tmp_path / "respkv.toml").write_text('timeout = 7\nrequirepass = "x"\nlog-file = "log"\n')
    empty = {"RESPKV_TIMEOUT": "", "RESPKV_REQUIREPASS": "", "RESPKV_LOG_FILE": "\r", "RESPKV_CLUSTER_NODES": ""}
    assert load(tmp_path / "respkv.toml", empty) == load(tmp_path / "respkv.toml", {})


def test_an_invalid_value_in_a_variable_is_rejected() -> None:
    with pytest.raises(ConfigError, match="RESPKV_PORT: argument couldn't be parsed into an integer"):
        load(environ={"RESPKV_PORT": "http"})


# --- files ---


@pytest.mark.parametrize(
    "data",
    [
        codecs.BOM_UTF8 + FILE.encode(),
        codecs.BOM_UTF16_LE + FILE.encode("utf-16-le"),
        codecs.BOM_UTF16_BE + FILE.encode("utf-16-be"),
        FILE.encode("utf-16-le"),
        FILE.encode("utf-16-be"),
        FILE.replace("\n", "\r\n").encode(),
        FILE.replace("\n", "\r").encode(),
        FILE.rstrip().encode(),
        FILE.replace("everysec", " EverySec\u00a0").encode(),
    ],
)
def test_encoding_and_line_endings_do_not_change_the_result(tmp_path: Path, data: bytes) -> None:
    assert loaded(tmp_path, data) == loaded(tmp_path, FILE.encode())


def test_syntax_errors_report_the_line_and_the_likely_cause(tmp_path: Path) -> None:
    assert load_error(tmp_path, 'node = "n1"\nrequirepass = "é"\n', "cp1252") == (
        "line 2 is not UTF-8: save the file in that encoding"
    )
    for text, hint in (
        ("dir = \u201c/data\u201d", "the line contains a left double quotation mark (U+201C)"),
        ("timeout =\u00a05", "the line contains a no-break space (U+00A0)"),
        ("protected-mode = no", 'quote strings ("yes"), and write true and false in lower case'),
    ):
        found = load_error(tmp_path, f"port = 1\n{text}\n")
        assert found.startswith("not valid TOML: Invalid value (at line 2, column ")
        assert found.endswith(f"; {hint}")
    for key in ("Port", "PORT"):
        assert load_error(tmp_path, f"{key} = 1") == f"{key}: unknown option, did you mean port?"
    assert load_error(tmp_path, "Cluster_Port = 1") == "Cluster_Port: unknown option, did you mean cluster-port?"
    assert load_error(tmp_path, "unixsocketperm = 0o700") == (
        'unixsocketperm: must be octal digits without the 0o prefix, such as "700"'
    )


# --- values ---


@pytest.mark.parametrize("text", ["7001\r", " 7001 ", '"7001"', "'7001'\r", "\u201c7001\u201d", "7001\u200b"])
def test_surrounding_whitespace_and_quotes_are_stripped(text: str) -> None:
    assert load(environ={"RESPKV_PORT": text}).port == load(environ={}, flags={"port": text}).port == 7001


def test_whitespace_is_stripped_in_node_tables(tmp_path: Path) -> None:
    text = '[[cluster.nodes]]\nid = "n1 "\nhost = "10.0.0.1\u00a0"\nport = 7001\n'
    assert loaded(tmp_path, text.encode()).self_node.host == "10.0.0.1"


@pytest.mark.parametrize(
    ("password", "is_suspicious"), [("hush\r", True), ('"hush"', True), ("hu\u00a0sh", True), ("hush hush", False)]
)
def test_a_password_is_kept_verbatim_with_a_warning_if_it_looks_wrong(password: str, is_suspicious: bool) -> None:
    config = load(environ={"RESPKV_REQUIREPASS": password, "RESPKV_CLUSTER_SECRET": "plain"})
    assert config.requirepass == password
    assert [warning.option for warning in config.warnings] == ["RESPKV_REQUIREPASS"] * is_suspicious
    assert "hu" not in str(config.warnings)


@pytest.mark.parametrize("text", ["~/data", "~/data\r", ' "~/data" '])
def test_a_tilde_expands_to_the_home_directory(text: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", "/home/me")
    for config in (load(environ={"RESPKV_DIR": text}), load(environ={}, flags={"dir": text})):
        assert (config.dir, config.warnings) == (Path("/home/me/data"), ())
    assert load(environ={}, flags={"dir": "./~"}).dir == Path("~")
    assert load(environ={}, flags={"log-file": text}).log_file == Path("/home/me/data")


@pytest.mark.parametrize("name", ["~", "data\r", "$HOME"])
def test_existing_data_under_the_literal_name_is_used(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / name / "journal").mkdir(parents=True)
    config = load(environ={"RESPKV_DIR": name})
    assert config.dir == Path(name)
    [warning] = config.warnings
    assert warning.option == "RESPKV_DIR"
    assert repr(name) in warning.reason
    file = tmp_path / "respkv.toml"
    file.write_text(f"dir = {name!r}" if name != "data\r" else 'dir = "data\\r"')
    assert load(file, {}).dir == tmp_path / name


def test_an_empty_directory_under_the_literal_name_is_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "data\r").mkdir()
    assert load(environ={"RESPKV_DIR": "data\r"}).dir == Path("data")


# --- CONFIG SET ---

VALUES = [
    "", "word", "yes", "0", "1", "-1", "-2", "01", "1 2", "1.5", "0.5", "nan", "inf", "5%", "101%", "64kb", "1gb",
    "1tb", "2147483648", "4294967296", "9223372036854775808", "18446744073709551616", "debug", "KEA", "normal 0 0 0",
    "normal 0 0", "TLSv1.3", "a_b", "50 99", "optional", "ip", "noeviction", "allchannels", "\0",
]  # fmt: skip


def outcome(change: Any) -> str:
    try:
        change()
    except ConfigError as error:
        return error.reason.partition("; ")[0]  # CONFIG SET keeps to Redis's text, without advice
    return "accepted"


def test_config_set_validates_like_startup() -> None:
    live = {name: option for name, option in options().items() if option.live}
    assert len(live) > 30
    defaults, differ = load(environ={}), []
    for name in live:
        for value in VALUES:
            if name == "client-output-buffer-limit" and " " not in value:
                continue  # a single size is accepted only at startup
            at_start = outcome(lambda name=name, value=value: load(environ={}, flags={name: value}))
            later = outcome(lambda name=name, value=value: Live(defaults).set({name: value}))
            if at_start != later:
                differ.append((name, value, at_start, later))
    assert differ == []


def test_equality_ignores_only_the_file_the_warnings_and_the_implied_addresses() -> None:
    ignored = {field.name for field in dataclasses.fields(Config) if not field.compare}
    assert ignored == {"file", "warnings", "has_bind", "loopback_addresses", "routed_addresses"}
