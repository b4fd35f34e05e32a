"""Copies an RDB file into a cluster."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from mmap import ACCESS_READ, mmap
from typing import IO, Final, NamedTuple

from respkv.admin.client import Address
from respkv.admin.transfer.files import FileError, Key, Library, Place, check, read
from respkv.admin.transfer.pieces import restoring
from respkv.admin.transfer.target import Lost, Target

Seen = Callable[[int, int], None]
"""Hears how much of the whole is done."""
Admit = Callable[[Key | Library], bool]
"""Decides whether an item is restored. It may be asked twice about the same item."""
_SEEN_EVERY: Final = 1000


class _Done(NamedTuple):
    """Before an item: where it is, and how many keys came before it."""

    place: Place = Place()
    keys: int = 0


def copy_file(
    file: IO[bytes], nodes: Sequence[Address], seen: Seen, *, replaces: bool, admit: Admit = lambda _item: True
) -> int:
    """Copies the file into the cluster of these nodes and returns the number of keys in it. `replaces` overwrites
    existing keys. Raises FileError and ClientError."""
    if not file.seek(0, 2):
        raise FileError("the file is empty")
    with mmap(file.fileno(), 0, access=ACCESS_READ) as data, Target[_Done](nodes) as target:
        size = len(data)
        check(data, lambda end: seen(end // 10, size))  # a tenth of the work
        done = _Done()
        while True:
            try:
                return _copy(data, done, target, seen, admit, replaces=replaces)
            except Lost:
                done = target.reconnect()[0]
                replaces = True  # the commands in flight may have been executed


def _copy(data: mmap, done: _Done, target: Target[_Done], seen: Seen, admit: Admit, *, replaces: bool) -> int:
    size, count = len(data), done.keys
    for item in read(data, done.place):
        done = _Done(item.place, count)
        if isinstance(item, Key):
            if admit(item):
                for command in restoring(item.name, item.expire_ms, item.payload, replaces=replaces):
                    target.add(item.place.database, command, done)
            count += 1
            if count % _SEEN_EVERY == 0:
                seen(size // 10 + item.place.at * 9 // 10, size)
        elif admit(item):
            target.add(0, ("FUNCTION", "RESTORE", item.payload, "REPLACE" if replaces else "APPEND"), done)
    target.flush()
    seen(size, size)
    return count
