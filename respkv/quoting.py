"""Splits inline commands and configuration lines into words, with Redis's quoting rules (`sdssplitargs`).

Words are separated by whitespace. `"..."` supports the escapes `\\n \\r \\t \\b \\a \\xHH` and takes any other escaped
byte literally; `'...'` supports only `\\'`. A quote may open in the middle of a word, but a closing quote must be
followed by whitespace or the end of the line. NUL is an ordinary byte (Redis, which uses C strings, waits for more
input after one).
"""

from __future__ import annotations

import re
from typing import Final

_WORD: Final = re.compile(
    rb"""
    (?P<plain> [^"' \t\n\r]* )
    (?:   " (?P<double> (?: [^"\\] | \\. )* ) "
        | ' (?P<single> (?: [^'\\] | \\' | \\(?!') )* ) '
        | (?= [ \t\n\r] | \Z )  # as in Redis, \v and \f do not end an unquoted word
    )
    (?: \s+ | \Z )
    """,
    re.VERBOSE | re.DOTALL,
)
_ESCAPE: Final = re.compile(rb"\\(?:x(?P<hex>[0-9a-fA-F]{2})|(?P<byte>.))", re.DOTALL)
_CONTROLS: Final = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}
_ESCAPES: Final = {ord("\\"): b"\\\\", ord('"'): b'\\"'} | {ord(byte): b"\\" + name for name, byte in _CONTROLS.items()}
_ESCAPED_BYTES: Final = tuple(
    _ESCAPES.get(byte) or (bytes((byte,)) if 0x20 <= byte < 0x7F else b"\\x%02x" % byte) for byte in range(256)
)


class UnbalancedQuotesError(ValueError):
    """A quote is not closed, or the closing quote is not followed by whitespace."""


def split_words(line: bytes) -> list[bytes]:
    """Splits a line, given without its terminator, into words. Raises UnbalancedQuotesError."""
    if b'"' not in line and b"'" not in line and b"\v" not in line and b"\f" not in line:
        return line.split()
    line, words, at = line.lstrip(), [], 0
    while at < len(line):
        match = _WORD.match(line, at)
        if match is None:
            raise UnbalancedQuotesError
        plain, double, single = match.groups(b"")
        words.append(plain + _ESCAPE.sub(_unescape, double) + single.replace(b"\\'", b"'"))
        at = match.end()
    return words


def _unescape(escape: re.Match[bytes]) -> bytes:
    return bytes([int(escape["hex"], 16)]) if escape["hex"] else _CONTROLS.get(escape["byte"], escape["byte"])


def escaped(word: bytes) -> bytes:
    """Returns `word` as it is written between double quotes, in printable ASCII (Redis's `sdscatrepr`)."""
    if word.isalnum():
        return word
    return b"".join(map(_ESCAPED_BYTES.__getitem__, word))
