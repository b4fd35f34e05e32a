"""Rebuilds a corrupt replica from its own files, for `respkv recover --rebuild-corrupt-shards`.

Unlike a repair, this *drops* the keys that it cannot list: they no longer exist, and only their number is known. The
replica then differs from the others at the same index, so it must become its shard's only voter.
"""

from __future__ import annotations

from itertools import islice
from pathlib import Path

import msgspec

from respkv.fileio import checkedfile
from respkv.fileio.disk import Disk
from respkv.keyspace.collections.missing_pages import missing_pages
from respkv.keyspace.system import LAYOUT, PAGES_BUCKET, RECORDS_BUCKET
from respkv.node.recovery.slot_state import open_data
from respkv.shard.replica.quarantine import quarantine_files
from respkv.shard.replica.repair import RECORDED_KEYS_MAX
from respkv.shard.replica.store import UNREADABLE_NAME
from respkv.storage.engine import Engine
from respkv.storage.errors import Damaged
from respkv.storage.rebuilding import rebuild_alone
from respkv.storage.record import MARKER, MARKER_VALUE, Record
from respkv.storage.unreadable import replace
from respkv.system.clock import SYSTEM_CLOCK


class Loss(msgspec.Struct, frozen=True, kw_only=True):
    """What the rebuild of a corrupt replica gives up. The pages of large collections count as keys.

    Attributes:
        dropped: the number of keys whose names are corrupt.
        unreadable: the number of keys that keep their names, and become lost keys.
        has_system_records: some dropped keys may be system records, without which a shard must not run.
    """

    dropped: int
    unreadable: int
    has_system_records: bool

    @property
    def rank(self) -> tuple[bool, int, int]:
        """Sorts the smallest loss first."""
        return self.has_system_records, self.dropped, self.unreadable


def assess(path: Path) -> Loss | None:
    """Reads the replica in `path`, and returns None if its files are intact. Raises Damaged and OSError."""
    with open_data(path) as engine:
        if _is_intact(engine):
            return None
        unlisted, unreadable = list(map(engine.bucket_size, range(engine.bucket_count))), 0
        for records in engine.salvage():
            unlisted[engine.bucket_of(records[0].key)] -= 1
            unreadable += records[0].type == MARKER
    dropped = sum(max(0, count) for count in unlisted)
    return Loss(dropped=dropped, unreadable=unreadable, has_system_records=unlisted[RECORDS_BUCKET] > 0)


def rebuild_if_corrupt(path: Path, disk: Disk) -> None:
    """Rebuilds the replica in `path` unless it is intact, and keeps its old files in a quarantine.

    It can be repeated after an interruption. Raises Damaged and OSError.
    """
    with open_data(path) as engine:
        if _is_intact(engine):
            return
    quarantine_files(path, [file for file in path.rglob("*") if file.is_file()], disk, SYSTEM_CLOCK)

    def complete(old: Engine, new: Engine) -> None:
        _mark_missing_pages(old, new)
        checkedfile.write(path / UNREADABLE_NAME, _marked_keys(new), disk)  # so that the node reports them at once

    rebuild_alone(path, complete, **LAYOUT, disk=disk)


def _is_intact(engine: Engine) -> bool:
    try:
        for job in filter(None, engine.verify()):
            job()
    except Damaged:
        return False
    return True


def _marked_keys(engine: Engine) -> list[bytes]:
    """Returns the keys that have markers, as many as a replica records."""
    return sorted(islice((each.key for each in engine.export() if each.type == MARKER), RECORDED_KEYS_MAX))


def _mark_missing_pages(old: Engine, new: Engine) -> None:
    """Makes the collections whose pages were dropped lost keys. A missing page would start one repair after another."""
    has_dropped = new.bucket_size(PAGES_BUCKET) != old.bucket_size(PAGES_BUCKET)
    if has_dropped and (markers := {key: [Record(MARKER, 0, MARKER_VALUE)] for key in missing_pages(new)}):
        replace(new, markers)
