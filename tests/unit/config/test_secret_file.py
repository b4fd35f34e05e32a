"""`cluster.secret-file`: what it may contain, and how a running node reloads it."""

from __future__ import annotations

import asyncio
from contextlib import closing
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from respkv.cli.credentials import masked
from respkv.config import Config, ConfigError, Live, load
from respkv.node.credential_reload import SecretReloader
from respkv.server import preflight


def loaded(file: Path, **environ: str) -> Config:
    return load(environ=environ, flags={"cluster-secret-file": str(file)})


@pytest.mark.parametrize(
    ("content", "secrets"),
    [(b"one", ("one", "")), (b"one\r\ntwo\r\n\r\n", ("one", "two")), ("one\n".encode("utf-16"), ("one", ""))],
)
def test_the_lines_are_the_secret_and_the_alternate(tmp_path: Path, content: bytes, secrets: tuple[str, str]) -> None:
    (tmp_path / "file").write_bytes(content)
    cluster = loaded(tmp_path / "file").cluster
    assert (cluster.secret, cluster.alternate_secret) == secrets


@pytest.mark.parametrize(
    "content", [None, b"", b" \n", b"hush\nhush\nhush", b"hush\xff", b"hush" * 10_000], ids=range(6)
)
def test_an_unusable_file_is_refused_without_showing_it(tmp_path: Path, content: bytes | None) -> None:
    if content is not None:
        (tmp_path / "file").write_bytes(content)
    with pytest.raises(ConfigError, match=r"^cluster\.secret-file: ") as caught:
        loaded(tmp_path / "file")
    assert "hush" not in str(caught.value)


def test_the_secret_has_only_one_source(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="cannot be combined"):
        loaded(tmp_path / "file", RESPKV_CLUSTER_SECRET="other")


def test_the_process_list_shows_the_path_but_no_secret() -> None:
    words = ["--cluster-secret-file", "/run/file", "--cluster-alternate-secret", "hush"]
    assert masked(words) == [*words[:3], "****"]


def test_a_change_is_reloaded_and_an_unusable_file_changes_nothing(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_text("hush-old\n")
    live = Live(loaded(file))
    reloader = SecretReloader(live)
    with capture_logs() as logs, asyncio.Runner() as runner, closing(reloader):
        for content in ("hush-old\n", "hush-new\nhush-old\n", "", ""):
            file.write_text(content)
            runner.run(reloader.poll())
    assert (live.config.cluster.secret, live.config.cluster.alternate_secret) == ("hush-new", "hush-old")
    events = [entry["event"] for entry in logs if entry["event"] != "unsafe_configuration"]  # the secrets are short
    assert events == ["cluster_secret_reloaded", "cluster_secret_not_reloaded"]
    assert "hush" not in repr((logs, live.config, [each.value for each in live.parameters().values()]))


def test_a_short_secret_causes_a_warning_at_startup_and_on_rotation(tmp_path: Path) -> None:
    file, long, short = tmp_path / "secret", "f" * 32, "guessable" + "f" * 22

    def config_with(*secrets: str) -> Config:
        file.write_text("\n".join(secrets))
        return load(environ={}, flags={"cluster-secret-file": str(file), "dir": str(tmp_path)})

    assert list(preflight.warnings(config_with(short))) == ["cluster.secret"]
    assert not preflight.warnings(config_with(long))
    reloader = SecretReloader(Live(config_with(long)))
    file.write_text(f"{long}\n{short}")
    with capture_logs() as logs, asyncio.Runner() as runner, closing(reloader):
        runner.run(reloader.poll())
        runner.run(reloader.poll())
    assert [each["option"] for each in logs if each["event"] == "unsafe_configuration"] == ["cluster.alternate-secret"]
    assert short not in str(logs)
