"""Reads RocksDB's MANIFEST, the log that lists its SST files, to find two faults that RocksDB does not report.

- RocksDB acts on a record's type before it verifies the checksum. If one flipped bit turns the type into that of a
  recycled write-ahead log, its reader loops forever, with the GIL held.
- RocksDB treats a truncated MANIFEST as an interrupted write, and accepts it.
"""

from __future__ import annotations

from pathlib import Path
from struct import Struct
from typing import Final, NamedTuple

from respkv.storage.errors import Damaged

_BLOCK_BYTES: Final = 32 << 10  # no fragment of a record crosses a block boundary
_HEADER: Final = Struct("<4xHB")  # checksum, length, type
_PADDING, _WHOLE, _FIRST, _MIDDLE, _LAST = range(5)


class RocksManifest(NamedTuple):
    """A MANIFEST file's path and size, and the concatenated contents of its complete records."""

    path: Path
    size_bytes: int
    records: bytes

    @classmethod
    def read(cls, store: Path, reported_path: Path) -> RocksManifest | None:
        """Reads the current MANIFEST in the directory `store`, and names it as if it were in `reported_path`.

        Raises `Damaged` if a record has an invalid type. Returns None if the file cannot be read; that and wrong
        checksums are left for RocksDB to report.
        """
        try:
            name = (store / "CURRENT").read_text().strip()
            data = (store / name).read_bytes()
        except (OSError, ValueError):
            return None
        fragments, complete = [], 0
        for block in range(0, len(data), _BLOCK_BYTES):
            offset, end = block, min(block + _BLOCK_BYTES, len(data))
            while offset + _HEADER.size <= end:
                length, record_type = _HEADER.unpack_from(data, offset)
                if record_type > _LAST:
                    raise Damaged(reported_path / name, offset, f"a record has the invalid type {record_type}")
                if record_type == _PADDING and not length:  # RocksDB skips the rest of the block
                    break
                offset += _HEADER.size + length
                fragments.append(data[offset - length : offset])
                if record_type in (_WHOLE, _LAST) and offset <= end:
                    complete = len(fragments)
        return cls(reported_path / name, len(data), b"".join(fragments[:complete]))

    def lists(self, file_name: str, size_bytes: int) -> bool:
        """Whether a record adds this SST file. Such a record has the file's number and size as adjacent varints."""
        return _varint(int(file_name.removesuffix(".sst"))) + _varint(size_bytes) in self.records


def _varint(number: int) -> bytes:
    return bytes([number]) if number < 0x80 else bytes([number & 0x7F | 0x80]) + _varint(number >> 7)
