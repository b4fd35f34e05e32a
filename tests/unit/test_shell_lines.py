"""The shell reads a file as editors save it like a clean one, or rejects it, and leaves binary values unchanged."""

from __future__ import annotations

import codecs
import io
import re

import pytest

from respkv.cli.shell import lines
from respkv.cli.shell.lines import CHUNK_BYTES, InputError, read_commands

LINES = ["# it's a \"seed", "SELECT 9", "", "  # indented", '  SET k "é 😀 # b"', "FLUSHDB"]
COMMANDS = [(2, [b"SELECT", b"9"]), (5, [b"SET", b"k", "é 😀 # b".encode()]), (6, [b"FLUSHDB"])]
BOM = codecs.BOM_UTF8


class Trickle(io.BytesIO):
    def read1(self, _size=-1):
        return super().read1(1)


def read(data: bytes, stream=io.BytesIO, **options):
    return [(number, words) for number, words, _ in read_commands(stream(data), **options)]


@pytest.mark.parametrize("stream", [io.BytesIO, Trickle])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("mark", ["", "\ufeff"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_encodings_and_line_ends_give_the_same_commands(encoding, mark, end, stream):
    assert read((mark + end.join(LINES)).encode(encoding), stream) == COMMANDS
    concatenated = "".join(mark + line + end for line in LINES)
    assert read(concatenated.encode(encoding), stream) == COMMANDS


@pytest.mark.parametrize("end", [b"\n", b"\r\n"])
@pytest.mark.parametrize(
    ("text", "args"),
    [
        (b'"a\rb"', [b"a\rb"]),
        (b"'\r%b\r'" % (b"x" * CHUNK_BYTES), [b"\r%b\r" % (b"x" * CHUNK_BYTES)]),
        (b"\xff\xfe\0\x85\x1a", [b"\xff\xfe\0\x85\x1a"]),
        (b'%bfile "a%bb"' % (BOM, BOM), [BOM + b"file", b"a%bb" % BOM]),
        (b"#fff '#' a #", [b"#fff", b"#", b"a", b"#"]),
        (b"get # GET a", [b"get", b"#", b"GET", b"a"]),
    ],
    ids=range(6),
)
def test_values_are_unchanged(text, args, end):
    assert read(b"RPUSH k " + text + end) == [(1, [b"RPUSH", b"k", *args])]


@pytest.mark.parametrize(
    ("data", "problem"),
    [
        (b"DEL a\rSET b 1\n", "line 1: a CR is inside"),
        (b"PING\n# title\rSELECT 9\n", "line 2: a CR is inside"),
        (b"SET a 1%bSELECT 9\n" % BOM, "line 1: a byte-order mark"),
        (b"# end%bSELECT 9\n" % BOM, "line 1: a byte-order mark"),
        (b"PING\r\n" + "SELECT 9\r\n".encode("utf-16"), "line 2: the line is not UTF-8"),
        ("PING\n".encode("utf-16") + b"SELECT 9\r\n", "line 2: "),
        ("SELECT 9\n".encode("utf-32"), "line 1: the command's name is not ASCII"),
        ("PING\nPING\nDEL ab".encode("utf-16")[:-1], "line 3: the text is neither"),
        ("PING\nPING\nDEL \ud800\n".encode("utf-16", "surrogatepass"), "line 3: the text is neither"),
        ("\u200bSELECT 9\n".encode(), "line 1: the line contains U.200B"),
        (b"DEL tmp # but don't touch orders\n", "line 1: a comment must be on its own line"),
        (b"*2\r\n$4\r\nECHO\r\n$8\r\nFLUSHALL\r\n", "line 1: the input is in the Redis protocol"),
        (b"DEL a\r  SET b 1\r\n", "line 1: a CR is inside"),
        (b"# title\r DEL a\r\n", "line 1: a CR is inside"),
        (b"PING\nSET a 'b\nPING\n", "line 2: unbalanced quotes"),
    ],
)
def test_ambiguous_lines_are_rejected(data, problem):
    with pytest.raises(InputError, match=problem):
        read(data)


def outcome(line: bytes):
    try:
        return lines.parse_line(line)
    except InputError as error:
        return str(error)


@pytest.mark.parametrize("form", [b"SET k %b\n", b"SET k a%b b\r\n", b"SET %b k\n", b"S%bT k\n", b"%bSET k\n"])
def test_an_ordinary_line_skips_only_checks_that_it_would_pass(form, monkeypatch):
    some = [form % part for part in (BOM, b"# a", b" # a", b'"a" ', b"", *(b"%c" % byte for byte in range(256)))]
    expected = list(map(outcome, some))
    assert any(map(lines._ORDINARY.fullmatch, some))
    monkeypatch.setattr(lines, "_ORDINARY", re.compile(rb"(?!)"))
    assert list(map(outcome, some)) == expected


def test_resp_may_start_with_a_byte_order_mark():
    assert read(b"\xef\xbb\xbf*1\r\n$4\r\nPING\r\n", accepts_resp=True) == [(1, [b"PING"])]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_a_command_is_yielded_as_soon_as_its_line_has_arrived(encoding):
    stream = Trickle("PING\nPING\n".encode(encoding))
    assert next(read_commands(stream)) == (1, [b"PING"], b"")
    assert stream.tell() == len("PING\n".encode(encoding))


def resp(*words: bytes) -> bytes:
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)


@pytest.mark.parametrize("stream", [io.BytesIO, Trickle])
def test_resp_and_text_keep_their_line_numbers_however_they_arrive(stream):
    value = b"\r\n*1\r\n$4\r\nPING\r\n"
    data = resp(b"PING") + resp(b"ECHO", value) + resp() + resp(b"ECHO", b"") + b"GET a\n" + resp(b"PING") * 2
    assert read(data, stream, accepts_resp=True) == [
        (1, [b"PING"]), (4, [b"ECHO", value]), (14, [b"ECHO", b""]),
        (19, [b"GET", b"a"]), (20, [b"PING"]), (23, [b"PING"])
    ]  # fmt: skip


@pytest.mark.parametrize(
    "bad",
    [
        b"*1\r\n$4\r\nPINGab", b"*1\r\n+PING\r\n", b"*1\r\n:1\r\n", b"*1\r\n$-1\r\n", b"*-1\r\n",
        b"*1\r\n*1\r\n$1\r\na\r\n", b"*1\r\n-ERR\r\n", b"*1\r\n,1.5\r\n", b"*1\r\n%1\r\n*0\r\n*0\r\n",
        b"*1\r\n?\r\n", b"*1\r\n$9999999999\r\na\r\n", resp(b"CLIENT", b"REPLY", b"OFF"),
    ],
)  # fmt: skip
def test_what_only_hiredis_accepts_is_rejected_after_the_commands_before_it(bad):
    commands = read_commands(io.BytesIO(resp(b"PING") * 3 + bad + resp(b"PING")), accepts_resp=True)
    assert [next(commands)[0] for _ in range(3)] == [1, 4, 7]
    with pytest.raises(InputError, match="line 10: "):
        next(commands)


def test_buffered_resp_commands_need_not_be_encoded_again():
    sent = [resp(b"PING"), resp(b"ECHO", b"a"), resp(b"ECHO", b"\r\n")]
    assert [data for *_, data in read_commands(io.BytesIO(b"".join(sent)), accepts_resp=True)][1:] == sent[1:]


def test_python_reads_the_arguments_of_one_resp_command_per_chunk(monkeypatch):
    calls, read_argument = [], lines._read_argument
    monkeypatch.setattr(lines, "_read_argument", lambda source: calls.append(1) or read_argument(source))
    data = resp(b"SET", b"key", b"value") * 10_000
    assert len(list(read_commands(io.BytesIO(data), accepts_resp=True))) == 10_000
    assert len(calls) <= 3 * (len(data) // CHUNK_BYTES + 2)
