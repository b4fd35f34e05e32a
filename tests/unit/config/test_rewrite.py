"""Tests the content that CONFIG REWRITE writes."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from respkv.config import Config, ConfigError, load
from respkv.config.rewrite import rewritten


def test_config_rewrite_rejects_a_missing_or_invalid_file(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="running without a config file"):
        rewritten(Config(), set())
    file = tmp_path / "respkv.toml"
    file.write_text("timeout = 10\n")
    config = load(file, {})
    file.write_text("timeout = \n")
    with pytest.raises(ConfigError, match="not valid TOML"):
        rewritten(config, {"timeout_s"})
    assert file.read_text() == "timeout = \n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be"])
def test_config_rewrite_reads_utf8_and_utf16_files(tmp_path: Path, encoding: str) -> None:
    file = tmp_path / "respkv.toml"
    file.write_text("# Größe\r\ntimeout = 10\r\n", encoding=encoding, newline="")
    _, content = rewritten(replace(load(file, {}), timeout_s=20), {"timeout_s"})
    assert content.decode() == "# Größe\ntimeout = 20\n"


def test_config_rewrite_rejects_values_that_are_not_utf8(tmp_path: Path) -> None:
    file = tmp_path / "respkv.toml"
    file.write_text("timeout = 10\n")
    config = replace(load(file, {}), requirepass=b"\xff".decode(errors="surrogateescape"))
    with pytest.raises(ConfigError, match="requirepass is not valid UTF-8"):
        rewritten(config, {"requirepass"})
