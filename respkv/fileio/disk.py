"""The system calls of the journal and the storage engine, behind one replaceable interface.

Every call that modifies the disk goes through a `Disk`, so that tests can inject errors, partial writes and the loss of
unsynced data. Errors are `OSError`s that name the file. The reads here are those of the storage engine's data files;
other reads use ordinary file calls.

New directories are private, whatever the umask. Data files are too, because their directory may exist already.

`replace_file` builds on these calls to write small files atomically and durably.
"""

from __future__ import annotations

import errno
import functools
import math
import os
import resource
import shutil
import stat
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from types import MappingProxyType
from typing import Any, Final, TypeVar, cast

from respkv.fileio.reader import AHEAD_BYTES, read_or_zeros
from respkv.fileio.removal import remove_empty
from respkv.system import platform

DIRECTORY_MODE: Final = 0o700
FILE_MODE: Final = 0o600
_ZEROS = bytes(1 << 20)
_Call = TypeVar("_Call", bound=Callable[..., None])


def is_out_of_space(error: BaseException) -> bool:
    """Whether `error` means that the disk or the quota is full, which does not indicate a faulty disk."""
    return isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT)


def is_out_of_descriptors(error: OSError) -> bool:
    """Whether `error` means that the process or the system has no free file descriptor."""
    return error.errno in (errno.EMFILE, errno.ENFILE)


@contextmanager
def naming(path: str | os.PathLike[str]) -> Iterator[None]:
    """Sets `path` as the file name of any OSError from the block that has none."""
    try:
        yield
    except OSError as error:
        error.filename = error.filename or os.fspath(path)
        raise


def _names_file(call: _Call) -> _Call:
    """Decorates a `Disk` method whose first argument is a descriptor, so that its errors name the file."""

    @functools.wraps(call)
    def named(self: Disk, fd: int, *args: Any) -> None:
        try:
            call(self, fd, *args)
        except OSError as error:
            error.filename = platform.path_of(fd) or error.filename
            limit_bytes = resource.getrlimit(resource.RLIMIT_FSIZE)[0]
            if error.errno == errno.EFBIG and limit_bytes != resource.RLIM_INFINITY:
                error.strerror = f"{os.strerror(errno.EFBIG)} (ulimit -f allows {limit_bytes} bytes)"
            raise

    return cast("_Call", named)


def _explain_sync_error(error: OSError, kind: str) -> None:
    """Adds the cause to the error of a sync if the file system does not implement it for this `kind` of file."""
    if error.errno in (errno.EINVAL, errno.ENOTSUP, errno.ENOSYS):
        error.strerror = (
            f"{error.strerror} (this file system cannot sync a {kind}, so writes would not be durable; use a local"
            " disk or a Docker volume instead of a shared folder)"
        )


