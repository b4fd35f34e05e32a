"""Lets files on Btrfs be overwritten in place, as they are on ext4 and XFS."""

from __future__ import annotations

import fcntl
import os
import struct
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

_FS_IOC_GETFLAGS: Final = 0x80086601
_FS_IOC_SETFLAGS: Final = 0x40086602
_FS_NOCOW_FL: Final = 0x800000
_BTRFS_IOC_SPACE_INFO: Final = 0xC0109414
_BLOCK_GROUP_DATA: Final = 0x1
_BLOCK_GROUP_REDUNDANT: Final = 0x7F0  # DUP, and all RAID profiles except RAID0
_FLAGS: Final = struct.Struct("I4x")
_SPACES: Final = struct.Struct("QQ")  # the room for spaces, and the number returned
_SPACE: Final = struct.Struct("Q16x")  # its flags
_SPACES_MAX: Final = 32


def disable_copy_on_write(directory: Path) -> None:
    """Works like `chattr +C`: overwriting a file that is later created in `directory` needs no free space.

    Such files have no Btrfs checksums. So it does nothing if Btrfs stores redundant copies of the data, which it could
    then no longer repair. It also does nothing on other file systems, and ignores errors.
    """
    if sys.platform != "linux":
        return
    with suppress(OSError):
        fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            if not _has_redundant_data(fd):
                (flags,) = _FLAGS.unpack(fcntl.ioctl(fd, _FS_IOC_GETFLAGS, bytes(_FLAGS.size)))
                if not flags & _FS_NOCOW_FL:
                    fcntl.ioctl(fd, _FS_IOC_SETFLAGS, _FLAGS.pack(flags | _FS_NOCOW_FL))
        finally:
            os.close(fd)


def _has_redundant_data(fd: int) -> bool:
    """Raises OSError unless `fd` is on Btrfs."""
    info = fcntl.ioctl(fd, _BTRFS_IOC_SPACE_INFO, _SPACES.pack(_SPACES_MAX, 0) + bytes(_SPACES_MAX * _SPACE.size))
    spaces = info[_SPACES.size :][: _SPACES.unpack_from(info)[1] * _SPACE.size]
    return any(flags & _BLOCK_GROUP_DATA and flags & _BLOCK_GROUP_REDUNDANT for (flags,) in _SPACE.iter_unpack(spaces))
