"""The disk as the two logs see it: the few system calls they make, in one replaceable place.

Every call that changes what is on the disk goes through a `Disk`, so that a test can make it fail, cut it short or
forget what was never synced. Errors are the operating system's `OSError`, with the name of the file. Of reading only
`read` is here, which the records of the data files come by; elsewhere ordinary file calls are used.

The umask says who may read the data, and whether a group may write them. Nobody else ever may: new files have the mode
0644 at the most, new directories 0775.

`replace_file` is made of these calls: it writes every small file that must be there after a power loss, whole.
"""

from __future__ import annotations

import errno
import functools
import os
import resource
import shutil
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final, TypeVar, cast

from respkv.system import platform

DIRECTORY_MODE: Final = 0o775
_ZEROS = bytes(1 << 20)
_Call = TypeVar("_Call", bound=Callable[..., None])


def is_no_room(error: BaseException) -> bool:
    """Whether the disk, or what may be used of it, is full: a write that failed so says nothing else against it."""
    return isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT)


@contextmanager
def naming(path: str | os.PathLike[str]) -> Iterator[None]:
    """An OSError in here that names no file says that it is about `path`."""
    try:
        yield
    except OSError as error:
        error.filename = error.filename or os.fspath(path)
        raise


def _names_file(call: _Call) -> _Call:
    """Has the errors of `call`, whose first argument is a descriptor, say which file they are about."""

    @functools.wraps(call)
    def named(self: Disk, fd: int, *args: Any) -> None:
        try:
            call(self, fd, *args)
        except OSError as error:
            error.filename = platform.path_of(fd) or error.filename
            most = resource.getrlimit(resource.RLIMIT_FSIZE)[0]
            if error.errno == errno.EFBIG and most != resource.RLIM_INFINITY:
                error.strerror = f"{os.strerror(errno.EFBIG)} (ulimit -f allows {most} bytes)"
            raise

    return cast("_Call", named)


class Disk:
    """The real disk. Stateless; one instance may serve any number of files and threads."""

    def create(self, path: Path, size_bytes: int = 0, mode: int = 0o644) -> int:
        """Creates `path` (which must not exist) for reading and writing, `size_bytes` long, and returns its
        descriptor."""
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
        if size_bytes:
            try:
                Disk.truncate(self, fd, size_bytes)
            except OSError:
                os.close(fd)
                os.unlink(path)
                raise
        return fd

    def free_bytes(self, directory: Path) -> int:
        """How much may still be written below `directory`."""
        return shutil.disk_usage(directory).free

    read = staticmethod(os.pread)
    """`read(fd, size_bytes, offset)`: no more than the file has; may bring less than is there."""

    def open(self, path: Path) -> int:
        """Opens an existing file for reading and writing."""
        return os.open(path, os.O_RDWR | os.O_CLOEXEC)

    @_names_file
    def allocate(self, fd: int, size_bytes: int) -> None:
        """Reserves blocks up to `size_bytes`, so that writing there needs no more space."""
        platform.allocate(fd, size_bytes)

    def clear(self, fd: int, start: int, end: int) -> None:
        """Writes zeros from `start` to `end`. The first write to a block that is only reserved marks it as used, which
        the sync behind it has to wait for."""
        for at in range(start, end, len(_ZEROS)):
            self.write(fd, _ZEROS[: end - at], at)

    @_names_file
    def write(self, fd: int, data: bytes | memoryview, offset: int) -> None:
        """Writes all of `data` at `offset`."""
        done = os.pwrite(fd, data, offset)
        while done < len(data):
            done += os.pwrite(fd, memoryview(data)[done:], offset + done)

    @_names_file
    def truncate(self, fd: int, size_bytes: int) -> None:
        os.ftruncate(fd, size_bytes)

    @_names_file
    def sync(self, fd: int) -> None:
        """Returns once the file's data is on the disk (fdatasync)."""
        platform.sync_data(fd)

    def sync_dir(self, path: Path) -> None:
        """Makes the names in the directory `path` durable."""
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            platform.sync_all(fd)
        finally:
            os.close(fd)

    def rename(self, old: Path, new: Path) -> None:
        os.replace(old, new)

    def unlink(self, path: Path) -> None:
        os.unlink(path)

    def remove_dir(self, path: Path) -> None:
        """Removes an empty directory."""
        os.rmdir(path)

    def close(self, fd: int) -> None:
        os.close(fd)


def make_directory(path: Path, disk: Disk | None = None) -> None:
    """Creates `path` and what is missing above it, and makes their names durable. Raises OSError."""
    if path.is_dir():
        return
    if not path.parent.exists():
        make_directory(path.parent, disk)
    path.mkdir(DIRECTORY_MODE, exist_ok=True)
    (disk or Disk()).sync_dir(path.parent)


def replace_file(path: Path, data: bytes, *, mode: int = 0o600, disk: Disk | None = None) -> None:
    """Makes `data` the content of `path`, and durable. A crash leaves the old file or the new one, whole.

    A file that is there keeps its mode and, as far as this process may give it away, its owner; a new one gets `mode`.
    Where `path` is a symbolic link, the file that it leads to is replaced. Raises OSError: EBUSY for a file that is a
    mount of its own, as containers have them. To write that in place could leave half a file, so it stays as it is.
    """
    disk = disk or Disk()
    path = path.resolve() if path.is_symlink() else path
    temporary = path.with_name(f"{path.name}.{os.getpid()}.tmp")
    temporary.unlink(missing_ok=True)  # left by a process that had this number
    try:
        fd = disk.create(temporary, mode=0o600)
        try:
            _give_access(fd, path, mode)
            disk.write(fd, data, 0)
            disk.sync(fd)
        finally:
            disk.close(fd)
        disk.rename(temporary, path)
    except OSError as error:
        temporary.unlink(missing_ok=True)
        if error.errno == errno.EBUSY:
            reason = f"{error.strerror} (a file that is mounted by itself cannot be replaced: mount its directory)"
            raise OSError(errno.EBUSY, reason, str(path)) from None
        raise
    disk.sync_dir(path.parent)


def _give_access(fd: int, path: Path, mode: int) -> None:
    """Gives the file `fd` the mode and owner of `path`, or `mode` if that is not there."""
    try:
        old = path.stat()
    except FileNotFoundError:
        os.fchmod(fd, mode)
        return
    for owner, group in ((old.st_uid, -1), (-1, old.st_gid)):
        with suppress(PermissionError):
            os.fchown(fd, owner, group)
    same_group = os.fstat(fd).st_gid == old.st_gid
    os.fchmod(fd, stat.S_IMODE(old.st_mode) & (0o777 if same_group else 0o707))
