"""Implements `Reader.freeze`: a point-in-time view of a range of buckets.

Records never change, so a copy of the keydir's locations identifies the state. The view opens its own descriptors for
the data files, which keeps them readable after a merge has removed them.

A bucket's records are scattered over all files, so the view sorts its entries and reads them in file order.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain
from typing import Final, TypeVar

from respkv.fileio.checksum import crc32
from respkv.fileio.reader import Read, read_once
from respkv.storage import delta, record
from respkv.storage.bitcask.chain import CHAIN_MIN, links
from respkv.storage.bitcask.datafile import DataFile
from respkv.storage.bitcask.frozen_values import FrozenValues
from respkv.storage.bitcask.keydir import NUMBER_SHIFT, offset_of
from respkv.storage.bitcask.live import Pieces
from respkv.storage.bitcask.read_plan import OpenFile, ReadPlan, plans
from respkv.storage.bulk_reads import BulkRead
from respkv.storage.columns import SIZE_MASK
from respkv.storage.engine import FrozenKey, StoredRecord
from respkv.storage.errors import Damaged, OnDamage
from respkv.storage.fetching import Fetch, Fetcher, Pool
from respkv.storage.record import CRC_RESIDUE, HEADER_BYTES, OVERHEAD_BYTES, STRING, TRAILER_BYTES

CHUNK_BYTES: Final = 256 << 10
_SLICE_ENTRIES: Final = 2000

T = TypeVar("T")


class FrozenView:
    """A point-in-time view of the records that the keydir `entries` locate. Later writes and merges do not affect it.

    It keeps the data files open until `close`. `corruption` reports a corrupt record and returns the error to raise.
    While `fetcher` has an `on_cold`, the view reads in the threads of `pool`. Unless it `is_whole`, it leaves its data
    in the kernel's cache, because the views of other buckets need the same blocks.

    Raises `OSError` if file descriptors run out.
    """

    def __init__(
        self,
        entries: FrozenValues,
        files: Iterable[DataFile],
        read: Read,
        corruption: Callable[[DataFile, int], Damaged],
        on_damage: OnDamage,
        *,
        fetcher: Fetcher,
        pool: Pool | None,
        is_whole: bool,
    ) -> None:
        self._fetcher = fetcher
        self._pool = pool
        self._is_whole = is_whole
        self._plan = ReadPlan({}, [], [])
        self._entries = entries
        self._pread = read
        self._corruption = corruption
        self._files: dict[int, OpenFile] = {}
        try:
            for file in files:
                self._files[file.number] = OpenFile(file, file.open_again(on_damage), file.length)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        self._entries.release()
        while self._files:
            os.close(self._files.popitem()[1].fd)

    def __iter__(self) -> Iterator[FrozenKey]:
        for entry in self._loaded_entries():
            yield self._record(entry) if entry < CHAIN_MIN else self._chain(entry)

    def records(self) -> Iterator[StoredRecord]:
        """Yields each base, followed by its deltas, as they were written. Use it instead of iterating over the view."""
        for entry in self._loaded_entries():
            for location in reversed(links(entry)):
                key, record_type, field, chunks = self._record(location)
                if location & SIZE_MASK < SIZE_MASK:
                    value_bytes = (location & SIZE_MASK) - OVERHEAD_BYTES - len(key)
                else:
                    header = self._read(self._files[location >> NUMBER_SHIFT], HEADER_BYTES, offset_of(location))
                    value_bytes = record.header_at(header, 0)[3]
                yield StoredRecord(key, record_type, field, value_bytes, chunks)

    def _loaded_entries(self) -> Iterator[int]:
        """Yields the entries in file order, each while `_plan` holds its records and the next plan loads."""
        pieces = Pieces()
        for count, entry in enumerate(self._entries, 1):
            pieces.add(entry)
            if not count % _SLICE_ENTRIES:
                self._end_slice()
        for following in plans(pieces.in_order(), self._files, is_read_once=self._is_whole):
            loading = self._start(following.load)
            yield from self._plan.entries
            self._wait(loading)
            self._plan = following
        yield from self._plan.entries

    def _end_slice(self) -> None:
        if self._pool is not None and self._fetcher.on_cold is not None:
            next_iteration = Fetch()
            self._pool.call_soon(next_iteration.finish)
            self._fetcher.on_cold(next_iteration)

    def _start(self, read: Callable[[], T]) -> BulkRead[T]:
        return BulkRead(None if self._fetcher.on_cold is None else self._pool, read)

    def _wait(self, read: BulkRead[T]) -> T:
        if self._fetcher.on_cold is not None:
            self._fetcher.on_cold(read)
        return read.result()

    def _read(self, source: OpenFile, size_bytes: int, offset: int) -> bytes:
        try:
            loaded = self._plan.get(source.file.number, size_bytes, offset)
            return loaded or self._wait(self._start(partial(read_once, source.fd, size_bytes, offset, self._pread)))
        except OSError as error:
            raise self._corruption(source.file, offset) from error

    def _record(self, location: int) -> FrozenKey:
        """Returns the record at `location`, with its `expire_ms` field as stored (negative for a delta). A large record
        is verified as its chunks are read."""
        source, offset, size = self._files[location >> NUMBER_SHIFT], offset_of(location), location & SIZE_MASK
        data = self._read(source, size, offset)
        if len(data) < OVERHEAD_BYTES or (size < SIZE_MASK and crc32(data) != CRC_RESIDUE):
            raise self._corruption(source.file, offset)
        record_type, field, key_bytes, value_bytes = record.header_at(data, 0)
        value_at = HEADER_BYTES + key_bytes
        if size < SIZE_MASK:
            return FrozenKey(data[HEADER_BYTES:value_at], record_type, field, (data[value_at:-TRAILER_BYTES],))
        if offset + OVERHEAD_BYTES + key_bytes + value_bytes > source.length:
            raise self._corruption(source.file, offset)
        head = data[:value_at] if value_at <= len(data) else self._read(source, value_at, offset)
        return FrozenKey(head[HEADER_BYTES:], record_type, field, self._chunks(source, offset, head, value_bytes))

    def _chunks(self, source: OpenFile, offset: int, head: bytes, value_bytes: int) -> Iterator[bytes]:
        """Yields the value of a large record. Every chunk but the last has `CHUNK_BYTES`."""
        crc, at = crc32(head), offset + len(head)
        end = at + value_bytes
        while end - at > CHUNK_BYTES:
            chunk = self._read(source, CHUNK_BYTES, at)
            crc, at = crc32(chunk, crc), at + CHUNK_BYTES
            yield chunk
        last = self._read(source, end - at + TRAILER_BYTES, at)
        if crc32(last, crc) != CRC_RESIDUE:
            raise self._corruption(source.file, offset)
        yield last[:-TRAILER_BYTES]

    def _chain(self, entry: int) -> FrozenKey:
        locations = links(entry)
        base, *deltas = map(self._record, reversed(locations))
        if base.type == STRING:
            chunks = self._patched(base, deltas, locations[0])
        else:
            chunks = chain(base.chunks, *[each.chunks for each in deltas])
        return FrozenKey(base.key, base.type, delta.expiry_of(deltas[-1].expire_ms), chunks)

    def _patched(self, base: FrozenKey, deltas: list[FrozenKey], location: int) -> Iterator[bytes]:
        """Yields a string in chunks, with its deltas applied. While it reads the deltas, it yields empty chunks so that
        the caller can pause."""
        length = 0
        patches: defaultdict[int, list[tuple[int, memoryview]]] = defaultdict(list)  # by chunk number
        for each in deltas:
            value = bytearray()
            for chunk in each.chunks:
                value += chunk
                yield b""
            if value:
                length = delta.length_of(bytes(value[:HEADER_BYTES]))
                try:
                    pieces = _split_by_chunk(delta.pieces_of(memoryview(value), length))
                    for count, (number, at, data) in enumerate(pieces, 1):
                        patches[number].append((at, data))
                        if not count % _SLICE_ENTRIES:
                            yield b""
                except ValueError:
                    raise self._corruption(self._files[location >> NUMBER_SHIFT].file, offset_of(location)) from None
        if not length:
            yield from base.chunks
        original = iter(base.chunks)
        for number, start in enumerate(range(0, length, CHUNK_BYTES)):
            patched = bytearray(next(original, b"").ljust(min(CHUNK_BYTES, length - start), b"\0"))
            for at, data in patches.pop(number, ()):
                patched[at : at + len(data)] = data
            yield bytes(patched)


def _split_by_chunk(pieces: Iterable[tuple[int, memoryview]]) -> Iterator[tuple[int, int, memoryview]]:
    """Splits (offset, data) pairs at chunk boundaries. Yields the chunk number, the offset in that chunk, and the
    data."""
    for offset, data in pieces:
        done = 0
        while done < len(data):
            number, at = divmod(offset + done, CHUNK_BYTES)
            yield number, at, data[done : done + CHUNK_BYTES - at]
            done += CHUNK_BYTES - at
