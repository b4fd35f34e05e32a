"""Estimates when a record was written from its position in the data files, at no cost to reads and writes.

`WriteTimes.mark` periodically records the length of the active file together with `clock_ms`, the timestamp of the last
applied Raft entry in Unix milliseconds. Each such sample is a *time mark*. For a file without marks (a merge result, or
one written before the process started), only the time of its last write is known. So an estimate may be too late, but
never too early.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from typing import Final

from respkv.storage.bitcask.datafile import DataFile
from respkv.storage.bitcask.keydir import NUMBER_SHIFT, OFFSET_MASK
from respkv.storage.columns import OFFSET_SHIFT

_MARKS_MAX: Final = 4096  # per file; beyond this, every second mark is dropped


class WriteTimes:
    """Samples of (file length, timestamp) for one Bitcask, which passes in its data files and latest timestamp."""

    def __init__(self) -> None:
        self._marks: dict[int, tuple[list[int], list[int]]] = {}  # file number -> lengths, and the clock at each

    def mark(self, files: list[DataFile], clock_ms: int) -> None:
        """Records the current length of the active file, and drops the marks of files that were merged."""
        active = files[-1]
        lengths, clocks = self._marks.setdefault(active.number, ([], []))
        if not lengths or lengths[-1] != active.length:
            lengths.append(active.length)
            clocks.append(clock_ms)
        if len(lengths) > _MARKS_MAX:
            del lengths[::2], clocks[::2]
        if len(self._marks) > len(files):
            kept = {file.number for file in files}
            self._marks = {number: marks for number, marks in self._marks.items() if number in kept}

    def of(self, locations: Iterable[int], files: list[DataFile], clock_ms: int) -> list[int]:
        """The estimated write time, in milliseconds, of the record at each of the keydir `locations` (file number,
        offset and size). `clock_ms` is the estimate for a file that is not in `files`."""
        marks, found = self._marks, []
        last_write_ms = {file.number: file.clock_ms for file in files}
        for location in locations:
            number = location >> NUMBER_SHIFT
            lengths, clocks = marks.get(number, ((), ()))
            position = bisect_right(lengths, location >> OFFSET_SHIFT & OFFSET_MASK)
            found.append(clocks[position] if position < len(lengths) else last_write_ms.get(number, clock_ms))
        return found
