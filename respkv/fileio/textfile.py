"""Text files in the encodings in which editors save them."""

from __future__ import annotations

import codecs
from typing import Final

_MARKS: Final = {
    codecs.BOM_UTF8: "utf-8",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
}


def without_mark(data: bytes) -> bytes:
    """`data` in UTF-8 if a byte-order mark says what it is in, and without the mark; else as it is.

    UTF-16 is known without a mark, too: one of its first two bytes is 0, where the text begins with a letter or a `#`.
    """
    mark = next((mark for mark in _MARKS if data.startswith(mark)), b"")
    encoding = _MARKS.get(mark, "utf-8")
    if not mark and 0 in data[:2]:
        encoding = "utf-16-be" if data[0] == 0 else "utf-16-le"
    data = data[len(mark) :]
    return data if encoding == "utf-8" else data.decode(encoding, "replace").encode()
