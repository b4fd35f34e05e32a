"""Configured files that can be read only once."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from respkv.admin.tls import TlsOptionError, TlsOptions
from respkv.config import ConfigError, load
from respkv.config.rewrite import rewritten
from respkv.net import tls
from respkv.server import preflight
from tests.sim.cluster import Sim

Pipe = Callable[[bytes], Path]


@pytest.fixture
def pipe(tmp_path: Path) -> Iterator[Pipe]:
    """Returns a function that names a pipe with the given content, as the shell's `<(...)` does."""

    def create(content: bytes) -> Path:
        reading, writing = os.pipe()
        stack.callback(os.close, reading)
        os.write(writing, content)
        os.close(writing)
        (path := tmp_path / f"pipe-{reading}").symlink_to(f"/dev/fd/{reading}")
        return path

    with ExitStack() as stack:
        yield create


def test_an_acl_file_is_enforced_and_is_neither_reloaded_nor_replaced(pipe: Pipe) -> None:
    file = pipe(b"user default on >secret ~* &* +@all\n")
    preflight.check_users(load(environ={}, flags={"aclfile": str(file)}))
    with Sim(nodes=1, aclfile=file) as sim:
        wire = sim.connect("a")
        assert str(wire("GET k")).startswith("NOAUTH")
        assert wire("AUTH secret") == b"OK"
        for command in ("ACL LOAD", "ACL SAVE"):
            assert "not a regular file" in str(wire(command))


@pytest.mark.parametrize(
    ("flag", "content"),
    [("include", b"requirepass secret"), ("requirepass-file", b"secret"), ("user-file", b"default on >secret")],
)
def test_a_second_load_finds_the_same_content(pipe: Pipe, flag: str, content: bytes) -> None:
    flags = {flag: str(pipe(content))}
    assert load(environ={}, flags=flags) == load(environ={}, flags=flags) != load(environ={})


def test_a_configuration_file_is_read_once_and_not_rewritten(pipe: Pipe) -> None:
    file = pipe(b"requirepass secret")
    assert [load(file, {}).requirepass for _ in range(2)] == ["secret", "secret"]
    with pytest.raises(ConfigError, match="not a regular file"):
        rewritten(load(file, {}), set())


@pytest.mark.parametrize("flag", ["config", "include", "aclfile"])
def test_an_empty_pipe_is_refused_unlike_the_null_device(pipe: Pipe, flag: str) -> None:
    def start(file: Path) -> None:
        preflight.check_users(load(file, {}) if flag == "config" else load(None, {}, {flag: str(file)}))

    start(Path(os.devnull))
    with pytest.raises(ConfigError, match="othing was written to the pipe"):
        start(pipe(b""))


def test_tls_files_must_be_regular(pipe: Pipe) -> None:
    file = str(pipe(b"-----BEGIN CERTIFICATE-----\n"))
    with pytest.raises(ConfigError, match="not a regular file"):
        tls.load(load(environ={}, flags={"tls-port": "6380", "tls-cert-file": file}))
    with pytest.raises(TlsOptionError, match="not a regular file"):
        TlsOptions(cacert=file).context()
