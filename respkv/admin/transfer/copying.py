"""Copies an RDB file into a respkv cluster, the *target*."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import cache, partial
from mmap import ACCESS_READ, mmap
from typing import IO, Final, NamedTuple

from respkv.admin.client import Address, ClientError
from respkv.admin.transfer.files import FileError, Key, Library, Position, check, read
from respkv.admin.transfer.pieces import restoring
from respkv.admin.transfer.pipeline import Pipeline
from respkv.admin.transfer.target import OutcomeUnknown, Target, has_database
from respkv.admin.transfer.unsupported import Unsupported, out_of_range
from respkv.keyspace import rdb

OnProgress = Callable[[int, int], None]
"""A progress callback that takes `(done, total)`."""
Admit = Callable[[Key | Library], bool]
"""A predicate that decides whether a key or function library is restored. It may be called twice for one item."""
_PROGRESS_INTERVAL_KEYS: Final = 1000
_LIBRARY_BYTES_MAX: Final = 512 << 20


class _Checkpoint(NamedTuple):
    """A point from which a copy can resume: the file position of a key or library, and the keys copied before it."""

    position: Position = Position()
    keys: int = 0


def copy_file(
    file: IO[bytes],
    nodes: Sequence[Address],
    on_progress: OnProgress,
    unsupported: Unsupported,
    *,
    replaces: bool,
    only_database: int | None = None,
    admit: Admit = lambda _item: True,
) -> int:
    """Copies an RDB file into the cluster of `nodes`, and returns the number of keys copied.

    The whole file is verified, and the keys that respkv cannot import are reported, before anything is written.
    `unsupported` collects those keys, `replaces` overwrites existing keys, and `only_database` restricts the copy to
    one database. Raises FileError if the file is corrupt or unsupported, and ClientError if a request fails.
    """
    if not (size := file.seek(0, 2)):
        raise FileError("the file is empty")
    is_in_range, checked = cache(partial(has_database, nodes)), 0
    existing_libraries = cache(partial(_libraries_at, nodes[0]))

    def is_selected(key: Key) -> bool:
        return only_database in (None, key.position.database)

    def is_copied(key: Key) -> bool:
        return is_selected(key) and not key.unsupported_type and is_in_range(key.position.database)

    def is_needed(item: Key | Library) -> bool:
        return is_copied(item) if isinstance(item, Key) else item.payload not in existing_libraries()

    def inspect(key: Key) -> None:
        nonlocal checked
        if is_selected(key) and not is_copied(key):
            reason = f"of {key.unsupported_type}" if key.unsupported_type else out_of_range(key.position.database)
            unsupported.add("key", reason, key.name)
        checked += 1
        if checked % _PROGRESS_INTERVAL_KEYS == 0:
            on_progress(key.position.at // 10, size)  # the check counts as a tenth of the progress

    def on_offset(at: int) -> None:
        on_progress(size // 10 + at * 9 // 10, size)

    with mmap(file.fileno(), 0, access=ACCESS_READ) as data:
        check(data, inspect)
        unsupported.report()
        with Target[_Checkpoint](nodes) as target:
            done = _Checkpoint()
            while True:
                items = filter(is_needed, read(data, done.position))
                try:
                    return _copy(items, done.keys, target, on_offset, admit, replaces=replaces)
                except OutcomeUnknown:
                    done = target.reconnect()[0]
                    replaces = True  # the commands in flight may have been executed


def _libraries_at(node: Address) -> set[bytes]:
    """Returns the payload of each function library of the target, or none if they cannot be read.

    The import skips these libraries instead of reporting a conflict, because importing one database after another
    encounters the same libraries each time.
    """
    try:
        with Pipeline(node) as server:
            payload = server.call("FUNCTION", "DUMP")
    except ClientError:
        return set()
    return {rdb.dump_libraries([code]) for code in rdb.load_libraries(payload, _LIBRARY_BYTES_MAX)}


def _copy(
    items: Iterable[Key | Library],
    count: int,
    target: Target[_Checkpoint],
    on_offset: Callable[[int], None],
    admit: Admit,
    *,
    replaces: bool,
) -> int:
    """Restores the keys and libraries that `admit` accepts. Returns `count` plus the number of keys in `items`."""
    for item in items:
        done = _Checkpoint(item.position, count)
        if isinstance(item, Key):
            if admit(item):
                for command in restoring(item.name, item.expire_ms, item.payload, replaces=replaces):
                    target.add(item.position.database, command, done)
            count += 1
            if count % _PROGRESS_INTERVAL_KEYS == 0:
                on_offset(item.position.at)
        elif admit(item):
            target.add(0, ("FUNCTION", "RESTORE", item.payload, "REPLACE" if replaces else "APPEND"), done)
    target.flush()
    return count
