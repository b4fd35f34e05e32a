"""Checks every object of an archive and restores it as a trial, while an archiver may merge and delete objects."""

from __future__ import annotations

import os
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from respkv.admin.backup.catalog import Catalog
from respkv.admin.backup.destination import Missing
from respkv.admin.backup.fetching import in_temporary_directory
from respkv.admin.backup.listing import Listing
from respkv.admin.backup.objects import Archive, ArchiveError, BadObject, BaseIndex
from respkv.admin.backup.points import NotRestorable, Point, Warn, newest_periods, newest_point
from respkv.admin.backup.replay import CorruptBase, verify_base
from respkv.admin.backup.restoring import Contents, Restore, RestoreScope
from respkv.admin.transfer import OnProgress
from respkv.storage.errors import StorageError

_READS_IN_FLIGHT: Final = 4  # each holds one object in memory
_PASSES_MAX: Final = 10


def check_objects(archive: Archive, on_progress: OnProgress) -> tuple[Catalog, dict[str, int]]:
    """Returns the catalog with every bad object, and the size of each object that was checked.

    If an object is absent, another pass reads those that have replaced it. It counts as missing only if that pass
    needs it too. Raises `DestinationError`, and `ArchiveError` as `Catalog.read` does.
    """
    checked: dict[str, BadObject | None] = {}
    absent: set[str] = set()
    passes_left = _PASSES_MAX
    while True:
        catalog = Catalog.read(archive)
        sizes = _needed(archive, catalog.listing)
        names, absent_before, absent = [name for name in sizes if name not in checked], absent, set()
        done, total = 0, sum(sizes[name] for name in names)
        with ThreadPoolExecutor(_READS_IN_FLIGHT) as pool:
            for name, found in zip(names, pool.map(partial(_problem, archive), names), strict=True):
                if not isinstance(found, Missing):
                    checked[name] = found
                elif name in absent_before:
                    checked[name] = BadObject(name, "is missing")
                else:
                    absent.add(name)
                on_progress(done := done + sizes[name], total)
        passes_left -= 1
        if not absent or not passes_left:
            catalog.bad |= {name: bad for name, bad in checked.items() if bad is not None and name in sizes}
            _check_bases(archive, catalog, on_progress)
            return catalog, sizes


def _check_bases(archive: Archive, catalog: Catalog, on_progress: OnProgress) -> None:
    """Verifies the data in each base copy whose objects are intact."""
    bases = [base for base in catalog.bases if catalog.bad.keys().isdisjoint(base.folder.sizes)]
    done, total = 0, sum(base.contents.stored_bytes for base in bases)

    def advance(size: int) -> None:
        nonlocal done
        on_progress(done := done + size, total)

    for base in bases:
        try:
            with in_temporary_directory():
                verify_base(archive, base, advance)
        except BadObject as bad:
            if isinstance(bad, CorruptBase) or base.folder in Listing.of(archive).bases:  # it has not just expired
                catalog.bad[bad.name] = bad
        except StorageError as error:
            raise ArchiveError(str(error)) from None


def trial_timelines(catalog: Catalog) -> Sequence[int | None]:
    """Returns the timelines to restore: each that has a newest point if that is ambiguous, and otherwise None."""
    numbers = [period.timeline for period in newest_periods(catalog.periods())]
    return numbers if len(numbers) > 1 else [None]


def trial_restore(
    archive: Archive, catalog: Catalog, on_progress: OnProgress, warn: Warn, timeline: int | None = None
) -> tuple[Point, Contents]:
    """Restores the newest point, and keeps nothing. Raises `ArchiveError` and `DestinationError`."""
    tries_left = _PASSES_MAX
    while True:
        point, known = newest_point(catalog, timeline, warn), dict(catalog.bad)
        try:
            with Path(os.devnull).open("wb") as nowhere:
                return point, Restore(catalog, point, RestoreScope(), warn).write(nowhere, on_progress)
        except NotRestorable:
            current, tries_left = Catalog.read(archive), tries_left - 1
            base = point.period.base_for(point.time_us).folder
            if base in current.listing.bases or not tries_left or current.bad.keys() - known.keys():
                raise
            catalog = current  # the base copy has left the retention period
            catalog.bad |= known


def _needed(archive: Archive, listing: Listing) -> dict[str, int]:
    """Returns the size of each log object, and of each object that a finished base copy has or should have."""
    sizes = {log.name: log.size for log in listing.logs}
    for folder in listing.bases:
        if folder.is_finished:
            sizes |= folder.sizes
            with suppress(Missing, BadObject):  # the index is among the objects that are checked
                for shard, copy in archive.read(folder.index_name, BaseIndex)[0].shards.items():
                    sizes |= {folder.piece_name(shard, number): size for number, size in enumerate(copy.pieces)}
    return sizes


def _problem(archive: Archive, name: str) -> BadObject | Missing | None:
    try:
        archive.read(name, object)
    except (BadObject, Missing) as error:
        return error.with_traceback(None)  # its frames hold the object's data
    return None
