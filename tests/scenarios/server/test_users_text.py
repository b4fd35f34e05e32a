"""Text from users never becomes a field or a line of INFO or CLIENT LIST."""

from __future__ import annotations

import pytest

from respkv.admin.client import parse_info
from tests.support.wire import Wire

SEPARATORS = "\v\f\x1c\x1d\x1e\x85\u2028\u2029"  # those of `str.splitlines`, apart from CR and LF


def fail_with(wire: Wire, code: bytes) -> None:
    wire([b"EVAL", b"return redis.error_reply(ARGV[1] .. ' is not valid')", b"0", code])


@pytest.mark.parametrize("code", [*(f"x{each}node:forged".encode() for each in SEPARATORS), b"\xff\x1b[2J"])
def test_the_error_code_of_a_script_is_one_printable_field(wire: Wire, code: bytes) -> None:
    wire("CONFIG RESETSTAT")
    fail_with(wire, code)
    _, line = wire("INFO errorstats").decode().splitlines()
    assert line.isprintable()
    assert line.partition(":")[2] == "count=1"


def test_error_codes_that_differ_only_in_the_syntax_of_info_share_a_field(wire: Wire) -> None:
    wire("CONFIG RESETSTAT")
    for code in (b"user:17", b"user#17", b"user_17"):
        fail_with(wire, code)
    assert wire("INFO errorstats") == b"# Errorstats\r\nerrorstat_user_17:count=3\r\n"


def test_a_user_name_stays_on_its_line_of_client_list(wire: Wire) -> None:
    name = "a\x1b[2J\u2028id=0".encode()
    assert wire([b"ACL", b"SETUSER", name, b"on", b"nopass", b"+@all"]) == b"OK"
    wire([b"AUTH", name, b"any"])
    [line] = wire("CLIENT INFO").decode().splitlines()
    assert r" user=a\x1b[2J\u2028id=0 " in line


@pytest.mark.parametrize("separator", SEPARATORS)
def test_the_tools_do_not_split_a_line_of_another_server(separator: str) -> None:
    assert parse_info(f"node:n1\r\nerrorstat_x{separator}node:count=1\r\n")["node"] == "n1"
