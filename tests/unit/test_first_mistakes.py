"""The messages for a newcomer's mistakes name the cause and the remedy."""

from __future__ import annotations

import errno
import os
import stat
from pathlib import Path

import pytest

from respkv.cli import main
from respkv.config import ConfigError, load
from respkv.fileio.disk import replace_file
from respkv.system import platform

NODE = "[[cluster.nodes]]\nid = 'n1'\nhost = 'localhost'\nport = 7001\n"


@pytest.mark.parametrize(
    ("text", "remedy"),
    [
        ("[cluster]\nrequirepass = 'x'", "below [cluster] a part of that table; move requirepass to the top"),
        (f"{NODE}maxmemory = '1gb'", "below [[cluster.nodes]] a part of that table; move maxmemory to the top"),
        (f"{NODE}replicas = 1", "move replicas directly below [cluster]"),
    ],
)
def test_an_option_in_the_wrong_table_is_told_where_it_belongs(tmp_path: Path, text: str, remedy: str) -> None:
    (file := tmp_path / "respkv.toml").write_text(text)
    with pytest.raises(ConfigError) as error:
        load(file, {})
    assert remedy in str(error.value)


@pytest.mark.parametrize("option", ["maxmemory", "maxmemory-clients", "read-cache-bytes"])
@pytest.mark.parametrize(
    ("written", "meant"),
    [("2Gi", "2gb"), ("512 MiB", "512mb"), ("1.5gb", "1536mb"), ("1.5G", "1500m"), ("1tb", "1024gb"), ("0.1kb", "102")],
)
def test_a_size_in_another_notation_is_converted(option: str, written: str, meant: str) -> None:
    with pytest.raises(ConfigError, match=f"must be a memory .* write {written} as {meant}$"):
        load(environ={}, flags={option: written})
    load(environ={}, flags={option: meant})


@pytest.mark.parametrize("written", ["", "lots", "-1"])
def test_any_other_invalid_size_lists_the_units(written: str) -> None:
    with pytest.raises(ConfigError, match=r"^--segment-bytes: argument must be a memory value; .* kb, mb or gb$"):
        load(environ={}, flags={"segment-bytes": written})


@pytest.mark.parametrize(
    ("line", "url"),
    [
        ("status --port 7001", "127.0.0.1:7001"),
        ("top -p 7001", "127.0.0.1:7001"),
        ("shard add --host=db1 --port=7001", "db1:7001"),
        ("export file --tls --host ::1", "'rediss://[::1]:6379'"),
        ("backup forget -u redis://:hunter2@db1", "HOST:PORT"),
        ("health --port", "127.0.0.1:6379"),
    ],
)
def test_the_address_flags_of_other_tools_point_to_url(line: str, url: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(line.split()) == 2
    assert capsys.readouterr().err.endswith(f" as --url {url}\n")


@pytest.mark.parametrize("line", ["--port 7000", "--requirepass=hunter2", "--appendonly yes", "--config respkv.toml"])
def test_a_nodes_flag_without_a_command_points_to_server(line: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(line.split()) == 2
    error = capsys.readouterr().err
    assert error.endswith("put its options after `respkv server`\n")
    assert "hunter2" not in error


def test_a_mistyped_command_is_corrected(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["imprt"]) == 2
    assert 'Did you mean "import"?' in capsys.readouterr().err


@pytest.mark.parametrize(
    ("flags", "url"), [([], "HOST:PORT"), (["--url", "redis://:hunter2@127.0.0.1:1"], "redis://127.0.0.1:1")]
)
def test_restoring_a_file_points_to_import(
    tmp_path: Path, flags: list[str], url: str, capsys: pytest.CaptureFixture[str]
) -> None:
    (file := tmp_path / "backup.rdb").touch()
    assert main(["restore", str(file), *flags]) == 2
    assert capsys.readouterr().err.endswith(f"respkv import {file} --url {url}`\n")


def test_a_command_without_url_does_not_point_to_it(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["check", "data", "--port", "7001"]) == 2
    assert "--url" not in capsys.readouterr().err


@pytest.mark.parametrize(("kind", "number"), [("directory", errno.EINVAL), ("file", errno.ENOTSUP)])
def test_a_file_system_that_cannot_sync_is_named_as_the_cause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str, number: int
) -> None:
    def sync(fd: int) -> None:
        if stat.S_ISDIR(os.fstat(fd).st_mode) == (kind == "directory"):
            raise OSError(number, os.strerror(number))

    monkeypatch.setattr(platform, "sync_all", sync)
    monkeypatch.setattr(platform, "sync_data", sync)
    with pytest.raises(OSError, match=f"this file system cannot sync a {kind}.*{tmp_path}") as error:
        replace_file(tmp_path / "file", b"")
    assert error.value.errno == number
