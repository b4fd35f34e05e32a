"""A file that cannot be decoded is refused by name, binary values stay exact, and written TOML reads back."""

from __future__ import annotations

import tomllib
from dataclasses import replace
from pathlib import Path

import pytest
from packaging.requirements import Requirement

import respkv.server.commands  # noqa: F401 - fills the command table
from respkv.acl.users import UsersError
from respkv.config import ConfigError, Live, load
from respkv.config.rewrite import rewritten
from respkv.config.secret_file import read_entries, read_password, read_secrets
from respkv.server.auth.configured import ConfiguredUsers

UNDECODABLE = pytest.mark.parametrize(
    "data",
    ["hush".encode("utf-16")[:-1], "hush\ud800!".encode("utf-16", "surrogatepass"), "hush\n".encode("utf-32"), b"\0"],
    ids=["truncated", "lone surrogate", "utf-32", "nul"],
)


def saved(file: Path, data: bytes) -> Path:
    file.write_bytes(data)
    return file


def users_in(file: Path) -> list[bytes]:
    return ConfiguredUsers(Live(load(environ={}, flags={"aclfile": str(file)}))).users.lines()


@UNDECODABLE
@pytest.mark.parametrize("read", [read_secrets, read_password, read_entries, users_in])
def test_an_undecodable_file_of_secrets_is_refused_without_showing_it(tmp_path, read, data):
    with pytest.raises((ValueError, UsersError), match="/file: the text is neither UTF-8 nor valid UTF-16") as caught:
        read(saved(tmp_path / "file", data))
    assert "hush" not in str(caught.value)


@UNDECODABLE
@pytest.mark.parametrize("name", ["respkv.toml", "redis.conf"])
def test_an_undecodable_configuration_is_neither_loaded_nor_rewritten(tmp_path, name, data):
    config = load(saved(tmp_path / name, b""), {})
    file = saved(tmp_path / name, data)
    for action in (lambda: load(file, {}), lambda: rewritten(config, {"timeout_s"})):
        with pytest.raises(ConfigError, match=f"{name}: .*neither UTF-8"):
            action()


@UNDECODABLE
def test_an_undecodable_included_file_is_named(tmp_path, data):
    included = saved(tmp_path / "more.conf", data)
    with pytest.raises(ConfigError, match=r"more\.conf: .*neither UTF-8"):
        load(saved(tmp_path / "redis.conf", b"include %b" % bytes(included)), {})


def test_binary_secrets_and_patterns_are_unchanged(tmp_path):
    file = tmp_path / "file"
    assert read_password(saved(file, b"\xe9a\0\xff\r\n")).encode(errors="surrogateescape") == b"\xe9a\0\xff"
    assert read_secrets(saved(file, b"one\rtwo")) == ("one\rtwo", "")
    line = b"user u on ~\xff\xfe\x85* resetchannels -@all"
    assert users_in(saved(file, line + b"\n")) == users_in(saved(file, b"\xef\xbb\xbf" + line)) == [line]


def test_every_control_character_reads_back_from_toml(tmp_path):
    file, password = saved(tmp_path / "respkv.toml", b""), "".join(map(chr, range(1, 0xA1))) + "\\e"
    _, content = rewritten(replace(load(file, {}), requirepass=password), {"requirepass"})
    assert tomllib.loads(content.decode()) == {"requirepass": password}


def test_the_releases_of_tomlkit_that_write_an_unreadable_escape_are_excluded():
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]
    (tomlkit,) = (each for each in map(Requirement, project["dependencies"]) if each.name == "tomlkit")
    assert not list(tomlkit.specifier.filter(["0.15.0", "0.15.1"]))
