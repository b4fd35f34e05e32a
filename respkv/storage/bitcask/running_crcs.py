"""Verifies part of a large value, although its record has only one checksum.

The first read verifies the whole record, and keeps the running CRC at regular offsets of the value.
The bytes between two of them are intact if they lead from the first CRC to the second.
"""

from __future__ import annotations

from array import array
from typing import Final, NamedTuple

from respkv.fileio.checksum import crc32
from respkv.fileio.reader import AHEAD_BYTES, Contents
from respkv.storage.record import CRC_RESIDUE, HEADER_BYTES, TRAILER_BYTES, header_at

SPACING_BYTES: Final = 16 << 10


class RunningCrcs(NamedTuple):
    """The verified type and value length of a record, and its running CRC at every `SPACING_BYTES`."""

    type: int
    value_bytes: int
    crcs: array[int]

    def around(self, start: int, stop: int) -> tuple[int, int]:
        """Widens a range of the value to the nearest offsets with a known CRC."""
        return start - start % SPACING_BYTES, min(stop + -stop % SPACING_BYTES, self.value_bytes)

    def cut(self, data: bytes, start: int, stop: int) -> bytes | None:
        """Returns a range of the value, given the `data` that is `around` it; None if that is corrupt."""
        first, skipped = divmod(start, SPACING_BYTES)
        is_intact = crc32(data, self.crcs[first]) == self.crcs[-(-stop // SPACING_BYTES)]
        return data[skipped : skipped + stop - start] if is_intact else None


def read_running_crcs(contents: Contents, offset: int, key: bytes) -> RunningCrcs | None:
    """Reads the record at `offset` in chunks. Returns None if it is corrupt or belongs to another key."""
    start = offset + HEADER_BYTES + len(key)
    head = contents[offset:start]
    if len(head) < HEADER_BYTES or head[HEADER_BYTES:] != key:
        return None
    record_type, _, key_bytes, value_bytes = header_at(head, 0)
    end, crcs = start + value_bytes, array("I", [crc32(head)])
    if key_bytes != len(key) or end + TRAILER_BYTES > len(contents):
        return None
    for chunk_at in range(start, end, AHEAD_BYTES):
        chunk = memoryview(contents[chunk_at : min(chunk_at + AHEAD_BYTES, end)])
        for at in range(0, len(chunk), SPACING_BYTES):
            crcs.append(crc32(chunk[at : at + SPACING_BYTES], crcs[-1]))
    is_intact = crc32(contents[end : end + TRAILER_BYTES], crcs[-1]) == CRC_RESIDUE
    return RunningCrcs(record_type, value_bytes, crcs) if is_intact else None
