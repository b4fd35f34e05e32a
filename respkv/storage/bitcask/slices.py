"""Splits background work on data files into time slices."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator

from respkv.fileio.disk import is_out_of_space
from respkv.fileio.reader import Contents
from respkv.storage import record
from respkv.storage.bitcask.datafile import DataFile
from respkv.storage.bitcask.frame import FILE_HEAD_BYTES, frames
from respkv.storage.columns import Records, read_records
from respkv.storage.errors import Damaged

SLICE_BYTES = 256 << 10


class Task:
    """A blocking job, to be called once, in any thread. It sets `done` and `error` for the generator that yielded it.

    If an `optional` task finds the disk full, it records the error without raising it.
    """

    __slots__ = ("_optional", "_work", "done", "error")

    def __init__(self, work: Callable[[], object], *, optional: bool = False) -> None:
        self._work = work
        self._optional = optional
        self.done = False
        self.error: BaseException | None = None

    def __call__(self) -> None:
        try:
            self._work()
        except BaseException as error:
            self.error = error
            if not (self._optional and is_out_of_space(error)):
                raise
        finally:
            self.done = True


Steps = Generator[Task | None, None, None]


def slices(file: DataFile, slice_records: int) -> Iterator[Task | list[Records]]:
    """Yields all records that the file holds now, in order, verified, one slice at a time. A large record (1 MiB or
    more) forms its own slice.

    It also yields tasks that verify large records, which must be run before resuming. Raises `Damaged` if a record is
    corrupt.
    """
    parts: list[Records] = []
    count = size = 0
    end, length = FILE_HEAD_BYTES, file.length
    contents = file.contents()
    for frame in frames(contents, file.seed, FILE_HEAD_BYTES, length):
        end = frame.body_end
        if frame.is_seal:
            break
        try:
            for records in read_records(contents, frame.body_start, frame.body_end):
                if parts and (records.is_large or count >= slice_records or size >= SLICE_BYTES):
                    yield parts
                    parts, count, size = [], 0, 0
                if records.is_large:
                    yield from verify_large(file, contents, *records.starts)
                    yield [records]
                    continue
                parts.append(records)
                count += len(records.keys)
                size += records.size
        except record.BadRecord as bad:
            raise Damaged(file.path, bad.offset, "a record is corrupt") from None
    if end != length:
        raise Damaged(file.path, end, "a frame is corrupt")
    if parts:
        yield parts


def verify_large(file: DataFile, contents: Contents, start: int, end: int) -> Iterator[Task]:
    """Yields a task that verifies the large record at `start`; run it before resuming.

    Raises `Damaged` if the record is corrupt.
    """
    results: list[bool] = []
    task = Task(lambda: results.append(record.intact(contents, start, end - start)))
    yield task
    if results != [True]:
        raise Damaged(file.path, start, "a record is corrupt")
