"""Every error is one line that begins with its code, whatever bytes a client put into it."""

from __future__ import annotations

import inspect
from collections.abc import Callable

import pytest

from respkv.replies import errors
from respkv.replies.reply import RespError

FACTORIES = {
    name: fn
    for name, fn in inspect.getmembers(errors, inspect.isfunction)
    if fn.__module__ == errors.__name__ and inspect.signature(fn).return_annotation == "RespError"
}
HOSTILE = b"a\r\n-ERR b\x00c\xff"
SAMPLES = {
    "bytes": HOSTILE,
    "Sequence[bytes]": [HOSTILE, HOSTILE],
    "str": "text",
    "bool": True,
    "int": 7,
    "float": 0.5,
    "RespError": RespError("ERR x"),
}


@pytest.mark.parametrize("name", FACTORIES)
def test_an_error_is_one_line_with_a_code(name: str) -> None:
    fn: Callable[..., RespError] = FACTORIES[name]
    error = fn(**{name: SAMPLES[each.annotation] for name, each in inspect.signature(fn).parameters.items()})
    code = error.text.split(" ", 1)[0]
    assert code.isupper() or error.text == "Index already exists"  # clients compare this one with Redis's text
    assert code.isalpha()
    assert not set(error.text) & set("\r\n\0")


def test_each_call_makes_a_new_error() -> None:
    assert errors.syntax() is not errors.syntax()
    assert errors.syntax() == errors.syntax()


def test_errors_distinguish_not_applied_from_unknown_outcome() -> None:
    for error in (errors.cluster_down(), errors.misconf("disk full")):
        assert error.text.endswith("the command was not applied")
        assert not errors.is_outcome_unknown(error)
    for error in (errors.timeout(), errors.partly_applied(errors.cluster_down())):
        assert "may have been applied" in error.text
        assert errors.is_outcome_unknown(error)


def test_a_failure_is_recognized_by_the_error_code_alone() -> None:
    replies = errors.cluster_down(), errors.partly_applied(errors.oom()), RespError("BUSY x"), errors.misconf("")
    assert [errors.failure_of(reply) for reply in (*replies, errors.data_limit())] == list(errors.Failure)
    for reply in (errors.busy_key(), errors.generic("TIMEOUT x"), b"TIMEOUT x", None):
        assert errors.failure_of(reply) is None


def test_an_unknown_command_is_told_from_a_wrong_arity() -> None:
    assert errors.is_unknown_command(errors.unknown_command([b"x"]))
    assert errors.is_unknown_command(errors.unknown_subcommand(b"client", b"x"))
    assert not errors.is_unknown_command(errors.arity("unknown"))
    assert errors.is_unknown_command("ERR unknown command `PEXPIRETIME`, with args beginning with: `k`, ")  # Redis 6


def test_a_known_error_is_not_confused_with_a_text_that_it_quotes() -> None:
    quoting = errors.unknown_command([b"x", b"y is not supported by respkv"])
    assert errors.KnownError.of(quoting) is errors.KnownError.UNKNOWN_COMMAND
    assert errors.KnownError.of("BUSYKEY Target key name already exists. (RESTORE no such key)") is None


def test_invalid_utf8_is_echoed_unchanged() -> None:
    assert errors.unknown_command([b"\x80"]).text.encode(errors="surrogateescape")[21:22] == b"\x80"
