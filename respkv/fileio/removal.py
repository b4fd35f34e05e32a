"""Removes directories, also on file systems that cannot delete a file while it is open.

NFS and FUSE rename such a file to a *placeholder file* in the same directory, and delete that when the file is closed.
Until then the directory cannot be removed, but it can be renamed. It therefore gets a hidden name, which frees its own
name at once, and a later removal in the same parent directory deletes it.
"""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

_PLACEHOLDER_PREFIXES: Final = (".nfs", ".fuse_hidden")
_REMOVED_PREFIX: Final = ".removed-"


def list_entries(path: Path) -> list[Path]:
    """The sorted entries of the directory `path`, without files and directories that have been deleted."""
    deleted = (*_PLACEHOLDER_PREFIXES, _REMOVED_PREFIX)
    return sorted(entry for entry in path.iterdir() if not entry.name.startswith(deleted))


def remove_tree(path: Path) -> None:
    """Removes `path` and everything in it, without a sync and without following symbolic links. Raises OSError."""
    if path.is_symlink() or not path.is_dir():
        path.unlink()
        return
    for entry in list_entries(path):
        remove_tree(entry)
    remove_empty(path)


def remove_empty(path: Path) -> None:
    """Removes the directory `path`, in which `list_entries` must find nothing. Raises OSError."""
    _sweep(path)
    _sweep(path.parent)
    try:
        path.rmdir()
    except OSError as error:
        if error.errno not in (errno.ENOTEMPTY, errno.EEXIST) or list_entries(path):
            raise
        path.rename(path.with_name(_REMOVED_PREFIX + os.urandom(6).hex()))


def _sweep(parent: Path) -> None:
    """Deletes the directories in `parent` that were removed earlier, as far as their files have been closed."""
    for removed in list(parent.glob(f"{_REMOVED_PREFIX}*")):
        with suppress(OSError):  # a file is still open, or another thread is sweeping
            _sweep(removed)
            for placeholder in removed.iterdir():  # a crash can leave one behind
                placeholder.unlink()
            removed.rmdir()
