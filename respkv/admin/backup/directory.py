"""A destination in a local or network file system, with one file per object.

Objects hold all data and the password hashes, so only the owner may read the files and directories created here.
"""

from __future__ import annotations

import errno
import os
import re
import secrets
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from respkv.admin.backup.destination import DestinationError, Exists, Missing, Refused, Unreadable
from respkv.fileio.disk import Disk
from respkv.system import platform

_TEMPORARY_PREFIX: Final = ".respkv-tmp-"
_ABANDONED_AFTER_S: Final = 3600
_PUBLISH_ATTEMPTS: Final = 100
_DAMAGE: Final = (errno.EIO, errno.EBADMSG, *platform.CORRUPTION_ERRORS)
_REFUSALS: Final = (errno.EACCES, errno.EPERM, errno.EROFS)
_ARCHIVE_DIRECTORY: Final = re.compile(r"[0-9]{6}(?:/log|/base(?:/[0-9]{12})?)?")


class DirectoryDestination:
    """Implements `Destination`. The directory `root` must exist, unless `creates` is set."""

    def __init__(self, root: Path, *, creates: bool = False, disk: Disk | None = None) -> None:
        self._root = root.absolute()
        self._disk = disk or Disk()
        self._next_sweep_s = 0.0
        self._is_mount_point = os.path.ismount(self._root)
        if creates:
            try:
                for directory in (*reversed(self._root.parents), self._root):
                    if not directory.exists():
                        directory.mkdir(0o700, exist_ok=True)
                        self._disk.sync_dir(directory.parent)
            except OSError as error:
                raise _translated(error, f"cannot create {self}") from error
        with self._attempting("open the directory"):
            pass

    def __str__(self) -> str:
        return str(self._root)

    def create(self, name: str, data: bytes) -> None:
        temporary = self._root / f"{_TEMPORARY_PREFIX}{secrets.token_hex(8)}"
        with self._attempting(f"write {name}"):
            self._sweep()
            try:
                fd = self._disk.create(temporary, mode=0o600)
                try:
                    self._disk.write(fd, data, 0)
                    self._disk.sync(fd)
                finally:
                    self._disk.close(fd)
                self._publish(temporary, name)
            except BaseException:
                with suppress(OSError):
                    self._disk.unlink(temporary)
                self._prune(name)
                raise
            # Any of these directories may be new, and the writer that created it may not have synced it yet.
            for directory in (*self._directories(name), self._root):
                with suppress(FileNotFoundError):  # the object has been deleted already
                    self._disk.sync_dir(directory)

    def read(self, name: str, limit: int | None = None) -> bytes:
        with self._attempting(f"read {name}"):
            try:
                with (self._root / name).open("rb") as file:
                    return file.read(limit)
            except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
                raise Missing(f"{self}: {name} does not exist") from None
            except OSError as error:
                if error.errno in _DAMAGE:
                    raise Unreadable(f"{self}: cannot read {name}: {error.strerror}") from error
                raise

    def sizes(self) -> dict[str, int]:
        with self._attempting("list the directory"):
            sizes = dict(self._walk(""))
            self._check_root()  # a directory that disappeared must not look empty
            return sizes

    def delete(self, name: str) -> None:
        with self._attempting(f"delete {name}"):
            with suppress(FileNotFoundError, NotADirectoryError):
                self._disk.unlink(self._root / name)
            self._prune(name)

    def pending_failure(self, min_age_s: float = 0.0) -> str:
        return ""  # nothing is retried

    @contextmanager
    def _attempting(self, action: str) -> Iterator[None]:
        """Checks the root before the block, and turns an OSError into a `DestinationError`."""
        try:
            self._check_root()
            yield
        except OSError as error:
            raise _translated(error, f"{self}: cannot {action}") from error

    def _check_root(self) -> None:
        if not self._root.is_dir():
            if self._root.exists():
                raise DestinationError(f"{self} is not a directory")
            raise DestinationError(f"{self} does not exist: check the path, and that its disk is mounted")
        if self._is_mount_point and not os.path.ismount(self._root):
            raise DestinationError(f"{self} has been unmounted: mount it again")

    def _directories(self, name: str) -> list[Path]:
        """Returns the directories between an object and the root, innermost first."""
        return [self._root / parent for parent in Path(name).parents[:-1]]

    def _publish(self, temporary: Path, name: str) -> None:
        """Renames a complete file to the object's name, and retries if `_prune` removes a directory meanwhile."""
        for attempts_left in reversed(range(_PUBLISH_ATTEMPTS)):
            try:
                for directory in reversed(self._directories(name)):
                    with suppress(FileExistsError):
                        directory.mkdir(0o700)
                platform.rename_exclusive(temporary, self._root / name)
                return
            except FileExistsError:
                raise Exists(f"{self}: {name} already exists") from None
            except FileNotFoundError:
                if not attempts_left:
                    raise

    def _prune(self, name: str) -> None:
        """Removes the directories above an object that are empty."""
        for directory in self._directories(name):
            with suppress(OSError):
                directory.rmdir()

    def _walk(self, prefix: str) -> Iterator[tuple[str, int]]:
        with suppress(FileNotFoundError, NotADirectoryError), os.scandir(self._root / prefix) as entries:
            for entry in entries:
                # Hidden names are temporary files, deleted files that NFS keeps open, and snapshots of file servers.
                if entry.name == "lost+found" or entry.name.startswith("."):
                    continue
                name = prefix + entry.name
                if _ARCHIVE_DIRECTORY.fullmatch(name):  # an error here must not pass for missing objects
                    yield from self._walk(f"{name}/")
                elif entry.is_dir(follow_symlinks=False):
                    with suppress(OSError):
                        yield from self._walk(f"{name}/")
                else:
                    with suppress(OSError if entry.is_symlink() else FileNotFoundError):
                        if entry.is_file():
                            yield name, entry.stat().st_size

    def _sweep(self) -> None:
        """Periodically removes the temporary files of killed writers. A recent file may belong to a live writer."""
        if platform.monotonic_s() < self._next_sweep_s:
            return
        self._next_sweep_s = platform.monotonic_s() + _ABANDONED_AFTER_S
        for path in self._root.glob(f"{_TEMPORARY_PREFIX}*"):
            with suppress(OSError):
                if time.time() - path.stat().st_mtime > _ABANDONED_AFTER_S:
                    self._disk.unlink(path)


def _translated(error: OSError, problem: str) -> DestinationError:
    return (Refused if error.errno in _REFUSALS else DestinationError)(f"{problem}: {error.strerror}")
