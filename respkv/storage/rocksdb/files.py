"""The files of the RocksDB engine in a data directory.

| name                     | meaning                                                                          |
| ------------------------ | -------------------------------------------------------------------------------- |
| `rocksdb-<random>/`      | the store                                                                        |
| `rocksdb-<random>/state` | the format version, and the last index that is known to be durable               |
| `000001.0.data/`         | the *guard*: an empty directory, which older versions refuse to open             |

RocksDB treats a truncated MANIFEST as an interrupted write and silently opens older data. The index in `state` lets
the engine detect that. Both files have a second copy (see `restoring`).

The name of the store is random because a frozen view keeps a closed database alive. When that is finally released,
RocksDB deletes the files that it does not know in its directory, which must not hold a newer database by then.
"""

from __future__ import annotations

import os
import re
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import msgspec

from respkv.fileio import checkedfile
from respkv.fileio.disk import DIRECTORY_MODE, Disk
from respkv.fileio.reader import is_unreadable
from respkv.storage.directory import GUARD_NAME, INSTALLED, MOVING, ROCKSDB_PREFIX
from respkv.storage.errors import Damaged, NewerFormat
from respkv.storage.formats import refuse_newer_file

FORMAT: Final = 1
SNAPSHOT_MAGIC: Final = b"RKVROCK1"
STATE_NAME: Final = "state"
CURRENT_NAME: Final = "CURRENT"
MANIFEST_COPY_NAME: Final = f"manifest{checkedfile.COPY_SUFFIX}"
_DATABASE_PATTERNS: Final = ("*.sst", "MANIFEST-*", CURRENT_NAME)


class _State(msgspec.Struct):
    format: int
    synced: int = 0


def find_store(path: Path) -> Path | None:
    """The store that the data directory `path` has once any interrupted installation is complete; None if it has none.

    Raises `Damaged` if it has several.
    """
    parents = [path / INSTALLED] if (path / INSTALLED).exists() else [path, path / MOVING]
    found = sorted(store for parent in parents for store in parent.glob(f"{ROCKSDB_PREFIX}*"))
    if len(found) > 1:
        raise Damaged(path, 0, f"it holds more than one RocksDB directory: {', '.join(each.name for each in found)}")
    return found[0] if found else None


def make_store(path: Path, disk: Disk) -> Path:
    """Returns the store of the data directory `path`, after creating an empty one if there is none."""
    store = find_store(path)
    if store is None:
        store = path / f"{ROCKSDB_PREFIX}{os.urandom(6).hex()}"
        store.mkdir(DIRECTORY_MODE)
        disk.sync_dir(path)
    return store


def database_files(path: Path) -> list[Path]:
    """The files in the directory `path` that RocksDB needs to open a database. It recreates its other files."""
    return [file for pattern in _DATABASE_PATTERNS for file in path.glob(pattern)]


def read(file: Path) -> bytes:
    """Returns the content of `file`. Raises `Damaged` if it is missing or unreadable, and `OSError` otherwise."""
    try:
        return file.read_bytes()
    except FileNotFoundError:
        raise Damaged(file, 0, "it is missing") from None
    except OSError as error:
        if not is_unreadable(error):
            raise
        raise Damaged(file, 0, f"it cannot be read: {error.strerror}") from error


def current_manifest(store: Path) -> Path:
    """Returns the path of the MANIFEST that `CURRENT` names. Raises like `read`."""
    content = read(store / CURRENT_NAME)
    if not re.fullmatch(rb"MANIFEST-\d+\n", content):
        raise Damaged(store / CURRENT_NAME, 0, "it does not name a MANIFEST")
    return store / content.decode().strip()


@contextmanager
def linked(store: Path) -> Iterator[Path]:
    """Provides a temporary directory of symbolic links to a database, because even a read-only `Rdict` writes files."""
    with tempfile.TemporaryDirectory(prefix="respkv-check-") as links:
        for file in database_files(store):
            Path(links, file.name).symlink_to(file.absolute())
        yield Path(links)


@contextmanager
def discarding_settings(store: Path) -> Iterator[None]:
    """Lets `Rdict` open a database on a full disk: the file that it always writes, and we never read, is a device."""
    file = store / "rocksdict-config.json"
    file.unlink(missing_ok=True)
    file.symlink_to(os.devnull)
    try:
        yield
    finally:
        file.unlink()


def is_new(path: Path) -> bool:
    """Whether no database was ever created in the data directory `path`. The guard is created before the database."""
    store = find_store(path)
    return not (path / GUARD_NAME).exists() and not (store and database_files(store))


def is_created(store: Path, synced: int) -> bool:
    """Whether RocksDB has finished creating the database in `store`, whose last synced index is `synced`."""
    return bool(synced) or any((store / name).exists() for name in (CURRENT_NAME, MANIFEST_COPY_NAME))


def add_guard(path: Path, disk: Disk) -> None:
    if not (path / GUARD_NAME).exists():
        (path / GUARD_NAME).mkdir(DIRECTORY_MODE)
        disk.sync_dir(path)


def read_state(path: Path) -> tuple[Path, int]:
    """Returns the store of the data directory `path` and the last index that is known to be durable in it.

    Raises `Damaged` or `NewerFormat`.
    """
    store = find_store(path)
    if store is None:
        raise Damaged(path, 0, f"its directory {ROCKSDB_PREFIX}* is missing")
    state = _read(store)
    if state is None:
        raise Damaged(store / STATE_NAME, 0, "it is missing or has a wrong checksum, and has no intact second copy")
    return store, state.synced


def write_state(store: Path, synced: int, disk: Disk) -> None:
    checkedfile.write(store / STATE_NAME, _State(FORMAT, synced), disk, mode=0o644, twice=True)


def refuse_newer(path: Path) -> None:
    """Raises `NewerFormat` if a newer version wrote the data or snapshot in the directory `path`. Changes nothing."""
    refuse_newer_file(path / GUARD_NAME, SNAPSHOT_MAGIC, lambda _head: False)
    for store in path.glob(f"{ROCKSDB_PREFIX}*"):
        _read(store)


def _read(store: Path) -> _State | None:
    state = checkedfile.read(store / STATE_NAME, _State)
    if state is not None and state.format > FORMAT:
        raise NewerFormat(store / STATE_NAME, str(state.format), str(FORMAT))
    return state
