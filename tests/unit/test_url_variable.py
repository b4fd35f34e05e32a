"""RESPKVCLI_URL, the default of `--url`."""

from __future__ import annotations

import pytest

from respkv.cli.commands import app, run
from respkv.config import ConfigError
from respkv.reporting import suggestions

URL = "rediss://db-0.db-peers:6379"


@pytest.fixture(autouse=True)
def _variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RESPKVCLI_URL", URL)


def url_of(command: str) -> str | None:
    arguments = app.parse_args(command, exit_on_error=False)[1].arguments
    return arguments["flags"].url if "flags" in arguments else arguments.get("url")


@pytest.mark.parametrize("command", ["status", "health", "config get port", "shard replicas 3", "backup run dest"])
def test_the_variable_applies_without_the_flag(command: str) -> None:
    assert url_of(command) == URL
    assert url_of(f"{command} --url other:1") == "other:1"


@pytest.mark.parametrize("command", ["restore dest", "keyslot key"])
def test_the_variable_does_not_make_a_command_connect(command: str) -> None:
    assert url_of(command) is None


def test_a_suggestion_for_the_local_node_overrides_the_variable() -> None:
    with suggestions.command_line():
        suggestions.use_server("127.0.0.1:6379", {})
        assert suggestions.command("status").endswith("status --url 127.0.0.1:6379")


@pytest.mark.parametrize("url", ["", "http://db"])
def test_an_invalid_value_names_the_variable(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RESPKVCLI_URL", url)
    with pytest.raises(ConfigError, match="RESPKVCLI_URL"):
        run(["status"])
