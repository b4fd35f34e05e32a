"""Converts text files from the encodings that editors commonly use."""

from __future__ import annotations

import codecs
from typing import Final

_MARKS: Final = {
    codecs.BOM_UTF8: "utf-8",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
}


def to_utf8(data: bytes) -> bytes:
    """Converts UTF-16 to UTF-8 and removes a byte-order mark. Other data is returned unchanged.

    UTF-16 without a mark is recognized by a zero in the first two bytes, as in any text that starts with ASCII.
    """
    mark = next((mark for mark in _MARKS if data.startswith(mark)), b"")
    encoding = _MARKS.get(mark, "utf-8")
    if not mark and 0 in data[:2]:
        encoding = "utf-16-be" if data[0] == 0 else "utf-16-le"
    data = data[len(mark) :]
    return data if encoding == "utf-8" else data.decode(encoding, "replace").encode()
