"""Small checksummed files: a CRC-32 as eight hexadecimal digits, a space, and JSON."""

from __future__ import annotations

from pathlib import Path
from typing import Any, TypeVar

import msgspec
import structlog

from respkv.fileio.checksum import crc32
from respkv.fileio.disk import Disk, replace_file

log = structlog.get_logger()

T = TypeVar("T")


def read(path: Path, content_type: type[T]) -> T | None:
    """Returns the file's content, or None if the file is missing or corrupt. Corruption is logged."""
    try:
        crc, _, content = path.read_bytes().partition(b" ")
    except FileNotFoundError:
        return None
    try:
        if int(crc, 16) != crc32(content):
            raise ValueError("checksum mismatch")
        return msgspec.json.decode(content, type=content_type)
    except ValueError as error:
        log.warning("file_not_usable", file=str(path), reason=str(error))
        return None


def write(path: Path, content: Any, disk: Disk, mode: int = 0o600) -> None:
    """Replaces the file atomically and durably. Raises OSError."""
    data = msgspec.json.encode(content)
    replace_file(path, b"%08x %s" % (crc32(data), data), mode=mode, disk=disk)
