"""ACL files are read as editors save them, and ambiguous ones are rejected."""

from __future__ import annotations

import codecs

import pytest

import respkv.server.commands  # noqa: F401 - fills the command table
from respkv.acl.user import default_user
from respkv.acl.users import Users, UsersError
from respkv.config.textfile import to_utf8

TEXT = "user alice on >secret ~café:* +@read -@dangerous\nuser bob off nopass &news:* +get\n"


def read(data: bytes) -> list[bytes]:
    return Users.from_text(to_utf8(data), "file", default_user()).lines()


@pytest.mark.parametrize(
    "data",
    [
        codecs.BOM_UTF8 + TEXT.encode(),
        codecs.BOM_UTF16_LE + TEXT.encode("utf-16-le"),
        TEXT.encode("utf-16-be"),
        TEXT.replace("\n", "\r\n").encode(),
        TEXT.replace("\n", "\r").encode(),
        TEXT.rstrip().encode(),
    ],
)
def test_users_are_the_same_however_the_file_was_saved(data: bytes) -> None:
    assert read(data) == read(TEXT.encode())


@pytest.mark.parametrize("encoding", ["utf-8", "latin-1"])
@pytest.mark.parametrize(
    "line",
    [
        "user\u00a0bob on",
        "user bob\u00a0on",
        "user bob on >pw\u00a0~*",
        "user bob on nopass +@all ~*\u00a0-@dangerous",
    ],
)
def test_unicode_whitespace_is_rejected_where_it_would_hide_a_rule(line: str, encoding: str) -> None:
    with pytest.raises(UsersError, match=r"^file:2: '.*' contains non-ASCII whitespace"):
        read(f"user alice on\n{line}\n".encode(encoding))


def test_names_and_patterns_may_contain_unicode_whitespace() -> None:
    assert read("user jean\u00a0paul on ~mot\u00a0*\n".encode())[1] == (
        "user jean\u00a0paul on ~mot\u00a0* resetchannels -@all".encode()
    )
