"""Verifies copies of snapshots, for exports, base copies and restores.

Opening a copy proves little: an engine accepts a torn tail, and reads most records only on demand. The functions raise
`Damaged` if the copy is corrupt, and also `EngineUnavailable` and OSError.
"""

from __future__ import annotations

import errno
import os
import shutil
import tempfile
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from itertools import accumulate
from pathlib import Path
from typing import Final

from respkv.keyspace.system import LAYOUT
from respkv.storage.engine import Engine, LogPosition, SnapshotFile
from respkv.storage.errors import Damaged
from respkv.storage.opening import (
    engine_of_snapshot,
    is_verified_sequentially,
    open_engine,
    refuse_newer,
    require_available,
    verify_snapshot,
)

Files = Sequence[tuple[str, int]]
"""The name and size of each file of a snapshot."""

_LOOK_BACK_BYTES: Final = 1 << 20
_FREE_SPACE_SHARE: Final = 0.5  # of the temporary directory; an export's output may need the rest


def has_room(directory: str | Path, size_bytes: int) -> bool:
    """Whether copies of snapshots with this size may be put into the temporary `directory`."""
    return size_bytes <= _FREE_SPACE_SHARE * shutil.disk_usage(directory).free


def unpack(files: Files, parts: Iterator[bytes], path: Path) -> None:
    """Writes the files, whose concatenation is `parts`, into the directory `path`."""
    rest = memoryview(b"")
    for name, size in files:
        with (path / name).open("wb") as file:
            while (missing := size - file.tell()) > 0:
                rest = rest or memoryview(next(parts))
                rest = rest[file.write(rest[:missing]) :]


def verify_files(files: Files, path: Path, position: LogPosition | None, *, is_thorough: bool = True) -> None:
    """Verifies the files in the directory `path`, before they are opened. See `verify_snapshot`."""
    refuse_newer(path)
    with ExitStack() as opened:
        found = [
            SnapshotFile(name, opened.enter_context((path / name).open("rb", buffering=0)).fileno(), size)
            for name, size in files
        ]
        deque(verify_snapshot(found, position, LAYOUT, os.pread, is_thorough=is_thorough), maxlen=0)


def is_streamable(files: Files) -> bool:
    """Whether `verify_stream` needs neither temporary files nor an optional library."""
    return is_verified_sequentially(engine_of_snapshot(name for name, _ in files))


def verify_stream(files: Files, parts: Iterator[bytes], position: LogPosition | None) -> None:
    """Verifies the files, whose concatenation is `parts`. It may leave the last parts unread."""
    if is_streamable(files):
        starts = accumulate((size for _, size in files), initial=0)
        found = [SnapshotFile(name, next(starts), size) for name, size in files]
        deque(verify_snapshot(found, position, LAYOUT, _Window(parts).read), maxlen=0)
        return
    require_available(engine_of_snapshot(name for name, _ in files))
    with tempfile.TemporaryDirectory(prefix="respkv-verify-") as directory:
        if not has_room(directory, sum(size for _, size in files)):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), tempfile.gettempdir())
        unpack(files, parts, Path(directory))
        verify_files(files, Path(directory), position)


def open_copy(path: Path, position: LogPosition | None) -> Engine:
    """Opens verified files, and checks that they end at `position`, if that is known."""
    with ExitStack() as on_failure:
        engine = on_failure.enter_context(closing(open_engine(path, **LAYOUT)))
        if position is not None and position != (engine.applied, engine.applied_term):
            reason = f"it ends at index {engine.applied} of term {engine.applied_term}"
            raise Damaged(path, 0, f"{reason}, not at index {position.index} of term {position.term}")
        on_failure.pop_all()
    return engine


class _Window:
    """Serves reads from a stream, which may begin up to `_LOOK_BACK_BYTES` before any earlier read."""

    def __init__(self, parts: Iterator[bytes]) -> None:
        self._parts = parts
        self._buffer = bytearray()
        self._buffer_at = 0

    def read(self, file_at: int, size: int, offset: int) -> bytes:
        """Works like `os.pread`, with the offset of a file in the stream as its descriptor."""
        start = file_at + offset
        while True:
            unneeded = min(max(0, start - _LOOK_BACK_BYTES - self._buffer_at), len(self._buffer))
            del self._buffer[:unneeded]
            self._buffer_at += unneeded
            at = start - self._buffer_at
            if at < 0:  # only a corrupt key length leads here
                return b""
            if at + size <= len(self._buffer):
                return bytes(memoryview(self._buffer)[at : at + size])
            if (part := next(self._parts, None)) is None:  # the stream has failed in an earlier read
                return b""
            self._buffer += part