class Disk:
    """The real disk. One instance may serve any number of files and threads."""

    sampled_free_bytes: Mapping[Path, int] = MappingProxyType({})
    """What `free_bytes` returns for the directories that a thread watches, because the call could block."""
    expendable_bytes = 0
    """The size of the files that the node gives up before it runs short of space (`respkv.raft.spool`)."""

    def create(self, path: Path, size_bytes: int = 0, mode: int = FILE_MODE) -> int:
        """Creates `path`, which must not exist, with a size of `size_bytes`. Returns a read-write descriptor."""
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
        if size_bytes:
            try:
                Disk.truncate(self, fd, size_bytes)
            except OSError:
                os.close(fd)
                os.unlink(path)
                raise
        return fd

    def create_unnamed(self, directory: Path) -> int:
        """Creates a file on the file system of `directory` that ends when it is closed. Returns its descriptor."""
        with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
            return os.dup(file.fileno())

    def usable_bytes(self, directory: Path) -> int:
        """Returns the free space, together with the space that becomes free on demand."""
        return self.free_bytes(directory) + self.expendable_bytes

    def free_bytes(self, directory: Path) -> int:
        """Returns the free space of the file system that holds `directory`."""
        sampled = self.sampled_free_bytes.get(directory)
        return shutil.disk_usage(directory).free if sampled is None else sampled

    def free_inodes(self, directory: Path) -> float:
        """Returns how many more files the file system can hold. Some, such as Btrfs, have no limit."""
        status = os.statvfs(directory)
        return status.f_favail if status.f_files else math.inf

    read = staticmethod(os.pread)
    """`read(fd, size_bytes, offset)` reads up to `size_bytes`; it may return fewer bytes than are available."""
    can_read_cached = staticmethod(platform.can_read_cached)
    read_cached = staticmethod(platform.read_cached)
    prefetch = staticmethod(platform.prefetch)

    def open(self, path: Path) -> int:
        """Opens an existing file for reading and writing."""
        return os.open(path, os.O_RDWR | os.O_CLOEXEC)

    @_names_file
    def allocate(self, fd: int, size_bytes: int) -> None:
        """Reserves blocks up to `size_bytes`, so that writing there needs no more space."""
        platform.allocate(fd, size_bytes)

    def clear(self, fd: int, start: int, end: int) -> None:
        """Writes zeros from `start` to `end`.

        This speeds up later syncs: the first write to a merely reserved block changes metadata, which a sync must wait
        for.
        """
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
        try:
            platform.sync_data(fd)
        except OSError as error:
            _explain_sync_error(error, "file")
            raise

    def sync_dir(self, path: Path) -> None:
        """Makes the creations, renames and deletions of files in the directory `path` durable (fsync)."""
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            platform.sync_all(fd)
        except OSError as error:
            error.filename = os.fspath(path)
            _explain_sync_error(error, "directory")
            raise
        finally:
            os.close(fd)

    def rename(self, old: Path, new: Path) -> None:
        os.replace(old, new)

    def link(self, file: Path, new: Path) -> None:
        """Gives `file` the second name `new`. On a file system without hard links, makes a durable copy instead."""
        try:
            os.link(file, new)
        except OSError as error:
            if error.errno not in (errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS, errno.EXDEV):
                raise
            with file.open("rb") as source, new.open("wb") as copy:
                shutil.copymode(file, new)
                for at in range(0, file.stat().st_size, AHEAD_BYTES):
                    copy.write(read_or_zeros(source.fileno(), AHEAD_BYTES, at))  # quarantined files have bad sectors
                copy.flush()
                platform.sync_data(copy.fileno())

    def unlink(self, path: Path) -> None:
        os.unlink(path)

    def remove_dir(self, path: Path) -> None:
        """Removes an empty directory."""
        remove_empty(path)

    def close(self, fd: int) -> None:
        os.close(fd)


def make_directory(path: Path, disk: Disk | None = None) -> None:
    """Durably creates `path` and any missing parent directories. Raises OSError."""
    if path.is_dir():
        return
    if not path.parent.exists():
        make_directory(path.parent, disk)
    path.mkdir(DIRECTORY_MODE, exist_ok=True)
    (disk or Disk()).sync_dir(path.parent)


def replace_file(path: Path, data: bytes, *, mode: int = 0o600, disk: Disk | None = None) -> None:
    """Atomically and durably replaces the content of `path`. A crash leaves either the old file or the new one.

    An existing file keeps its mode and, as far as this process is permitted, its owner; a new file gets `mode`. If
    `path` is a symbolic link, its target is replaced. Raises OSError, with EBUSY for a file that is itself a mount
    point, as is common in containers. Such a file is left unchanged, because writing it in place could leave it
    incomplete.
    """
    disk = disk or Disk()
    path = path.resolve() if path.is_symlink() else path
    temporary = path.with_name(f"{path.name}.{os.getpid()}.tmp")
    temporary.unlink(missing_ok=True)  # left by an earlier process with the same pid
    try:
        fd = disk.create(temporary, mode=0o600)
        try:
            _set_permissions(fd, path, mode)
            disk.write(fd, data, 0)
            disk.sync(fd)
        finally:
            disk.close(fd)
        disk.rename(temporary, path)
    except OSError as error:
        temporary.unlink(missing_ok=True)
        if error.errno == errno.EBUSY:
            reason = f"{error.strerror} (a bind-mounted file cannot be replaced: mount its directory)"
            raise OSError(errno.EBUSY, reason, str(path)) from None
        raise
    disk.sync_dir(path.parent)


def _set_permissions(fd: int, path: Path, mode: int) -> None:
    """Gives the file `fd` the mode and owner of `path`, or `mode` if `path` does not exist."""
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


def is_last(fd: int) -> bool:
    """Whether `fd` is the last reference to its file: the file is unlinked and is not open anywhere else."""
    return not (os.fstat(fd).st_nlink or platform.is_open_elsewhere(fd))
