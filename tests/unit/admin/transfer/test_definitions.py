"""Comparing function libraries, and telling a server that has no definitions from one that cannot show them."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest
from hiredis import ReplyError

from respkv.admin.client import ClientError
from respkv.admin.transfer.comparing import databases, definition_differences
from respkv.admin.transfer.target.indexes import is_skippable
from respkv.keyspace import rdb
from respkv.replies import errors

LIST = "FUNCTION LIST WITHCODE"


def server(replies: dict[str, Any]) -> Any:
    unknown = ReplyError("ERR unknown command 'it'")
    return Mock(ask=lambda commands: [replies.get(" ".join(command), unknown) for command in commands])


def having(**libraries: bytes) -> Any:
    return server({LIST: [[b"library_name", name.encode(), b"library_code", code] for name, code in libraries.items()]})


def test_the_libraries_of_all_masters_are_compared() -> None:
    masters, target = [having(a=b"1", b=b"1"), having(b=b"2", c=b"1")], having(b=b"2", c=b"1", d=b"1")
    found = definition_differences(masters, target, pytest.fail)
    assert list(map(str, found)) == [
        "a (function library): only at the source",
        "b (function library): different code",
        "d (function library): only at the target",
    ]
    assert definition_differences(masters, target, pytest.fail, only_database=1) == found[:2]


def test_function_dump_serves_a_user_who_may_not_list() -> None:
    code = b"#!lua name=a\nreturn"
    source = server({LIST: ReplyError("NOPERM no"), "FUNCTION DUMP": rdb.dump_libraries([code])})
    assert definition_differences([source], having(a=code), pytest.fail) == []


def test_a_disabled_command_does_not_pass_for_a_server_without_functions() -> None:
    assert len(definition_differences([having(a=b"1")], server({}), pytest.fail)) == 1
    warn, disabled = Mock(), server({"FCALL": ReplyError("ERR wrong number of arguments")})
    assert (definition_differences([disabled], having(), warn), warn.call_count) == ([], 1)


@pytest.mark.parametrize("command", [LIST, "FT._LIST"])
@pytest.mark.parametrize("error", ["BUSY still", errors.corrupt_value("shard 0").text])
def test_a_failing_server_fails_the_comparison(command: str, error: str) -> None:
    with pytest.raises(ClientError, match="cannot compare"):
        definition_differences([having()], server({command: ReplyError(error)}), pytest.fail)


def test_a_database_is_scanned_even_if_info_omits_it() -> None:
    silent = Mock(text=lambda *_: "")
    assert (databases(silent), databases(silent, 3)) == ({0: 0}, {3: 0})


def test_an_import_skips_an_index_only_if_respkv_cannot_have_it() -> None:
    assert not is_skippable(ReplyError(errors.oom().text))
    assert is_skippable(ReplyError(errors.unsupported_command(b"FT.SYNUPDATE").text))
