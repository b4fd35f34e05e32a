"""Splits background work on data files into time slices, and tasks that wait for the disk."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from contextlib import suppress
from functools import partial
from typing import TypeVar

from respkv.fileio.disk import is_out_of_space
from respkv.fileio.reader import BLOCK_BYTES, Contents, read_once
from respkv.storage import record
from respkv.storage.bitcask.datafile import DataFile
from respkv.storage.bitcask.frame import FILE_HEAD_BYTES, FRAME_HEAD_BYTES, frames
from respkv.storage.bulk_reads import BULK_BYTES
from respkv.storage.columns import LARGE_BYTES, Records, read_records
from respkv.storage.errors import Damaged
from respkv.system.thread_call import ThreadCall

SLICE_BYTES = 256 << 10

T = TypeVar("T")


class Task(ThreadCall[object]):
    """A blocking job, to be called once, in any thread. Its `error` is for the generator that yielded it.

    If an `optional` task finds the disk full, it records the error without raising it.
    """

    __slots__ = ("_optional",)

    def __init__(self, work: Callable[[], object], *, optional: bool = False) -> None:
        super().__init__(work)
        self._optional = optional

    def __call__(self) -> None:
        self.run()
        if self.error is not None and not (self._optional and is_out_of_space(self.error)):
            raise self.error


Steps = Generator[Task | None, None, None]


def in_task(read: Callable[[], T]) -> Generator[Task, None, T]:
    """Yields a task that calls `read`, and then returns or raises what that did."""
    call = ThreadCall(read)
    yield Task(call.run)
    return call.result() if call.is_done else read()


class FileScan:
    """One pass over what a file holds now. Its tasks read the file in chunks, ahead of the slices that parse it."""

    def __init__(self, file: DataFile) -> None:
        self._file = file
        self._length = file.length
        self._chunks: dict[int, tuple[bytes, OSError | None]] = {}  # by number; the error follows the bytes
        self._loaded_to = 0

    @property
    def contents(self) -> Contents:
        """Has the records of the current slice in memory, and of a large record the first `LARGE_BYTES`."""
        return Contents(self._file.path, self._file.fd, self._length, Damaged, ahead_bytes=0, read=self._read)

    def slices(self, slice_records: int) -> Iterator[Task | list[Records]]:
        """Yields all records in order, verified, one slice at a time. One of `LARGE_BYTES` forms its own slice.

        It also yields tasks, which must be run before resuming. Raises `Damaged` if a record is corrupt.
        """
        parts: list[Records] = []
        count = size = 0
        yield from self._load(0)
        for records in self._records():
            if parts and (records.is_large or count >= slice_records or size >= SLICE_BYTES):
                yield parts
                parts, count, size = [], 0, 0
            if records.is_large:
                yield from verify_large(self._file, *records.starts)
                yield [records]
            elif records.keys:
                parts.append(records)
                count += len(records.keys)
                size += records.size
            if self._loaded_to < self._needed_to(records.starts[-1]):
                if parts:
                    yield parts
                    parts, count, size = [], 0, 0
                yield from self._load(records.starts[-1])
        if parts:
            yield parts

    def _records(self) -> Iterator[Records]:
        """Yields at least once for each frame."""
        file, contents, end = self._file, self.contents, FILE_HEAD_BYTES
        for frame in frames(contents, file.seed, FILE_HEAD_BYTES, self._length):
            end = frame.body_end
            if frame.is_seal:
                break
            if frame.body_start == end:
                yield Records([], [end], {})
            try:
                yield from read_records(contents, frame.body_start, end)
            except record.BadRecord as bad:
                raise Damaged(file.path, bad.offset, "a record is corrupt") from None
        if end != self._length:
            raise Damaged(file.path, end, "a frame is corrupt")

    def _needed_to(self, offset: int) -> int:
        return min(offset + FRAME_HEAD_BYTES + LARGE_BYTES, self._length)

    def _load(self, offset: int) -> Iterator[Task]:
        numbers = range(offset // BULK_BYTES, -(-self._needed_to(offset) // BULK_BYTES))
        self._chunks = {number: chunk for number, chunk in self._chunks.items() if number in numbers}
        for number in numbers:
            if number not in self._chunks:
                self._chunks[number] = yield from in_task(partial(self._read_chunk, number * BULK_BYTES))
        self._loaded_to = numbers.stop * BULK_BYTES

    def _read_chunk(self, start: int) -> tuple[bytes, OSError | None]:
        file, data, size_bytes = self._file, b"", min(BULK_BYTES, self._length - start)
        with suppress(OSError):
            data = read_once(file.fd, size_bytes, start, file.disk.read)
        try:  # finds the block at fault
            while len(data) < size_bytes and (block := file.disk.read(file.fd, BLOCK_BYTES, start + len(data))):
                data += block
        except OSError as error:
            return data, error
        return data, None

    def _read(self, fd: int, size_bytes: int, offset: int) -> bytes:
        number, at = divmod(offset, BULK_BYTES)
        if number not in self._chunks:  # a key of more than `LARGE_BYTES`
            return self._file.disk.read(fd, size_bytes, offset)
        data, error = self._chunks[number]
        if error is not None and at >= len(data):
            raise error
        return data[at : at + size_bytes]


def uncached_contents(file: DataFile) -> Contents:
    """Returns a view with which a task reads a large record."""
    return Contents(file.path, file.fd, file.size, Damaged, ahead_bytes=0, read=partial(read_once, read=file.disk.read))


def verify_large(file: DataFile, start: int, end: int) -> Iterator[Task]:
    """Yields a task that verifies the large record at `start`; run it before resuming.

    Raises `Damaged` if the record is corrupt.
    """
    if not (yield from in_task(partial(record.intact, uncached_contents(file), start, end - start))):
        raise Damaged(file.path, start, "a record is corrupt")
