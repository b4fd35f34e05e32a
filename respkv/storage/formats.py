"""Recognizes files that a newer version of respkv wrote, so that they are refused and not treated as corrupt.

Every binary file begins with seven bytes that name its kind and one digit, the format version. A higher digit means a
newer format, unless the checksum shows that only the digit was corrupted.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final

from respkv.storage.bitcask import hint
from respkv.storage.bitcask.datafile import DATA_SUFFIX, HINT_SUFFIX
from respkv.storage.bitcask.frame import FILE_MAGIC, FileHead
from respkv.storage.errors import NewerFormat

_HEAD_BYTES: Final = 64


def refuse_newer_file(file: Path, magic: bytes, is_corrupt: Callable[[bytes], bool]) -> None:
    """Raises NewerFormat if `file` has a higher version than `magic` and `is_corrupt` is false for its first bytes."""
    try:
        with file.open("rb") as opened:
            head = opened.read(_HEAD_BYTES)
    except OSError:
        return  # reported by the code that opens the file for use
    version = head[7:8]
    if head[:7] == magic[:7] and version.isdigit() and version > magic[7:] and not is_corrupt(head):
        raise NewerFormat(file, head[:8].decode(), magic.decode())


def refuse_newer(directory: Path) -> None:
    """Raises NewerFormat if a data file or hint of the Bitcask in `directory` has a newer format. Changes nothing."""
    for file in sorted(directory.glob(f"*{DATA_SUFFIX}")):
        refuse_newer_file(file, FILE_MAGIC, lambda head: FileHead.decode(FILE_MAGIC + head[8:]) is not None)
    for file in sorted(directory.glob(f"*{HINT_SUFFIX}")):
        # A hint's checksum does not cover its version, so a single flipped bit there counts as corruption.
        refuse_newer_file(file, hint.MAGIC, lambda head: (head[7] ^ hint.MAGIC[7]).bit_count() == 1)
