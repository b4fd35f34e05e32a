"""Formats values for messages that people read."""

from __future__ import annotations

import re
from typing import Final

# C0 and C1 controls, line separators, bidirectional controls, and the surrogates that stand for undecodable bytes.
_UNSAFE: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")


def printable(value: object) -> str:
    """Returns `value` as one line of text, with control characters and invalid UTF-8 as backslash escapes.

    This makes untrusted text, such as keys, client names and another server's errors, safe to print on a terminal.
    """
    text = value.decode(errors="backslashreplace") if isinstance(value, bytes) else str(value)
    return text if text.isprintable() else _UNSAFE.sub(lambda match: ascii(match[0])[1:-1], text)


def counted(count: int, noun: str) -> str:
    """Returns a count with its noun in the right number: `1 shard`, `3 shards`."""
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"
