"""Formats values for messages that people read."""

from __future__ import annotations

import re
from typing import Final

from respkv.text.quoting import escaped

WORD_BYTES_MAX: Final = 128
"""The slow log and `INFO busiest` cut a longer word here, as Redis's slow log does, and append a mark."""
_PLAIN_WORD: Final = re.compile(r"""[^ "'`\\]+""")  # a backtick could start a suggestion
# C0 and C1 controls, line separators, bidirectional controls, and the surrogates that stand for undecodable bytes.
_UNSAFE: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")


def printable(value: object) -> str:
    """Returns `value` as one line of text, with control characters and invalid UTF-8 as backslash escapes.

    This makes untrusted text, such as keys, client names and another server's errors, safe to print on a terminal.
    """
    text = value.decode(errors="backslashreplace") if isinstance(value, bytes) else str(value)
    return text if text.isprintable() else _UNSAFE.sub(lambda match: ascii(match[0])[1:-1], text)


def printable_word(word: bytes) -> str:
    """Returns a key, name or argument from the slow log or `INFO busiest` as `respkv shell` would read it.

    It is quoted if its ends or some of its characters would not show. The mark of a cut follows the closing quote.
    """
    text, mark = word[:WORD_BYTES_MAX].decode(errors="surrogateescape"), word[WORD_BYTES_MAX:]
    if not mark and text.isprintable() and _PLAIN_WORD.fullmatch(text):
        return text
    shown = (
        char if char.isprintable() and not char.isascii() else escaped(char.encode(errors="surrogateescape")).decode()
        for char in text
    )
    return f'"{"".join(shown)}"{printable(mark)}'


def counted(count: int, noun: str) -> str:
    """Returns a count with its noun in the right number: `1 shard`, `3 shards`."""
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"
