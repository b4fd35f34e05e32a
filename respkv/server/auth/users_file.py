"""The file `users`: a node's copy of the user record (`respkv.server.auth.users`).

| bytes | field                         | encoding           |
| ----- | ----------------------------- | ------------------ |
| 8     | version; 0 if there is none   | u64, little endian |
| n     | content                       |                    |
| 4     | CRC-32 of the preceding bytes | u32, little endian |
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import structlog

from respkv.fileio.checksum import crc32
from respkv.fileio.disk import Disk, replace_file
from respkv.keyspace.system import SystemRecord, pack, unpack
from respkv.storage.record import CRC_RESIDUE

log = structlog.get_logger()

_CRC_BYTES: Final = 4
_HEADER_BYTES: Final = 8


def read_record(file: Path) -> SystemRecord | None:
    """Returns the record in `file`, or None if the file is missing, unreadable or corrupt."""
    try:
        data = file.read_bytes()
    except OSError:
        return None
    if len(data) < _HEADER_BYTES + _CRC_BYTES or crc32(data) != CRC_RESIDUE:
        log.error("users_file_damaged", file=str(file))
        return None
    return unpack(data[:-_CRC_BYTES])


def write_record(file: Path, record: SystemRecord, disk: Disk) -> None:
    data = pack(record)
    replace_file(file, data + crc32(data).to_bytes(_CRC_BYTES, "little"), disk=disk)


def has_stored_users(file: Path) -> bool:
    """Whether `file` holds users, and does not only record that none were changed."""
    return file.exists() and file.stat().st_size > _HEADER_BYTES + _CRC_BYTES
