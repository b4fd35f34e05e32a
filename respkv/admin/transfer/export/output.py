"""Creates the file of an export, so that a failure or an interruption changes no existing file."""

from __future__ import annotations

import errno
import gzip
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import BinaryIO, Final, cast

from respkv.fileio.disk import Disk, naming
from respkv.system import platform

_GZIP_LEVEL: Final = 6  # the default of the gzip program


@contextmanager
def creating(path: Path, warn: Callable[[str], None], *, replaces: bool, is_private: bool) -> Iterator[BinaryIO]:
    """Yields a stream whose content becomes the file `path` if the block succeeds. Raises OSError.

    A name that ends in `.gz` selects gzip. Only the owner can read a new file. With `replaces`, an existing file is
    replaced, and its mode is kept unless the content `is_private`.
    """
    final = path.resolve()  # a symbolic link keeps pointing to the export
    with naming(path):
        mode = stat.S_IMODE(final.stat().st_mode) if final.exists() else 0o600
        partial, fd = _create_partial(final, mode & (0o600 if is_private else 0o666), warn)
        try:
            with open(fd, "wb") as output:
                with _compressed_by_suffix(output, path) as stream:
                    yield stream
                output.flush()
                platform.sync_all(fd)
            if not replaces and final.exists():  # it was created during the export
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(path))
            partial.replace(final)
        except BaseException:
            partial.unlink(missing_ok=True)
            raise
        with suppress(PermissionError):  # a drop directory may be unreadable
            Disk().sync_dir(final.parent)


def _create_partial(path: Path, mode: int, warn: Callable[[str], None]) -> tuple[Path, int]:
    """Creates a new file next to `path`, and returns its name and descriptor."""
    numbers, partial = count(2), path.with_name(f"{path.name}.part")
    while True:
        try:
            return partial, os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
        except FileExistsError:
            warn(f"{partial} exists; if an export that was killed has left it, delete it")
            partial = path.with_name(f"{path.name}.{next(numbers)}.part")


@contextmanager
def _compressed_by_suffix(output: BinaryIO, path: Path) -> Iterator[BinaryIO]:
    if path.suffix.lower() != ".gz":
        yield output
        return
    with gzip.GzipFile(path.name, "wb", _GZIP_LEVEL, output) as stream:
        yield cast("BinaryIO", stream)
