"""A shard's log spool: the entries before the log base, on disk, for members that still lack them.

The spool is disposable. Its files have no names and are never synced, so they end with the process, and no other
version or tool ever reads them. After any error it is emptied, and the members that needed it get a snapshot. It holds
only committed entries, so it stays valid in every term and role. `respkv.shard.replica.retention` decides what to keep.

A file is a sequence of blocks, whose first indexes and offsets are kept in memory. A block has consecutive entries:

| bytes    | content                                               |
| -------- | ----------------------------------------------------- |
| 4        | the CRC-32 of the rest, little endian                 |
| the rest | a MessagePack array of (command, index, term) triples |

Files are created, written, read and closed in the worker thread.
"""

from __future__ import annotations

import errno
from array import array
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from itertools import pairwise
from operator import itemgetter
from pathlib import Path
from typing import Final

import msgspec
import structlog

from respkv.constants.tunables import Tunables
from respkv.fileio.checksum import crc32
from respkv.fileio.disk import Disk, is_out_of_space
from respkv.raft.log import Entry, ShardLog, take_entries
from respkv.system.threads import Worker

log = structlog.get_logger()

FILE_SHARE_DIVISOR: Final = 3  # a file may hold a third of the spool, so that even a huge one needs few descriptors
NO_SPACE: Final = "the disk is short of space"
_CRC_BYTES: Final = 4
_decode = msgspec.msgpack.Decoder(list[Entry]).decode

Part = tuple[list[Entry], int]
"""The entries for one message, and their size in bytes."""


class _File:
    """The entries after `base_index`, of which those up to `last_index` can be read.

    Attributes:
        first_indexes, offsets: of each block. The last offset is the size of the file.
        is_dropped: the file is closed, or about to be. Jobs that are still queued leave it alone.
    """

    def __init__(self, base_index: int) -> None:
        self.fd: int | None = None
        self.base_index = self.last_index = base_index
        self.first_indexes, self.offsets = array("Q"), array("Q", [0])
        self.is_dropped = False

    @property
    def bytes(self) -> int:
        return self.offsets[-1]

    def block_of(self, index: int) -> int:
        return max(0, bisect_right(self.first_indexes, index) - 1)


