"""Reads configured text files and their encoding, and explains mistakes in them that are hard to see.

A *pipe* is any file that can be read only once, including a device such as a terminal.
"""

from __future__ import annotations

import codecs
import errno
import json
import os
import re
import unicodedata
from contextlib import suppress
from pathlib import Path
from typing import Final

_HASH: Final = re.compile(rb"#[0-9a-fA-F]{16}")

TRAILING_COMMENT: Final = "a comment must be on its own line"
UNDECODABLE: Final = "the text is neither UTF-8 nor valid UTF-16; save it as UTF-8"

_piped: dict[Path, bytes] = {}


def read_configured(file: Path, size_bytes: int = -1) -> bytes:
    """Returns the content of `file`, or its first `size_bytes`. That of a pipe is remembered. Raises OSError.

    An empty pipe is an error: its writer has failed, or another reader has drained it, and a node that took it for an
    empty file would start without its passwords.
    """
    if file.is_file() or file == Path(os.devnull):
        with file.open("rb") as opened:
            return opened.read(size_bytes)
    if file not in _piped:
        with file.open("rb") as opened:
            if not (data := opened.read(size_bytes)):
                raise OSError(errno.ENODATA, "Nothing was written to the pipe", str(file))
        _piped[file] = data
    return _piped[file]


def is_pipe(file: Path) -> bool:
    """Whether `file` is a pipe, or was one and has been removed. Raises nothing."""
    if os.path.isfile(file) or os.path.isdir(file):  # noqa: PTH112, PTH113 - the methods of Path may raise
        return False
    return file in _piped or os.path.exists(file)  # noqa: PTH110


def to_utf8(data: bytes) -> bytes:
    """Converts UTF-16 to UTF-8 and removes a byte-order mark. Raises ValueError, which does not quote `data`.

    Other data is unchanged, because passwords and key patterns may be binary.
    """
    if (encoding := json.detect_encoding(data[:2].ljust(2))) == "utf-8":
        return data.removeprefix(codecs.BOM_UTF8)
    with suppress(UnicodeDecodeError):
        if "\0" not in (text := data.decode(encoding)):  # UTF-32 would decode, with NULs
            return text.encode()
    raise ValueError(UNDECODABLE)


def invisible_character(line: bytes) -> str:
    """Returns advice on the first character of `line` that is invisible, an unusual space or not UTF-8, or else ""."""
    for character in line.decode(errors="replace"):
        if character == "\ufffd":
            return "the line is not UTF-8; save the file in that encoding"
        if character != " " and unicodedata.category(character) in ("Zs", "Zl", "Zp", "Cf"):
            name = "byte-order mark" if character == "\ufeff" else unicodedata.name(character).lower()
            return f"the line contains U+{ord(character):04X} ({name}); remove it or use a plain space"
    return ""


def is_comment(rule: bytes) -> bool:
    """Whether a word among ACL rules starts a comment, and is not meant as the hash of a password."""
    return rule.startswith(b"#") and not _HASH.match(rule)
