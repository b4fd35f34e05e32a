"""The journal's receipt, by which a start tells a lost tail from a torn one.

The file holds the fields of `Receipt` (16 bytes, then four u64) and their CRC-32, all little endian. It is overwritten
after each sync of the journal, before any write is acknowledged, and is itself synced only in the background. So it is
exact after a crash of the process, and may be older after a power failure.

An older receipt claims less, and so never reports an intact journal as corrupt. Freeing and shrinking a segment are
the exceptions, and therefore wait for `ReceiptFile.commit`. A receipt with another salt than the journal's describes
superseded segments, and is ignored. Releases up to 0.4.0 do not update the file, but delete it because of its suffix.
"""

from __future__ import annotations

import contextlib
import struct
from pathlib import Path
from typing import Final, NamedTuple

from respkv.fileio.checksum import crc32
from respkv.fileio.disk import Disk, is_out_of_space
from respkv.fileio.reader import is_unreadable

NAME: Final = "receipt.spare"
FIELDS: Final = struct.Struct("<16sQQQQ")
_CRC_BYTES: Final = 4


class Receipt(NamedTuple):
    """What is known to be on the disk. The default claims nothing.

    Attributes:
        salt: that of the segments.
        sequence: the newest synced frame, not counting outlines at the end, whose loss costs nothing.
        oldest, newest: the numbers of the oldest segment in use, and of the newest with a synced frame.
        newest_bytes: the least size of the segment `newest`.
    """

    salt: bytes = b""
    sequence: int = 0
    oldest: int = 0
    newest: int = 0
    newest_bytes: int = 0

    def for_salt(self, salt: bytes) -> Receipt:
        """Returns what this receipt says about the segments with `salt`."""
        return self if salt == self.salt else Receipt()


def read_receipt(directory: Path) -> Receipt:
    """Reads the receipt of the journal in `directory`. One that is missing, corrupt or unreadable claims nothing."""
    try:
        data = (directory / NAME).read_bytes()
    except OSError as error:
        if not isinstance(error, FileNotFoundError) and not is_unreadable(error):
            raise
        return Receipt()
    fields, crc = data[: FIELDS.size], data[FIELDS.size :]
    return Receipt(*FIELDS.unpack(fields)) if crc == crc32(fields).to_bytes(_CRC_BYTES, "little") else Receipt()


class ReceiptFile:
    """Writes the receipt of an open journal. Its methods raise OSError, except for a full disk.

    Attributes:
        needs_sync: it has been written since the last sync began.
    """

    def __init__(self, directory: Path, disk: Disk) -> None:
        self.needs_sync = False
        self._path = directory / NAME
        self._disk = disk
        self._fd = -1
        self._written = b""

    @property
    def is_open(self) -> bool:
        """False if the disk had no room for the file at the last `commit`."""
        return self._fd >= 0

    def update(self, fields: bytes) -> None:
        """Overwrites the file with the packed `FIELDS`, without a sync."""
        if self._fd >= 0 and fields != self._written:
            try:
                self._write(fields)
            except OSError as error:
                if not is_out_of_space(error):
                    raise

    def commit(self, fields: bytes) -> None:
        """Stores the packed `FIELDS` durably, creating the file if necessary. On a full disk, deletes it instead."""
        was_removed = False
        try:
            if is_new := not self.is_open:
                was_removed = self._remove()  # a new file also gets rid of an unreadable sector
                self._fd = self._disk.create(self._path)
            self._write(fields)
            self._disk.sync(self._fd)
            if is_new:
                self._disk.sync_dir(self._path.parent)
        except OSError as error:
            if not is_out_of_space(error):
                raise
            self.close()
            if self._remove() or was_removed:
                self._disk.sync_dir(self._path.parent)
        self.needs_sync = False

    def sync(self) -> None:
        """Syncs the file from any thread, through a descriptor of its own."""
        try:
            fd = self._disk.open(self._path)
        except OSError:  # it is being replaced, or no descriptor is free
            self.needs_sync = True
            return
        try:
            self._disk.sync(fd)
        finally:
            self._disk.close(fd)

    def close(self) -> None:
        if self.is_open:
            fd, self._fd = self._fd, -1
            with contextlib.suppress(OSError):
                self._disk.close(fd)

    def _write(self, fields: bytes) -> None:
        self._disk.write(self._fd, fields + crc32(fields).to_bytes(_CRC_BYTES, "little"), 0)
        self._written, self.needs_sync = fields, True

    def _remove(self) -> bool:
        if exists := self._path.exists():
            self._disk.unlink(self._path)
        return exists
