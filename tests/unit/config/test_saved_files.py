"""A `redis.conf` or an ACL file is read as Redis reads it, or the error names the line and the real cause."""

from __future__ import annotations

from pathlib import Path

import pytest

import respkv.server.commands  # noqa: F401 - fills the command table
from respkv.acl.user import default_user
from respkv.acl.users import Users, UsersError
from respkv.config import Config, ConfigError, load

HASH = "#" + "0a" * 32


def loaded(directory: Path, data: bytes) -> Config:
    (directory / "redis.conf").write_bytes(data)
    return load(directory / "redis.conf", {})


def test_tabs_and_number_signs_that_redis_accepts(tmp_path: Path) -> None:
    lines = [
        "\ufefftimeout\t5\t",
        "requirepass #a\u00a0b",
        'masterauth "a # b"',
        "rename-command KEYS #k",
        f"user u {HASH}",
    ]
    config = loaded(tmp_path, "\r\n".join(lines).encode())
    assert (config.timeout_s, config.requirepass) == (5, "#a\u00a0b")
    assert (config.rename_command, config.user) == (("KEYS #k",), (f"u {HASH}",))


def test_obsolete_and_undocumented_directives_have_no_effect(tmp_path: Path) -> None:
    names = ["list-max-ziplist-entries", "list-max-ziplist-value", "lua-replicate-commands", "watchdog-period"]
    config = loaded(tmp_path, "".join(f"{name} 512\n" for name in names).encode())
    assert f"have no effect: {', '.join(names)}" in str(config.warnings[0])


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        *(
            (line, "no-break space")
            for line in ("maxmemory\u00a0100mb", "timeout 5\u00a0", "save 60\u00a01", "\u00a0# a")
        ),
        (b"maxmemory\xa0100mb", "not UTF-8"),
        ("\ufefftimeout 5", "byte-order mark"),  # two files were concatenated
        ("appendonly \u200byes", "zero width space"),
        *(
            (f"{line}\t# it's hunter2", "comment")
            for line in ("timeout 5", "save 60 1", "bind ::1", "dir /", "user u on")
        ),
        ('rename-command KEYS "" #hunter2', "comment"),
    ],
)
def test_errors_in_a_redis_conf(tmp_path: Path, line: str | bytes, cause: str) -> None:
    with pytest.raises(ConfigError, match=rf"redis.conf:2: .*{cause}") as error:
        loaded(tmp_path, b"port 7000\n" + (line if isinstance(line, bytes) else line.encode()))
    assert "hunter2" not in str(error.value)


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        *((line, "tab") for line in ("user\tu\ton", "user u\ton", "user u on >hunter2\t~*", "user u ~a\tb")),
        *((f"user u on {HASH}{comment}", "comment") for comment in (" # hunter2", " #hunter2", "\t# a")),
        *((line, "no-break space") for line in ("\u00a0user u on", "user u on\u00a0", "\u00a0")),
        ("\ufeffuser u on", "byte-order mark"),
    ],
)
def test_errors_in_an_acl_file(line: str, cause: str) -> None:
    with pytest.raises(UsersError, match=rf"file:2: [^:]*{cause}") as error:
        Users.from_text(f"user a on\t ~*\t\r\n{line}\r\n".encode(), "file", default_user())
    assert "file:1" not in str(error.value)
    assert "hunter2" not in str(error.value)
