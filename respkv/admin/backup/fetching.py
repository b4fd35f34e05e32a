"""Fetches what the replay of a point needs into a temporary directory, and avoids the objects that are bad."""

from __future__ import annotations

import fcntl
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from respkv.admin.backup.catalog import Catalog
from respkv.admin.backup.objects import ArchiveError, BadObject
from respkv.admin.backup.points import NotRestorable, Point, Warn
from respkv.admin.backup.replay import CorruptBase, Replay
from respkv.admin.backup.times import format_time
from respkv.keyspace.values import UnknownType
from respkv.storage.errors import EngineUnavailable, StorageError

_PREFIX: Final = "respkv-replay-"


@contextmanager
def fetched(
    catalog: Catalog,
    point: Point,
    warn: Warn,
    advance: Callable[[int], None] = lambda _amount: None,
    on_attempt: Callable[[Replay], None] = lambda _replay: None,
) -> Iterator[Replay]:
    """Yields a replay after its `fetch`, and adds the bad objects that it has met to `catalog`.

    The last resort is a base copy with corrupt data, which suffices unless a corrupt record is read. Raises
    `DestinationError` and `ArchiveError`, the latter also for an OSError or StorageError of the block.
    """
    last_resorts: list[Point] = []  # the point in each period whose base copy has corrupt data
    is_thorough = True
    while True:
        with (
            in_temporary_directory(),
            blaming_base_copy(),
            _own_directory() as directory,
        ):
            on_attempt(replay := Replay(catalog.archive, *point, directory, advance))
            try:
                replay.fetch(is_thorough=is_thorough)
            except BadObject as error:
                bad = error
            else:
                yield replay
                return
        if isinstance(bad, CorruptBase) and is_thorough:
            last_resorts.append(point)
        is_new, catalog.bad[bad.name] = bad.name not in catalog.bad, bad
        remaining = catalog.period_with(point.period.timeline, point.time_us)
        if remaining is not None and is_new:
            warn(f"{bad}; the same point is restored without it")
            point = Point(remaining, point.time_us)
        elif last_resorts:
            warn(f"{bad}; no base copy passes verification, so the restore fails if it needs a corrupt record")
            point, is_thorough = last_resorts.pop(0), False
        else:
            raise NotRestorable(f"{format_time(point.time_us)} cannot be restored, because {bad}", catalog.periods())


@contextmanager
def _own_directory() -> Iterator[Path]:
    """Yields a new temporary directory, and removes those of killed processes, which hold copies of all data."""
    for other in Path(tempfile.gettempdir()).glob(f"{_PREFIX}*"):
        with suppress(OSError), ExitStack() as cleanup:
            if any(other.iterdir()):  # an empty one may not be locked yet
                _lock(other, cleanup)
                shutil.rmtree(other)
    with ExitStack() as cleanup, tempfile.TemporaryDirectory(prefix=_PREFIX) as name:
        with suppress(OSError):  # where directories cannot be locked, none is removed
            _lock(Path(name), cleanup)
        yield Path(name)


def _lock(directory: Path, cleanup: ExitStack) -> None:
    cleanup.callback(os.close, fd := os.open(directory, os.O_RDONLY))
    fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)


@contextmanager
def blaming_base_copy() -> Iterator[None]:
    """Raises a StorageError or `UnknownType` of the block as an `ArchiveError`."""
    try:
        yield
    except (EngineUnavailable, UnknownType) as error:
        raise ArchiveError(str(error)) from None
    except StorageError as error:
        raise ArchiveError(f"the base copy cannot be restored: {error}") from None


@contextmanager
def in_temporary_directory() -> Iterator[None]:
    """Raises an OSError of the block as an `ArchiveError` that blames the temporary directory."""
    try:
        yield
    except OSError as error:
        raise ArchiveError(
            f"cannot write to the temporary directory {tempfile.tempdir or os.getenv('TMPDIR', '')}: "
            f"{error.strerror or error}; set TMPDIR to a directory with room for the data of all shards and its log"
        ) from None
