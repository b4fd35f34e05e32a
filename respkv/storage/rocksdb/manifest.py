"""Checks the record headers of RocksDB's MANIFEST, the log that lists its SST files, before RocksDB reads it.

RocksDB acts on a record's type before it verifies the checksum. If one flipped bit turns the type into that of a
recycled write-ahead log, its reader loops forever, with the GIL held.
"""

from __future__ import annotations

from pathlib import Path
from struct import Struct
from typing import Final

from respkv.storage.errors import Damaged

_BLOCK_BYTES: Final = 32 << 10  # no record crosses a block boundary
_HEADER: Final = Struct("<4xHB")  # checksum, length, type
_TYPE_MAX: Final = 4  # padding, a whole record, and its first, middle and last fragments


def check_record_types(store: Path, reported_path: Path) -> None:
    """Raises `Damaged` if the current MANIFEST in the directory `store` has a record of an invalid type.

    The error names the file as if it were in `reported_path`. All other faults are left for RocksDB to report.
    """
    try:
        name = (store / "CURRENT").read_text().strip()
        data = (store / name).read_bytes()
    except (OSError, ValueError):
        return
    for block in range(0, len(data), _BLOCK_BYTES):
        offset, end = block, min(block + _BLOCK_BYTES, len(data))
        while offset + _HEADER.size <= end:
            length, record_type = _HEADER.unpack_from(data, offset)
            if record_type > _TYPE_MAX:
                raise Damaged(reported_path / name, offset, f"a record has the invalid type {record_type}")
            offset += _HEADER.size + length
