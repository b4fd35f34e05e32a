"""Tests how the entries of `rename-command` are parsed."""

from __future__ import annotations

import pytest

from respkv.config import ConfigError
from respkv.server.auth.renaming import renamed


@pytest.mark.parametrize("nothing", ['""', "''", "\u201c\u201d", "\u2018\u2019"])
def test_renaming_to_empty_quotes_disables_a_command(nothing: str) -> None:
    assert renamed([f"FLUSHALL {nothing}"]) == {b"flushall": b""}


def test_disabling_a_command_removes_its_earlier_new_name() -> None:
    assert renamed(["CONFIG c", 'CONFIG ""']) == {b"config": b""}


def test_quotes_around_a_new_command_name_are_stripped() -> None:
    assert renamed(["GET 'read'"]) == {b"get": b"", b"read": b"GET"}
    for name in ('"read', "\u201eread\u201c", "\u00ab\u00bb"):
        with pytest.raises(ConfigError, match="must be a command and its new name"):
            renamed([f"GET {name}"])
