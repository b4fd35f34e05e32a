"""Implements `Reader.bulk_reader`: reads the short records of many keys in file order.

It keeps only the keydir entries of the keys, because the records hold the keys too. Its own descriptors keep a data
file readable after a merge has removed it.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Final

from respkv.fileio.checksum import crc32
from respkv.storage.bitcask.chain import CHAIN_MIN, base_of, links, newest
from respkv.storage.bitcask.keydir import NUMBER_SHIFT, OFFSET_MASK
from respkv.storage.bitcask.live import Pieces
from respkv.storage.bitcask.read_plan import OpenFile, ReadPlan, plans
from respkv.storage.bulk_reads import BulkRead
from respkv.storage.columns import OFFSET_SHIFT, SIZE_MASK
from respkv.storage.delta import expiry_of
from respkv.storage.engine import Row
from respkv.storage.errors import Damaged
from respkv.storage.fetching import Fetch, Pool
from respkv.storage.record import CRC_RESIDUE, HEADER_BYTES, STRING, TRAILER_BYTES, header_at

if TYPE_CHECKING:
    from respkv.storage.bitcask.reading import BitcaskReader

_CHAIN_RECORDS_MAX: Final = 16  # bounds the time that one key takes


class BulkReader:
    """See `respkv.storage.engine.BulkReader`. `probe` works like `Disk.read_cached`, and `pool` runs the cold reads."""

    def __init__(self, cask: BitcaskReader, probe: Callable[[int, int, int], bytes | None], pool: Pool | None) -> None:
        self.unread_keys = 0
        self._cask = cask
        self._probe = probe
        self._pool = pool
        self._files: dict[int, OpenFile] = {}
        self._pieces = Pieces()
        self._plans: Iterator[ReadPlan] | None = None
        self._plan = ReadPlan({}, [], [])
        self._position = 0  # in the entries of `_plan`
        self._following: tuple[ReadPlan, Fetch | None] | None = None  # and its bulk read, unless it was cached

    @property
    def holds_removed_files(self) -> bool:
        return any(each.file.retired for each in self._files.values())

    def close(self) -> None:
        while self._files:
            file, fd, _ = self._files.popitem()[1]
            BulkRead(self._pool if file.retired else None, partial(os.close, fd))  # freeing a file's blocks is slow

    def add(self, keys: Iterable[bytes]) -> list[bytes]:
        tables, bucket_of, others = self._cask.buckets, self._cask.bucket_of, []
        opened: set[int] = set()
        for key in keys:
            entry = tables[bucket_of(key)].get(key, SIZE_MASK)
            if (entry & SIZE_MASK < SIZE_MASK and entry >> NUMBER_SHIFT in opened) or self._accept(entry, opened):
                self._pieces.add(entry)
                self.unread_keys += 1
            else:
                others.append(key)
        return others

    def _accept(self, entry: int, opened: set[int]) -> bool:
        """Whether `entry` has only a few short records. It opens their files, and adds those to `opened`."""
        locations = links(entry)
        if len(locations) > _CHAIN_RECORDS_MAX or any(each & SIZE_MASK == SIZE_MASK for each in locations):
            return False
        for number in {each >> NUMBER_SHIFT for each in locations} - opened:
            file = self._cask.numbered[number]
            assert file is not None
            if number not in self._files:
                self._files[number] = OpenFile(file, file.open_again(self._cask.on_damage), file.length)
            elif self._files[number].file is not file:  # it has the number of a file that was removed
                return False
            opened.add(number)
        return True

    def read(self, keys_max: int, bytes_max: int) -> tuple[list[Row], list[bytes]]:
        if self._position == len(self._plan.entries):
            self._advance()
        rows: list[Row] = []
        others: list[bytes] = []
        count = 0
        for entry in self._plan.entries[self._position : self._position + keys_max]:
            count += 1
            if entry < CHAIN_MIN:
                rows.append(self._row(entry))
                bytes_max -= entry & SIZE_MASK
            else:
                self._read_chain(entry, rows, others)
                bytes_max -= sum(each & SIZE_MASK for each in links(entry))
            if bytes_max <= 0:
                break
        self._position += count
        self.unread_keys -= count
        return rows, others

    def _advance(self) -> None:
        """Makes the following plan the current one. If that was cold, the next one loads while this one is read."""
        plan, loading = self._following = self._following or self._load_next()
        if loading is not None and not loading.is_done:
            assert self._cask.fetcher.on_cold is not None
            self._cask.fetcher.on_cold(loading)
        self._plan, self._position = plan, 0
        self._following = None if loading is None else self._load_next()

    def _load_next(self) -> tuple[ReadPlan, Fetch | None]:
        if self._plans is None:
            self._plans = plans(self._pieces.in_order(), self._files, is_read_once=False)
        plan = next(self._plans, None) or ReadPlan({}, [], [])
        if plan.load_cached(self._probe):
            return plan, None
        return plan, BulkRead(None if self._cask.fetcher.on_cold is None else self._pool, plan.load)

    def _row(self, location: int) -> Row:
        number, offset = location >> NUMBER_SHIFT, location >> OFFSET_SHIFT & OFFSET_MASK
        data = self._plan.get(number, location & SIZE_MASK, offset)
        if data is None or crc32(data) != CRC_RESIDUE:
            raise Damaged(self._files[number].file.path, offset, "a record is corrupt or cannot be read")
        record_type, field, key_bytes, _ = header_at(data, 0)
        value_at = HEADER_BYTES + key_bytes
        return data[HEADER_BYTES:value_at], record_type, field, data[value_at:-TRAILER_BYTES]

    def _read_chain(self, entry: int, rows: list[Row], others: list[bytes]) -> None:
        *deltas, base = links(entry)
        key, record_type, _, value = row = self._row(base)
        if record_type != STRING:
            rows += row, *map(self._row, reversed(deltas))
        elif base_of(entry) == base:  # only its expiry has changed
            rows.append((key, STRING, expiry_of(self._row(newest(entry))[2]), value))
        else:
            others.append(key)
