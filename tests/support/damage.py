"""The five kinds of damage that a disk does to a file, for any test on real or simulated disks.

    with read_errors():
        Damage.UNREADABLE.apply(path, at=5000)  # on a `PowerLossDisk`: disk.damage(path, Damage.UNREADABLE, 5000)
        ...

An *unreadable block* is filled with `UNREADABLE_MARK`, and a read that touches it fails with EIO. Like a bad sector, it
therefore follows its file through renames, links and restarts, and is gone once all of it has been overwritten.
"""

from __future__ import annotations

import errno
import io
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum
from pathlib import Path
from unittest.mock import patch

from respkv.fileio.disk import Disk
from respkv.fileio.reader import Contents
from respkv.system import platform

BLOCK_BYTES = 4096
FLIPPED_BIT = 4
UNREADABLE_MARK = b"\xa7BadBlk\x9e"

_pread, _open = os.pread, Path.open


class Damage(Enum):
    BIT = "bit"
    ZEROED = "zeroed block"
    TRUNCATED = "truncation"
    DELETED = "deletion"
    UNREADABLE = "unreadable block"

    def extent(self, at: int, size_bytes: int) -> range:
        """Returns the offsets that this damage at `at` destroys in a file of `size_bytes`."""
        if self in (Damage.ZEROED, Damage.UNREADABLE):
            start = at - at % BLOCK_BYTES
            return range(start, min(start + BLOCK_BYTES, size_bytes))
        if self is Damage.BIT:
            return range(at, min(at + 1, size_bytes))
        return range(at if self is Damage.TRUNCATED else 0, size_bytes)

    def of(self, content: bytes, at: int) -> bytes:
        """Returns `content` with this damage at `at`."""
        if not (extent := self.extent(at, len(content))):
            return content
        if self is Damage.BIT:
            new = bytes([content[at] ^ FLIPPED_BIT])
        elif self is Damage.UNREADABLE:
            new = (UNREADABLE_MARK * len(extent))[: len(extent)]
        else:
            new = bytes(len(extent)) if self is Damage.ZEROED else b""
        return content[: extent.start] + new + content[extent.stop :]

    def apply(self, path: Path, at: int = 0) -> None:
        """Damages a file in place, so that a process which has it open sees the damage too."""
        assert self is not Damage.UNREADABLE or os.pread is not _pread, "an unreadable block needs `read_errors`"
        if self is Damage.DELETED:
            path.unlink()
        elif self is Damage.TRUNCATED:
            os.truncate(path, at)
        else:
            with path.open("r+b") as file:
                block = _pread(file.fileno(), BLOCK_BYTES, start := at - at % BLOCK_BYTES)
                os.pwrite(file.fileno(), self.of(block, at - start), start)


@contextmanager
def read_errors() -> Iterator[None]:
    """Makes respkv's reads of unreadable blocks fail in this process.

    That covers `os.pread`, and the files that respkv opens through `Path`. A test's own `read_bytes` gets the marks,
    and so does RocksDB, which takes them for a wrong checksum.
    """
    with (
        patch.object(os, "pread", _checked_pread),
        patch.object(Disk, "read", staticmethod(_checked_pread)),
        patch.dict(Contents.__init__.__kwdefaults__, read=_checked_pread),
        patch.object(platform, "read_without_caching", lambda *_: None),
        patch.object(Path, "open", _checked_open),
    ):
        yield


def _checked_pread(fd: int, size_bytes: int, offset: int) -> bytes:
    data = _pread(fd, size_bytes, offset)
    start, end = offset - offset % BLOCK_BYTES, offset + len(data)
    if data and UNREADABLE_MARK in _pread(fd, end + -end % BLOCK_BYTES - start, start):
        raise OSError(errno.EIO, os.strerror(errno.EIO))
    return data


class _CheckedFile(io.FileIO):
    read, readall = io.RawIOBase.read, io.RawIOBase.readall  # these call `readinto`

    def readinto(self, buffer):
        _checked_pread(self.fileno(), len(buffer), self.tell())
        return super().readinto(buffer)


def _checked_open(path: Path, mode: str = "r", *args, **options):
    caller = sys._getframe(1)
    while caller.f_globals["__name__"].startswith("pathlib"):
        caller = caller.f_back
    if mode not in ("r", "rb") or not caller.f_globals["__name__"].startswith("respkv."):
        return _open(path, mode, *args, **options)
    file = io.BufferedReader(_CheckedFile(path), BLOCK_BYTES)
    return file if mode == "rb" else io.TextIOWrapper(file, "utf-8")
