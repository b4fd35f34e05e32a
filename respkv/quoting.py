"""Splits inline commands and configuration lines into words, with Redis's quoting rules (`sdssplitargs`).

Words are separated by whitespace. `"..."` supports the escapes `\\n \\r \\t \\b \\a \\xHH` and takes any other escaped
byte literally; `'...'` supports only `\\'`. A quote may open in the middle of a word, but a closing quote must be
followed by whitespace or the end of the line. NUL is an ordinary byte (Redis, which uses C strings, waits for more
input after one).
"""

from __future__ import annotations

import re
from typing import Final

_SPACE: Final = b" \t\n\v\f\r"
_WORD_END: Final = b" \t\n\r"
_ESCAPES: Final = {ord("n"): b"\n", ord("r"): b"\r", ord("t"): b"\t", ord("b"): b"\b", ord("a"): b"\a"}
_DOUBLE: Final = ord('"')
_SINGLE: Final = ord("'")
_BACKSLASH: Final = ord("\\")

_hex_escape = re.compile(rb"\\x([0-9a-fA-F]{2})").match
_match_plain = re.compile(rb"[^\"' \t\n\r]+").match


class UnbalancedQuotesError(ValueError):
    """A quote is not closed, or the closing quote is not followed by whitespace."""


def split_words(line: bytes) -> list[bytes]:
    """Splits a line, given without its terminator, into words. Raises UnbalancedQuotesError."""
    if b'"' not in line and b"'" not in line and b"\v" not in line and b"\f" not in line:
        return line.split()
    words: list[bytes] = []
    at = 0
    while True:
        while at < len(line) and line[at] in _SPACE:
            at += 1
        if at == len(line):
            return words
        word, at = _word(line, at)
        words.append(word)


def _word(line: bytes, at: int) -> tuple[bytes, int]:
    """Returns the word that starts at offset `at`, and its end offset."""
    parts = []
    while at < len(line) and line[at] not in _WORD_END:
        if line[at] == _DOUBLE:
            part, at = _double_quoted(line, at + 1)
            parts.append(part)
            break
        if line[at] == _SINGLE:
            part, at = _single_quoted(line, at + 1)
            parts.append(part)
            break
        plain = _match_plain(line, at)
        assert plain is not None
        parts.append(plain[0])
        at = plain.end()
    return b"".join(parts), at


def _double_quoted(line: bytes, at: int) -> tuple[bytes, int]:
    content = bytearray()
    while at < len(line) and line[at] != _DOUBLE:
        if line[at] != _BACKSLASH or at + 1 == len(line):
            content.append(line[at])
            at += 1
        elif code := _hex_escape(line, at):
            content.append(int(code[1], 16))
            at = code.end()
        else:
            content += _ESCAPES.get(line[at + 1], line[at + 1 : at + 2])
            at += 2
    return bytes(content), _after_quote(line, at)


def _single_quoted(line: bytes, at: int) -> tuple[bytes, int]:
    content = bytearray()
    while at < len(line) and line[at] != _SINGLE:
        if line.startswith(b"\\'", at):
            at += 1
        content.append(line[at])
        at += 1
    return bytes(content), _after_quote(line, at)


def _after_quote(line: bytes, at: int) -> int:
    """Returns the offset after the closing quote at `at`. Raises an error if it is missing or does not end the word."""
    if at >= len(line) or (at + 1 < len(line) and line[at + 1] not in _SPACE):
        raise UnbalancedQuotesError
    return at + 1
