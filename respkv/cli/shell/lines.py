"""Turns the shell's input into commands. It reads files as editors save them, and rejects lines that are ambiguous."""

from __future__ import annotations

import codecs
import json
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from io import BufferedIOBase, BufferedReader, BytesIO, RawIOBase
from itertools import chain
from typing import Any, Final

import hiredis

from respkv.cli.shell.session import packed
from respkv.config.textfile import TRAILING_COMMENT, UNDECODABLE, invisible_character
from respkv.text.quoting import UnbalancedQuotesError, split_words, without_quoted

CHUNK_BYTES: Final = 1 << 16
_BOM: Final = codecs.BOM_UTF8
_START: Final = re.compile(rb"(?:\s*%b){0,8}\s*" % _BOM)  # concatenated files have a byte-order mark each
_NAME: Final = re.compile(rb"\S{0,100}")
_ASCII: Final = re.compile(rb"[!-~]*")
_ORDINARY: Final = re.compile(rb"([A-Za-z.]+ [^\r\n#%b]*)\r?\n" % _BOM[:1])
"""A line that `_command_text` cannot reject: it has a plain name, and no `#`, inner CR or byte-order mark."""
_RESP_HEADER: Final = re.compile(rb"\*\d+")
_RESP_COUNT: Final = re.compile(rb"\*(\d{1,10})\r\n")
_RESP_LENGTH: Final = re.compile(rb"\$(\d{1,10})\r\n")
_JOINED_LINES: Final = (
    (re.compile(rb"\r"), "a CR is inside the line; end lines with LF or CRLF, or quote the value"),
    (re.compile(rb"%b(?<=\S%b)" % (_BOM, _BOM)), "a byte-order mark is inside a word; end the line before it"),
)
_TRAILING_COMMENT: Final = re.compile(rb"#(?<=\s#)(?<!\s[Gg][Ee][Tt]\s#)\s+\S")  # SORT has the pattern `GET #`

Command = tuple[int, list[bytes], bytes]
"""The number of a command's first line, its words, and its RESP encoding if that is at hand, or else nothing."""


class InputError(ValueError):
    """A command cannot be sent as it is written."""


def read_commands(
    stream: BufferedIOBase, *, accepts_resp: bool = False, before_read: Callable[[], None] = lambda: None
) -> Iterator[Command]:
    """Yields each command as it arrives.

    An InputError names its first line. `before_read` is called whenever the next read may wait for more input.
    """
    number = 1
    source = BufferedReader(_ChunkStream(_chunks(stream, before_read)), CHUNK_BYTES)
    try:
        for line in _lines(source):
            is_resp = accepts_resp and line.startswith((b"*", b"$", _BOM + b"*"))
            words = _read_resp(line.removeprefix(_BOM), source) if is_resp else parse_line(line)
            if words:
                yield number, words, b""
            number += 1
            if is_resp:
                number += sum(2 + word.count(b"\n") for word in words)
                for words, data in _buffered_commands(source):
                    check_supported(words)
                    yield number, words, data
                    number += data.count(b"\n")
    except InputError as error:
        raise InputError(f"line {number}: {error}") from None


def _read_resp(header: bytes, source: BufferedReader[_ChunkStream]) -> list[bytes]:
    """Returns the words of the RESP command that starts with `header`."""
    words = [_read_argument(source) for _ in range(_resp_number(_RESP_COUNT, header, "*COUNT"))]
    check_supported(words)
    return words


def _buffered_commands(source: BufferedReader[_ChunkStream]) -> list[tuple[list[bytes], bytes]]:
    """Consumes the complete RESP commands at the start of the buffer, and returns each with its encoding.

    hiredis also accepts malformed input, so this stops at the first command that does not encode to the same bytes.
    """
    buffered, reader = source.peek(), hiredis.Reader()
    commands, end = [], 0
    reader.feed(buffered)
    with suppress(hiredis.ProtocolError, TypeError, MemoryError):
        while buffered.startswith(b"*", end) and (words := reader.gets()):
            if not buffered.startswith(data := packed(words), end):
                break
            commands.append((words, data))
            end += len(data)
    source.read(end)
    return commands


def _read_argument(source: BufferedReader[_ChunkStream]) -> bytes:
    length = _resp_number(_RESP_LENGTH, source.readline(), "$LENGTH")
    with BytesIO() as value:  # it grows with the input, whatever length is declared, and is returned without a copy
        while (missing := length - value.tell()) and (part := source.read(min(missing, CHUNK_BYTES))):
            value.write(part)
        if len(end := source.read(2)) < 2:
            raise InputError("the input ends inside this command")
        if end != b"\r\n":
            raise InputError(f"an argument does not end with CRLF after its length of {length}; count bytes")
        return value.getvalue()


def _resp_number(pattern: re.Pattern[bytes], line: bytes, form: str) -> int:
    if match := pattern.fullmatch(line):
        return int(match[1])
    raise InputError(f"the RESP input is malformed or truncated: expected {form} and CRLF")


def parse_line(line: bytes) -> list[bytes]:
    """Returns the words of a command, or none for a blank line or a comment. Raises InputError."""
    if ordinary := _ORDINARY.fullmatch(line):
        text = ordinary[1].rstrip(b" \t")
    elif not (text := _command_text(line)):
        return []
    try:
        words = split_words(text)
    except UnbalancedQuotesError:
        raise InputError("unbalanced quotes") from None
    check_supported(words)
    return words


def _command_text(line: bytes) -> bytes:
    """Returns the command in `line`, if it has one. Raises InputError if the line is ambiguous."""
    line = _content(line)
    name, is_comment = _prefix(_NAME, line), line.startswith(b"#")
    if not is_comment and not _ASCII.fullmatch(name):
        raise InputError(invisible_character(name) or "the command's name is not ASCII text; check the encoding")
    for pattern, problem in _JOINED_LINES:
        if pattern.search(line) and (is_comment or pattern.search(without_quoted(line))):
            raise InputError(problem)
    if is_comment:
        return b""
    if _RESP_HEADER.fullmatch(name):  # each value would run as a command
        raise InputError("the input is in the Redis protocol; use --pipe, or write one command per line")
    if _TRAILING_COMMENT.search(line) and _TRAILING_COMMENT.search(without_quoted(line)):
        raise InputError(f"{TRAILING_COMMENT}; if # is an argument, quote it")
    return line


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
    return line[len(_prefix(_START, line)) :].rstrip(b" \t\r\n")


def _prefix(pattern: re.Pattern[bytes], line: bytes) -> bytes:
    return found[0] if (found := pattern.match(line)) else b""


def _chunks(stream: BufferedIOBase, before_read: Callable[[], None]) -> Iterator[bytes]:
    """Yields the input as it arrives. UTF-16 is converted to UTF-8, and anything else may have binary values."""

    def read() -> bytes:
        if not stream.seekable():  # a file never waits for a producer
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


class _ChunkStream(RawIOBase):
    """Presents `chunks` as a stream, so that a BufferedReader can split them."""

    def __init__(self, chunks: Iterable[bytes]) -> None:
        self._chunks = filter(None, chunks)
        self._rest = b""

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        chunk = self._rest or next(self._chunks, b"")
        size = min(len(chunk), len(buffer))
        buffer[:size], self._rest = chunk[:size], chunk[size:]
        return size


def _lines(source: BufferedReader[_ChunkStream]) -> Iterator[bytes]:
    """Splits after LF. Values can contain CR, so that ends lines only in an input without LF."""
    line = source.readline()
    if not line.endswith(b"\n"):
        yield from line.splitlines()
        return
    while line:
        yield line
        line = source.readline()
