"""Reads many records with few disk requests, which are in progress together.

An *address* is a location without its size. A *span* is a range of addresses that one request reads: nearby records and
the gaps between them.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from respkv.fileio.reader import BLOCK_BYTES, Contents, read_once
from respkv.storage.bitcask.chain import CHAIN_MIN, links
from respkv.storage.bitcask.datafile import DataFile
from respkv.storage.bitcask.keydir import NUMBER_SHIFT, OFFSET_MASK
from respkv.storage.bulk_reads import BULK_BYTES
from respkv.storage.columns import OFFSET_SHIFT, SIZE_MASK
from respkv.storage.errors import Damaged

_REQUEST_BYTES: Final = 16 << 10  # reading this much costs a volume about as much as another request
_GAP_BYTES: Final = 128 << 10  # more than that, because each system call of a thread also waits for the GIL
_ENTRIES_MAX: Final = 2000
_FILE_SHIFT: Final = NUMBER_SHIFT - OFFSET_SHIFT


class OpenFile(NamedTuple):
    """The first `length` bytes of a data file, and a descriptor for reading them."""

    file: DataFile
    fd: int
    length: int


class ReadPlan:
    """The spans that hold the records of the keydir `entries`, up to `BULK_BYTES` of each record."""

    def __init__(
        self, files: Mapping[int, OpenFile], entries: list[int], spans: list[list[int]], *, is_read_once: bool = True
    ) -> None:
        self.entries = entries
        self._is_read_once = is_read_once
        self._files = files
        self._spans = spans
        self._starts = [-1]
        self._data = [b""]

    def load(self) -> None:
        """Reads the spans, in any thread. It skips an unreadable one, whose fault may lie in a gap."""
        spans = [(self._files[start >> _FILE_SHIFT], start, end - start) for start, end in _joined(self._spans)]
        for (file, fd, _), start, size in spans[1:]:
            if size <= 4 * _REQUEST_BYTES:
                with suppress(OSError):
                    file.disk.prefetch(fd, start & OFFSET_MASK, size)
        for (file, fd, _), start, size in spans:
            read = partial(read_once, read=file.disk.read) if self._is_read_once else file.disk.read
            with suppress(OSError):
                self._data.append(read(fd, size, start & OFFSET_MASK))
                self._starts.append(start)

    def load_cached(self, probe: Callable[[int, int, int], bytes | None]) -> bool:
        """Works like `load` if `probe` finds every span in the kernel's cache. Otherwise it loads nothing."""
        spans, found = _joined(self._spans), []
        for start, end in spans:
            data = probe(self._files[start >> _FILE_SHIFT].fd, end - start, start & OFFSET_MASK)
            if data is None:
                return False
            found.append(data)
        self._starts += [start for start, _ in spans]
        self._data += found
        return True

    def get(self, number: int, size_bytes: int, offset: int) -> bytes | None:
        """Returns bytes of file `number`, or None unless all of them are loaded."""
        address = number << _FILE_SHIFT | offset
        span = bisect_right(self._starts, address) - 1
        data, at = self._data[span], address - self._starts[span]
        return data[at : at + size_bytes] if at + size_bytes <= len(data) else None

    def contents(self, file: DataFile) -> Contents:
        """Calls `load`, and returns a view of `file` that reads from the disk only what is not loaded."""

        def read(fd: int, size_bytes: int, offset: int) -> bytes:
            return self.get(file.number, size_bytes, offset) or file.disk.read(fd, size_bytes, offset)

        self.load()
        return Contents(file.path, file.fd, file.size, Damaged, ahead_bytes=0, read=read)


def plans(entries: Iterable[int], files: Mapping[int, OpenFile], *, is_read_once: bool = True) -> Iterator[ReadPlan]:
    """Divides keydir entries, ordered by their base records, into plans that each cost about `BULK_BYTES`.

    Without `is_read_once`, the job makes many passes over the files. Each then skips more gaps, and fills the cache.
    """
    gap_bytes = _GAP_BYTES if is_read_once else _REQUEST_BYTES
    if any(each.file.corrupt for each in files.values()):  # reading a bad sector in a gap can take seconds
        gap_bytes = BLOCK_BYTES - 1
    rest = iter(entries)
    while (plan := ReadPlan(files, *_take(rest, files, gap_bytes), is_read_once=is_read_once)).entries:
        yield plan


def plans_in(file: DataFile, locations: Iterable[int]) -> Iterator[ReadPlan]:
    """Like `plans`, for ascending locations in one file."""
    return plans(locations, {file.number: OpenFile(file, file.fd, file.length)})


def _take(entries: Iterator[int], files: Mapping[int, OpenFile], gap_bytes: int) -> tuple[list[int], list[list[int]]]:
    """Returns the entries of the next plan, and the start and end of each of its spans."""

    def size_of(location: int) -> int:
        return min(files[location >> NUMBER_SHIFT].file.sizes.bound(location), BULK_BYTES)

    taken: list[int] = []
    spans: list[list[int]] = []
    last, cost = [-1, -1], 0
    for entry in entries:
        taken.append(base := entry)
        if entry >= CHAIN_MIN:
            *deltas, base = links(entry)
            spans += [[each >> OFFSET_SHIFT, (each >> OFFSET_SHIFT) + size_of(each)] for each in deltas]
            cost += sum(end - start + BLOCK_BYTES for start, end in spans[-len(deltas) :])
        start, size = base >> OFFSET_SHIFT, base & SIZE_MASK
        if not 0 <= start - last[1] <= gap_bytes or (start ^ last[0]) >> _FILE_SHIFT:
            spans.append(last := [start, start])
            cost += _REQUEST_BYTES
        end = start + (size if size < SIZE_MASK else size_of(base))
        cost, last[1] = cost + end - last[1], end
        if cost >= BULK_BYTES or len(taken) >= _ENTRIES_MAX:
            break
    return taken, spans


def _joined(spans: list[list[int]]) -> list[list[int]]:
    """Sorts spans, and joins those of one file that have no whole block between them."""
    joined = [[-1, -1]]
    for start, end in sorted(spans):
        last = joined[-1]
        if start - last[1] < BLOCK_BYTES and start >> _FILE_SHIFT == last[0] >> _FILE_SHIFT:
            last[1] = max(last[1], end)
        else:
            joined.append([start, end])
    return joined[1:]
