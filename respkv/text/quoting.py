"""Splits inline commands and configuration lines into words, with Redis's quoting rules (`sdssplitargs`).

Words are separated by whitespace. `"..."` supports the escapes `\\n \\r \\t \\b \\a \\xHH` and takes any other escaped
byte literally; `'...'` supports only `\\'`. A quote may open in the middle of a word, but a closing quote must be
followed by whitespace or the end of the line. NUL is an ordinary byte (Redis, which uses C strings, waits for more
input after one).
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Final

_PLAIN: Final = re.compile(rb"""[^"' \t\n\r]*""")  # as in Redis, \v and \f do not end an unquoted word
_QUOTE: Final = re.compile(rb"""["']""")
_SPACE: Final = re.compile(rb"\s+|\Z")
_SINGLE_END: Final = re.compile(rb"(?<!\\)'")
# `re` keeps over 100 bytes for each repetition of a group, so a long value is matched in parts.
_DOUBLE_PART: Final = re.compile(rb'(?:[^"\\]+|\\x[0-9a-fA-F]{2}|\\.){1,1000}', re.DOTALL)
_ESCAPE: Final = re.compile(rb"\\(?:x(?P<hex>[0-9a-fA-F]{2})|(?P<byte>.))", re.DOTALL)
_CONTROLS: Final = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}
_ESCAPES: Final = {ord(byte): "\\" + name.decode() for name, byte in (_CONTROLS | {b"\\": b"\\", b'"': b'"'}).items()}
_ESCAPED_BYTES: Final = tuple(
    _ESCAPES.get(byte) or (chr(byte) if 0x20 <= byte < 0x7F else f"\\x{byte:02x}") for byte in range(256)
)


class UnbalancedQuotesError(ValueError):
    """A quote is not closed, or the closing quote is not followed by whitespace."""


def split_words(line: bytes) -> list[bytes]:
    """Splits a line, given without its terminator, into words. Raises UnbalancedQuotesError."""
    if b'"' not in line and b"'" not in line and b"\v" not in line and b"\f" not in line:
        return line.split()
    line, words, at = line.lstrip(), [], 0
    while at < len(line):
        quote_at = _skip(_PLAIN, line, at)
        quoted, end = _read_quoted(line, quote_at)
        words.append(line[at:quote_at] + quoted)
        at = _skip(_SPACE, line, end)
    return words


def without_quoted(line: bytes) -> bytes:
    """Returns `line` with `""` in place of each quoted part. The result ends at a quote that is unbalanced."""
    result, at = bytearray(), 0
    with suppress(UnbalancedQuotesError):
        while quote := _QUOTE.search(line, at):
            result += line[at : quote.start()] + b'""'
            _, at = _read_quoted(line, quote.start())
            _skip(_SPACE, line, at)
        result += line[at:]
    return bytes(result)


def _skip(pattern: re.Pattern[bytes], line: bytes, at: int) -> int:
    if match := pattern.match(line, at):
        return match.end()
    raise UnbalancedQuotesError


def _read_quoted(line: bytes, at: int) -> tuple[bytes, int]:
    """Returns the value of the quoted part that starts at `at`, if there is one, and the offset after it."""
    if line.startswith(b"'", at):
        if end := _SINGLE_END.search(line, at + 1):
            return line[at + 1 : end.start()].replace(b"\\'", b"'"), end.end()
        raise UnbalancedQuotesError
    if not line.startswith(b'"', at):
        return b"", at
    parts, at = [], at + 1
    while not line.startswith(b'"', at):
        start, at = at, _skip(_DOUBLE_PART, line, at)
        parts.append(_ESCAPE.sub(_unescape, line[start:at]))
    return b"".join(parts), at + 1


def _unescape(escape: re.Match[bytes]) -> bytes:
    return bytes([int(escape["hex"], 16)]) if escape["hex"] else _CONTROLS.get(escape["byte"], escape["byte"])


def escaped(word: bytes) -> bytes:
    """Returns `word` as it is written between double quotes, in printable ASCII (Redis's `sdscatrepr`)."""
    if word.isalnum():
        return word
    return word.decode("latin-1").translate(_ESCAPED_BYTES).encode()  # `bytes.join` takes 80 bytes for each item
