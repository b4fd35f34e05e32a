"""Copies an RDB file into a cluster."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from mmap import ACCESS_READ, mmap
from typing import IO, Final, NamedTuple

from respkv.admin.client import Address
from respkv.admin.transfer.files import FileError, Key, Library, Position, check, read
from respkv.admin.transfer.pieces import restoring
from respkv.admin.transfer.target import OutcomeUnknown, Target

OnProgress = Callable[[int, int], None]
"""A progress callback that takes `(done, total)`."""
Admit = Callable[[Key | Library], bool]
"""Decides whether an item is restored. It may be asked twice about the same item."""
_PROGRESS_INTERVAL_KEYS: Final = 1000


class _Checkpoint(NamedTuple):
    """A point from which a copy can resume: the position of an item, and the number of keys before it."""

    position: Position = Position()
    keys: int = 0


def copy_file(
    file: IO[bytes],
    nodes: Sequence[Address],
    on_progress: OnProgress,
    *,
    replaces: bool,
    admit: Admit = lambda _item: True,
) -> int:
    """Copies an RDB file into the cluster of `nodes`, and returns the number of keys in the file.

    `replaces` overwrites existing keys. Raises FileError and ClientError.
    """
    if not file.seek(0, 2):
        raise FileError("the file is empty")
    with mmap(file.fileno(), 0, access=ACCESS_READ) as data, Target[_Checkpoint](nodes) as target:
        size = len(data)
        check(data, lambda end: on_progress(end // 10, size))  # counts as a tenth of the progress
        done = _Checkpoint()
        while True:
            try:
                return _copy(data, done, target, on_progress, admit, replaces=replaces)
            except OutcomeUnknown:
                done = target.reconnect()[0]
                replaces = True  # the commands in flight may have been executed


def _copy(
    data: mmap, done: _Checkpoint, target: Target[_Checkpoint], on_progress: OnProgress, admit: Admit, *, replaces: bool
) -> int:
    size, count = len(data), done.keys
    for item in read(data, done.position):
        done = _Checkpoint(item.position, count)
        if isinstance(item, Key):
            if admit(item):
                for command in restoring(item.name, item.expire_ms, item.payload, replaces=replaces):
                    target.add(item.position.database, command, done)
            count += 1
            if count % _PROGRESS_INTERVAL_KEYS == 0:
                on_progress(size // 10 + item.position.at * 9 // 10, size)
        elif admit(item):
            target.add(0, ("FUNCTION", "RESTORE", item.payload, "REPLACE" if replaces else "APPEND"), done)
    target.flush()
    on_progress(size, size)
    return count