class LogSpool:
    """The trimmed entries of `shard_log` after `base_index`.

    Args:
        directory: selects the file system.
        file_bytes_min: a smaller file is not followed by another. Space is freed only in whole files.

    Attributes:
        bytes: the size of the files.
        written_bytes: all that has been written since the start.
        reserve_bytes: the disk space that writes leave free.
    """

    def __init__(
        self, shard_log: ShardLog, directory: Path, disk: Disk, worker: Worker, tunables: Tunables, file_bytes_min: int
    ) -> None:
        self.bytes = self.written_bytes = self.reserve_bytes = 0
        self._log = shard_log
        self._directory = directory
        self._disk = disk
        self._worker = worker
        self._part_bytes = tunables.replication_message_bytes
        self._read_bytes = tunables.replication_window_bytes // 2
        self._file_bytes_min = file_bytes_min
        self._files: list[_File] = []
        self._unwritten: list[Entry] = []
        self._terms: list[tuple[int, int]] = []  # the first index of each term, and that term
        self._last_index = 0
        self._is_writing = False
        self._last_reason = ""

    # -- queries

    @property
    def is_empty(self) -> bool:
        """Whether it has no entries that lead up to the log, which a snapshot or a repair may have replaced."""
        return not self._files or self._last_index != self._log.base_index

    @property
    def base_index(self) -> int:
        """The index after which every entry is in the spool or in the log."""
        return self._log.base_index if self.is_empty else self._files[0].base_index

    @property
    def is_short_of_space(self) -> bool:
        """Whether the disk has no room for as much again as the spool holds."""
        try:
            return self._disk.free_bytes(self._directory) - self.reserve_bytes <= self.bytes
        except OSError:
            return True

    def term_at(self, index: int) -> int:
        """Returns the term of an entry from `base_index` up to the log base."""
        return self._terms[bisect_right(self._terms, index, key=itemgetter(0)) - 1][1]

    def bytes_after(self, index: int) -> int:
        """Returns the size of the blocks that hold the entries after `index`."""
        files = (file for file in self._files if file.last_index > index)
        return sum(file.bytes - file.offsets[file.block_of(index + 1)] for file in files)

    # -- adding and dropping entries

    def trim_log(self, index: int) -> None:
        """Trims the log up to `index`, and moves those entries to the spool."""
        shard_log = self._log
        if self.is_empty or shard_log.lacks_any_to(index):
            self.clear()
        if not shard_log.lacks_any_to(index):
            if not self._files:
                self._files.append(_File(shard_log.base_index))
                self._terms.append(shard_log[0][1:])
            entries = shard_log[1 : index + 1 - shard_log.base_index]
            while (at := bisect_right(entries, self._terms[-1][1], key=itemgetter(2))) < len(entries):
                self._terms.append(entries[at][1:])
            self._unwritten += entries
            self._last_index = index
            self._write_next()
        shard_log.trim(index)

    def drop_to(self, index: int) -> None:
        """Frees the files that have no entry after `index`."""
        if self.is_empty or index >= self._last_index:
            self.clear()
        while len(self._files) > 1 and self._files[1].base_index <= index:
            self._drop(self._files.pop(0))

    def clear(self) -> None:
        """Frees all files."""
        while self._files:
            self._drop(self._files.pop())
        self._unwritten, self._terms = [], []

    def abandon(self, reason: str) -> None:
        """Frees all files, although a member needs them."""
        if self.bytes or (self._files and reason != self._last_reason):  # a lasting cause is logged once
            self._last_reason = reason
            log.warning("log_spool_dropped", shard=self._log.shard, bytes=self.bytes, reason=reason)
        self.clear()

    def _drop(self, file: _File) -> None:
        def close() -> None:
            if file.fd is not None:
                self._disk.close(file.fd)

        def on_closed(_error: BaseException | None) -> None:
            self._disk.expendable_bytes -= file.bytes

        file.is_dropped = True
        self.bytes -= file.bytes
        self._worker.submit(close, on_closed)

    # -- writing

    def _write_next(self) -> None:
        if self._is_writing or not self._unwritten:
            return
        file = self._files[-1]
        if file.bytes >= max(self._file_bytes_min, self.bytes // FILE_SHARE_DIVISOR):
            self._files.append(file := _File(file.last_index))
        entries, self._unwritten, self._is_writing = self._unwritten, [], True
        blocks: list[tuple[int, int]] = []
        self._worker.submit(
            partial(self._write, file, entries, blocks), partial(self._on_written, file, entries[-1][1], blocks)
        )

    def _write(self, file: _File, entries: list[Entry], blocks: list[tuple[int, int]]) -> None:
        """Runs in the worker thread. Adds the first index and the end offset of each new block to `blocks`."""
        disk, offset = self._disk, file.bytes
        free_bytes = disk.free_bytes(self._directory)
        for part, _ in _split(entries, 0, self._part_bytes):
            if file.is_dropped:
                return
            data = msgspec.msgpack.encode(part)
            free_bytes -= len(data)
            if free_bytes < self.reserve_bytes:
                raise OSError(errno.ENOSPC, NO_SPACE)
            if file.fd is None:
                file.fd = disk.create_unnamed(self._directory)
            disk.write(file.fd, crc32(data).to_bytes(_CRC_BYTES, "little") + data, offset)
            offset += _CRC_BYTES + len(data)
            blocks.append((part[0][1], offset))

    def _on_written(
        self, file: _File, last_index: int, blocks: list[tuple[int, int]], error: BaseException | None
    ) -> None:
        self._is_writing = False
        if error is not None:
            self._on_error(file, error)
        elif not file.is_dropped:
            added_bytes = blocks[-1][1] - file.bytes
            file.first_indexes.extend(index for index, _ in blocks)
            file.offsets.extend(offset for _, offset in blocks)
            file.last_index = last_index
            self.bytes += added_bytes
            self.written_bytes += added_bytes
            self._disk.expendable_bytes += added_bytes
        self._write_next()

    def _on_error(self, file: _File, error: BaseException) -> None:
        if not file.is_dropped:
            self.abandon(NO_SPACE if is_out_of_space(error) else str(error))

    # -- reading

    def read(self, index: int, done: Callable[[list[Part]], None]) -> bool:
        """Starts reading some entries from `index` on, unless that one is not written yet. Returns whether it has.

        `done` gets no entries if the spool has lost them meanwhile.
        """
        file = next((each for each in self._files if each.base_index < index <= each.last_index), None)
        if file is None:
            return False
        block = file.block_of(index)
        end = max(block + 2, bisect_right(file.offsets, file.offsets[block] + self._read_bytes))
        offsets, first_index = file.offsets[block:end], file.first_indexes[block]
        parts: list[Part] = []

        def job() -> None:
            if not file.is_dropped:
                parts.extend(_split(self._read(file, offsets, first_index), index - first_index, self._part_bytes))

        def on_read(error: BaseException | None) -> None:
            if error is not None:
                self._on_error(file, error)
            done(parts)

        self._worker.submit(job, on_read)
        return True

    def _read(self, file: _File, offsets: array[int], first_index: int) -> list[Entry]:
        """Returns the entries of the blocks between `offsets`. Raises OSError, or ValueError if one is corrupt."""
        assert file.fd is not None
        start, size_bytes, data = offsets[0], offsets[-1] - offsets[0], b""
        while len(data) < size_bytes and (more := self._disk.read(file.fd, size_bytes - len(data), start + len(data))):
            data += more
        entries: list[Entry] = []
        for begin, end in pairwise(offsets):
            block = memoryview(data)[begin - start : end - start]
            checksum, payload = int.from_bytes(block[:_CRC_BYTES], "little"), block[_CRC_BYTES:]
            decoded = _decode(payload) if payload and _is_intact(payload, checksum) else []
            if not decoded or decoded[0][1] != first_index + len(entries):
                raise ValueError(f"the block at offset {begin} is corrupt")
            entries += decoded
        return entries


class SpoolReader:
    """One follower's position in a spool. `wake` is called when a read has ended.

    Attributes:
        recovered_bytes: how much of the spool's `written_bytes` its sends have made up for.
    """

    def __init__(self, spool: LogSpool, wake: Callable[[], None]) -> None:
        self.recovered_bytes = spool.written_bytes
        self._spool = spool
        self._wake = wake
        self._parts: deque[Part] = deque()
        self._is_reading = False

    def peek(self, index: int) -> Part | None:
        """Returns the entries for a message that begins with `index`, or starts reading them and returns None."""
        parts = self._parts
        while parts and parts[0][0][0][1] != index:
            parts.popleft()
        if not parts and not self._is_reading:
            self._is_reading = self._spool.read(index, self._on_read)
        return parts[0] if parts else None

    def _on_read(self, parts: list[Part]) -> None:
        self._is_reading = False
        self._parts.extend(parts)
        self._wake()


def _is_intact(payload: memoryview, checksum: int) -> bool:
    return crc32(payload) == checksum


def _split(entries: list[Entry], position: int, part_bytes: int) -> Iterator[Part]:
    while position < len(entries):
        part = take_entries(entries, position, len(entries), part_bytes)
        position += len(part[0])
        yield part
