"""Turns the shell's input into commands. It reads files as editors save them, and rejects lines that are ambiguous."""

from __future__ import annotations

import codecs
import json
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from io import BufferedIOBase
from itertools import chain
from typing import Final

from respkv.config.textfile import TRAILING_COMMENT, UNDECODABLE, invisible_character
from respkv.quoting import UnbalancedQuotesError, split_words, without_quoted

CHUNK_BYTES: Final = 1 << 16
_BOM: Final = codecs.BOM_UTF8
_START: Final = re.compile(rb"(?:\s*%b){0,8}\s*" % _BOM)  # concatenated files have a byte-order mark each
_NAME: Final = re.compile(rb"\S{0,100}")
_ASCII: Final = re.compile(rb"[!-~]*")
_RESP_HEADER: Final = re.compile(rb"\*\d+")
_RESP_COUNT: Final = re.compile(rb"\*(\d{1,10})\r")
_RESP_LENGTH: Final = re.compile(rb"\$(\d{1,10})\r")
_JOINED_LINES: Final = (
    (re.compile(rb"\r"), "a CR is inside the line; end lines with LF or CRLF, or quote the value"),
    (re.compile(rb"%b(?<=\S%b)" % (_BOM, _BOM)), "a byte-order mark is inside a word; end the line before it"),
)
_TRAILING_COMMENT: Final = re.compile(rb"#(?<=\s#)(?<!\s[Gg][Ee][Tt]\s#)\s+\S")  # SORT has the pattern `GET #`


class InputError(ValueError):
    """A command cannot be sent as it is written."""


def read_commands(
    stream: BufferedIOBase, *, accepts_resp: bool = False, before_read: Callable[[], None] = lambda: None
) -> Iterator[tuple[int, list[bytes]]]:
    """Yields each command with the number of its first line as it arrives.

    An InputError names that line. `before_read` is called whenever the next read may wait for more input.
    """
    number = 1
    lines = _lines(_chunks(stream, before_read))
    try:
        for line in lines:
            if accepts_resp and line.startswith((b"*", b"$", _BOM + b"*")):
                words = _parse_resp(line.removeprefix(_BOM), lines)
                line_count = 1 + sum(2 + word.count(b"\n") for word in words)
            else:
                words, line_count = parse_line(line), 1
            if words:
                yield number, words
            number += line_count
    except InputError as error:
        raise InputError(f"line {number}: {error}") from None


def _parse_resp(header: bytes, lines: Iterator[bytes]) -> list[bytes]:
    """Returns the words of the RESP command that starts with `header` and continues in `lines`."""
    words = []
    for _ in range(_resp_number(_RESP_COUNT, header, "*COUNT")):
        length = _resp_number(_RESP_LENGTH, _next_resp_line(lines), "$LENGTH")
        value = bytearray(_next_resp_line(lines))
        while len(value) <= length:  # the value contains LF
            value += b"\n" + _next_resp_line(lines)
        if value[length:] != b"\r":
            raise InputError(f"an argument does not end with CRLF after its length of {length}; count bytes")
        words.append(bytes(value[:length]))
    check_supported(words)
    return words


def _resp_number(pattern: re.Pattern[bytes], line: bytes, form: str) -> int:
    if match := pattern.fullmatch(line):
        return int(match[1])
    raise InputError(f"the RESP input is malformed or truncated: expected {form} and CRLF")


def _next_resp_line(lines: Iterator[bytes]) -> bytes:
    if (line := next(lines, None)) is None:
        raise InputError("the input ends inside this command")
    return line


def parse_line(line: bytes) -> list[bytes]:
    """Returns the words of a command, or none for a blank line or a comment. Raises InputError."""
    line = _content(line)
    name, is_comment = _prefix(_NAME, line), line.startswith(b"#")
    if not is_comment and not _ASCII.fullmatch(name):
        raise InputError(invisible_character(name) or "the command's name is not ASCII text; check the encoding")
    for pattern, problem in _JOINED_LINES:
        if pattern.search(line) and (is_comment or pattern.search(without_quoted(line))):
            raise InputError(problem)
    if is_comment:
        return []
    if _RESP_HEADER.fullmatch(name):  # each value would run as a command
        raise InputError("the input is in the Redis protocol; use --pipe, or write one command per line")
    if _TRAILING_COMMENT.search(line) and _TRAILING_COMMENT.search(without_quoted(line)):
        raise InputError(f"{TRAILING_COMMENT}; if # is an argument, quote it")
    try:
        words = split_words(line)
    except UnbalancedQuotesError:
        raise InputError("unbalanced quotes") from None
    check_supported(words)
    return words


def check_supported(words: Sequence[bytes]) -> None:
    """Raises InputError for a command after which the shell would wait forever."""
    if (
        len(words) == 3
        and words[0].lower() == b"client"
        and b" ".join(words[1:]).lower() in (b"reply off", b"reply skip")
    ):
        raise InputError("the shell needs every reply, so it does not send CLIENT REPLY OFF or SKIP")


def is_quit(words: Sequence[bytes]) -> bool:
    return words[0].lower() in (b"quit", b"exit")


def _content(line: bytes) -> bytes:
    return line[len(_prefix(_START, line)) :].rstrip(b" \t\r")


def _prefix(pattern: re.Pattern[bytes], line: bytes) -> bytes:
    return found[0] if (found := pattern.match(line)) else b""


def _chunks(stream: BufferedIOBase, before_read: Callable[[], None]) -> Iterator[bytes]:
    """Yields the input as it arrives. UTF-16 is converted to UTF-8, and anything else may have binary values."""

    def read() -> bytes:
        before_read()
        return stream.read1(CHUNK_BYTES)

    start = stream.read(2)
    chunks = chain([start], iter(read, b""))
    if (encoding := json.detect_encoding(start)) == "utf-8":
        yield from chunks
        return
    try:
        yield from map(str.encode, codecs.iterdecode(chunks, encoding))
    except UnicodeDecodeError as error:
        yield error.object[: error.start].decode(error.encoding).encode()  # so that the error names the right line
        raise InputError(UNDECODABLE) from None


def _lines(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Splits at LF. Values can contain CR, so that ends lines only in an input without LF."""
    pending, has_lf = bytearray(), False
    for chunk in chunks:
        *ended, rest = chunk.split(b"\n")
        if ended:
            ended[0] = b"".join((pending, ended[0]))
            pending, has_lf = bytearray(), True
            yield from ended
        pending += rest
    yield from [bytes(pending)] if has_lf else bytes(pending).splitlines()
