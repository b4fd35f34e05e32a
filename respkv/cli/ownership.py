"""Keeps a data directory usable for its node when root runs a command on it.

The directory's *owner* is the user who owns its journal, or else its shards, or else the directory itself; root does
not count. Root creates files as that user, so they belong to the owner from the start: also those that RocksDB creates,
and also if the command is killed. Where that is impossible, the files are given to the owner when the command ends.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final, NamedTuple

from respkv.system import platform

# What a node stores in its directory. Other files, such as a key that only root may read, keep their owner.
_NODE_FILES: Final = (
    "journal*",
    "shard*",
    "users",
    "configured-users",
    "forked",
    "refounded",
    "respkv.pid",
    ".removed-*",
)


class _Owner(NamedTuple):
    uid: int
    gid: int


@contextmanager
def acting_as_owner(*directories: Path) -> Iterator[None]:
    """Makes what root creates in `directories` belong to their owners. Does nothing for any other user.

    It first gives the owners the files that root has left there. Inside the block, root may be unable to write
    anywhere else. RocksDB's threads keep the identity under which they start, so enter the block before opening it.
    """
    owners = {path: _owner_of(path) for path in directories} if os.geteuid() == 0 else {}
    owned = {path: owner for path, owner in owners.items() if owner is not None}
    with ExitStack() as stack:
        is_writable = [_give_files(path, owner) and _may_write(path, owner) for path, owner in owned.items()]
        for path, owner in owned.items():
            stack.callback(_give_files, path, owner)
        if owned and all(is_writable) and len({owner and owner.uid for owner in owners.values()}) == 1:
            stack.enter_context(platform.creating_files_as(*next(iter(owned.values()))))
        yield


def _owner_of(directory: Path) -> _Owner | None:
    for path in (directory / "journal", *sorted(directory.glob("shard-*/")), directory):
        with suppress(OSError):
            if (status := path.stat()).st_uid:
                return _Owner(status.st_uid, status.st_gid)
    return None


def _may_write(directory: Path, owner: _Owner) -> bool:
    status = directory.stat()
    bit = stat.S_IWUSR if status.st_uid == owner.uid else stat.S_IWGRP if status.st_gid == owner.gid else stat.S_IWOTH
    return bool(status.st_mode & bit)


def _give_files(directory: Path, owner: _Owner) -> bool:
    """Gives root's share of the node's files to `owner`, and returns whether that user can now write all of them.

    It follows no symbolic link and skips hard links, because either may lead out of the directory.
    """
    is_complete, top = True, directory.resolve()
    for parent, subdirectories, files, parent_fd in os.fwalk(top):
        if Path(parent) == top:
            for names in (subdirectories, files):
                names[:] = [name for name in names if any(fnmatchcase(name, each) for each in _NODE_FILES)]
        for name in (*subdirectories, *files):
            try:
                status = os.lstat(name, dir_fd=parent_fd)
                if status.st_uid == 0 and (stat.S_ISDIR(status.st_mode) or status.st_nlink == 1):
                    os.chown(name, *owner, dir_fd=parent_fd, follow_symlinks=False)
                elif status.st_uid != owner.uid or not status.st_mode & stat.S_IWUSR:
                    is_complete = False
            except FileNotFoundError:  # the node is running
                pass
            except OSError:
                is_complete = False
    return is_complete
