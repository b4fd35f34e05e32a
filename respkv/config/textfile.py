"""Converts text files from the encodings that editors commonly use, and explains mistakes that are hard to see."""

from __future__ import annotations

import codecs
import re
import unicodedata
from typing import Final

_UTF16_MARKS: Final = {codecs.BOM_UTF16_LE: "utf-16-le", codecs.BOM_UTF16_BE: "utf-16-be"}
_HASH: Final = re.compile(rb"#[0-9a-fA-F]{16}")

TRAILING_COMMENT: Final = "a comment must be on its own line"


def utf16_encoding(data: bytes) -> str | None:
    """Returns the codec for a text that starts with `data`, if that is UTF-16.

    Without a byte-order mark, it is recognized by a zero in the first two bytes, as in any text that starts with ASCII.
    """
    if 0 in data[:2]:
        return "utf-16-be" if data[0] == 0 else "utf-16-le"
    return _UTF16_MARKS.get(data[:2])


def to_utf8(data: bytes) -> bytes:
    """Converts UTF-16 to UTF-8 and removes a byte-order mark. Other data is returned unchanged."""
    if encoding := utf16_encoding(data):
        data = data.decode(encoding, "replace").encode()
    return data.removeprefix(codecs.BOM_UTF8)


def as_unicode(data: bytes) -> str:
    """Decodes UTF-8, or else Latin-1."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        return data.decode("latin-1")


def invisible_character(line: bytes) -> str:
    """Returns advice on the first non-ASCII space or invisible character of `line`, or "" if it has none."""
    for character in "" if line.isascii() else as_unicode(line):
        if character != " " and unicodedata.category(character) in ("Zs", "Zl", "Zp", "Cf"):
            name = "byte-order mark" if character == "\ufeff" else unicodedata.name(character).lower()
            return f"the line contains U+{ord(character):04X} ({name}); remove it or use a plain space"
    return ""


def is_comment(rule: bytes) -> bool:
    """Whether a word among ACL rules starts a comment, and is not meant as the hash of a password."""
    return rule.startswith(b"#") and not _HASH.match(rule)
