"""Recognizes files that a newer version of respkv wrote, so that they are refused and not treated as corrupt.

Every binary file begins with seven bytes that name its kind and one digit, the format version. A higher digit means a
newer format, unless the file's checksum shows that only the digit was corrupted.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final

from respkv.storage.errors import NewerFormat

_HEAD_BYTES: Final = 64


def refuse_newer_file(file: Path, magic: bytes, is_corrupt: Callable[[bytes], bool]) -> None:
    """Raises NewerFormat if `file` has a higher version than `magic`, the eight bytes (kind and version) that we write.
    `is_corrupt` receives the file's first bytes, and prevents the error if they show that the digit is corrupt."""
    try:
        with file.open("rb") as opened:
            head = opened.read(_HEAD_BYTES)
    except OSError:
        return  # reported by the code that opens the file for use
    version = head[7:8]
    if head[:7] == magic[:7] and version.isdigit() and version > magic[7:] and not is_corrupt(head):
        raise NewerFormat(file, head[:8].decode(), magic.decode())
