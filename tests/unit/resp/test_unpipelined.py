"""The shortcut parser accepts exactly one short command with two to nine arguments."""

from __future__ import annotations

import pytest

from respkv.resp.unpipelined import single_command

GET = b"*2\r\n$3\r\nGET\r\n$3\r\nkey\r\n"
SET = b"*3\r\n$3\r\nSET\r\n$3\r\nkey\r\n$5\r\nvalue\r\n"


def command(count: int) -> bytes:
    return b"*%d\r\n" % count + b"".join(b"$%d\r\n%b\r\n" % (size, b"x" * size) for size in range(count))


def test_commands_of_two_to_nine_arguments_are_parsed() -> None:
    for count in range(2, 10):
        assert single_command(command(count)) == [b"x" * size for size in range(count)]
    assert single_command(command(1)) is None
    assert single_command(command(10)) is None
    assert single_command(GET) == [b"GET", b"key"]
    assert single_command(SET) == [b"SET", b"key", b"value"]
    assert single_command(b"*2\r\n$3\r\nGET\r\n$0\r\n\r\n") == [b"GET", b""]


@pytest.mark.parametrize("whole", [GET, SET, command(4), command(9)])
def test_missing_or_extra_bytes_are_left_to_the_general_parser(whole: bytes) -> None:
    for end in range(len(whole)):
        assert single_command(whole[:end]) is None
    for extra in (b"\r", b"\n", b"\r\n", b"*", whole):
        assert single_command(whole + extra) is None


@pytest.mark.parametrize(
    "data",
    [
        b"*2\r\n$3\r\nGET\r\n$4\r\nkey\r\n",
        b"*2\r\n$3\r\nGET\r\n$03\r\nkey\r\n",
        b"*2\r\n$+3\r\nGET\r\n$3\r\nkey\r\n",
        b"*3\r\n$3\r\nGET\r\n$3\r\nkey\r\n",
        b"*2\r\n$3\r\nSET\r\n$3\r\nkey\r\n$1\r\nv\r\n",
        b"*2\r\n:3\r\nGET\r\n$3\r\nkey\r\n",
        b"*2\r\n$3\r\nGET\r\n$4\r\nk\r\ny\r\n",
        command(4).replace(b"*4", b"*5"),
        command(5).replace(b"*5", b"*4"),
        command(5).replace(b"$3", b"$4"),
        command(9).replace(b"*9", b"*09"),
        b"*2\r\n$3\r\nGET\r\n$4096\r\n" + b"k" * 4096 + b"\r\n",
    ],
)
def test_a_header_that_does_not_match_its_data_is_left_to_the_general_parser(data: bytes) -> None:
    assert single_command(data) is None
