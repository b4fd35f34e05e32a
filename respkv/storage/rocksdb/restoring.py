"""Restores RocksDB's small files, so that one bad block in them does not cost the intact table files.

`CURRENT` only names the MANIFEST, and RocksDB recreates its identity and options. The MANIFEST has a second copy, which
lags behind compactions by a maintenance pass. An outdated MANIFEST is safe to use if all its table files still exist
and include the last synced entry, so each candidate is tried in a read-only database before anything is changed.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Final

import structlog

from respkv.fileio.disk import Disk, is_out_of_space, replace_file
from respkv.storage.errors import Damaged
from respkv.storage.rocksdb import files
from respkv.storage.rocksdb.database import Database
from respkv.storage.rocksdb.metadata import stored_index

log = structlog.get_logger(__name__)

_RESTORED_NAME: Final = "MANIFEST-000001"  # RocksDB gives every later MANIFEST a higher number
_RECREATED_PATTERNS: Final = ("IDENTITY", "OPTIONS-*", "rocksdict-config.json")


class ManifestCopy:
    """Keeps the second copy of an open database's MANIFEST current. One thread may call `update` at a time."""

    def __init__(self, database: Database, disk: Disk) -> None:
        self._database = database
        self._disk = disk
        self._name, self._content = "", b""  # of the MANIFEST, when it was last copied

    @property
    def is_outdated(self) -> bool:
        with suppress(Damaged, OSError):  # RocksDB has just replaced the MANIFEST, or a verification will report it
            manifest = files.current_manifest(self._database.path)
            return manifest.name != self._name or manifest.stat().st_size > len(self._content)
        return False

    def update(self, *, always: bool = False) -> None:
        """Copies the MANIFEST `always`, or if it has changed. Raises `OSError`, unless the disk is only full."""
        store = self._database.path
        try:
            manifest = files.current_manifest(store)
            content = files.read(manifest)
        except (Damaged, OSError):  # as above
            return
        if manifest.name == self._name:
            content = self._content + content[len(self._content) :]  # it only grows; any other change is corruption
            if len(content) == len(self._content) and not always:
                return
        try:
            replace_file(store / files.MANIFEST_COPY_NAME, content, mode=0o644, disk=self._disk)
            self._name, self._content = manifest.name, content
        except OSError as error:
            if not is_out_of_space(error):
                raise


def require_synced(database: Database, synced: int) -> None:
    """Raises `Damaged` unless `database` includes the entry `synced`."""
    if (index := stored_index(database)) < synced:
        manifest = database.reported_path / files.current_manifest(database.path).name
        raise Damaged(manifest, 0, f"it ends at index {index}, but index {synced} had been synced")


def restore(store: Path, synced: int, disk: Disk) -> None:
    """Ensures that the database in `store` opens with the entry `synced`. Otherwise raises `Damaged`.

    It must precede opening for writing, which deletes the table files that a truncated MANIFEST does not list.
    """
    try:
        with closing(Database(store, read_only=True)) as database:
            require_synced(database, synced)
    except Damaged as corruption:
        with read_only(store, synced) as (database, _):
            content = files.read(files.current_manifest(database.path))
        log.warning("file_not_usable", file=str(corruption.file), reason=f"{corruption.reason}; it is restored")
        for file in [file for pattern in _RECREATED_PATTERNS for file in store.glob(pattern)]:
            disk.unlink(file)
        replace_file(store / _RESTORED_NAME, content, mode=0o644, disk=disk)
        replace_file(store / files.CURRENT_NAME, f"{_RESTORED_NAME}\n".encode(), mode=0o644, disk=disk)


@contextmanager
def read_only(store: Path, synced: int) -> Iterator[tuple[Database, Damaged | None]]:
    """Opens the database as `restore` would leave it, and changes nothing. Raises `Damaged`.

    It also provides the corruption of `CURRENT` or the MANIFEST, if there is any.
    """
    corruption = None
    for manifest in (None, *sorted(store.glob("MANIFEST-*"), reverse=True), store / files.MANIFEST_COPY_NAME):
        with ExitStack() as stack:
            links = stack.enter_context(files.linked(store))
            if manifest is not None:
                _select(links, manifest)
            try:
                database = stack.enter_context(closing(Database(links, read_only=True, reported_path=store)))
                require_synced(database, synced)
            except Damaged as error:
                corruption = corruption or error
                continue
            yield database, corruption
            return
    assert corruption is not None
    raise corruption


def _select(links: Path, manifest: Path) -> None:
    """Makes `manifest` the current one in a directory of `files.linked`."""
    for name in (files.CURRENT_NAME, _RESTORED_NAME):
        (links / name).unlink(missing_ok=True)
    (links / _RESTORED_NAME).symlink_to(manifest.absolute())
    (links / files.CURRENT_NAME).write_text(f"{_RESTORED_NAME}\n")
