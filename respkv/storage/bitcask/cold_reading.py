"""Reads the bytes of data files without waiting for the disk, and starts the fetches of those that are not cached.

A cold read raises `NotCached`, and the lookup starts again after the fetch. `record_reading` verifies the bytes.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from contextlib import suppress
from functools import partial, wraps
from typing import Any, TypeVar, cast

from respkv.fileio.disk import Disk
from respkv.fileio.reader import Contents
from respkv.storage.bitcask.chain import links
from respkv.storage.bitcask.datafile import DataFile
from respkv.storage.bitcask.fetch_jobs import STEP_BYTES, are_cached, read_extents
from respkv.storage.bitcask.keydir import NUMBER_SHIFT, Keydir, offset_of
from respkv.storage.columns import SIZE_MASK
from respkv.storage.errors import Damaged
from respkv.storage.fetching import Fetch, Fetcher, NotCached

ONE_READ_BYTES = 64 << 10
_Method = TypeVar("_Method", bound=Callable[..., Any])


class _PartsNotCached(NotCached):
    """A cold read that needs only some extents of a key's records: each a descriptor, an offset and a size."""

    def __init__(self, token: Hashable, extents: list[tuple[int, int, int]]) -> None:
        self.token = token
        self.extents = extents


def fetching(method: _Method) -> _Method:
    """Makes a method that reads a key start again after a cold read, because a merge may have moved its records."""

    @wraps(method)
    def repeated(self: ColdReader, key: bytes, *args: Any, **options: Any) -> Any:
        while True:
            try:
                return method(self, key, *args, **options)
            except _PartsNotCached as cold:
                wait = partial(self._wait_for, cold.token, cold.extents)
            except NotCached:
                wait = partial(self._wait, key)
            wait()

    return cast("_Method", repeated)


class ColdReader:
    """The lowest layer of the read path: the bytes at a location."""

    def __init__(self, keydir: Keydir, disk: Disk) -> None:
        self.disk = disk
        self.fetcher = Fetcher()
        self._read = disk.read
        self._read_cached: Callable[[Hashable, int, int, int], bytes | None] = lambda _token, *at: disk.read(*at)
        self.buckets = keydir.buckets
        self.bucket_of = keydir.bucket_of
        self.numbered: list[DataFile | None] = []
        """The data files by their number in a location; None once no location refers to that file."""

    def _file_of(self, location: int) -> DataFile:
        file = self.numbered[location >> NUMBER_SHIFT]
        assert file is not None
        return file

    def _bound(self, location: int) -> int:
        return self._file_of(location).sizes.bound(location)

    def _probe(self, location: int, key: bytes) -> None:
        """Raises `NotCached` for a record that has to be fetched. Of a large one, it checks only samples."""
        if not self.fetcher.may_wait(key):
            return
        contents, start = self._contents(location, key), offset_of(location)
        last = start + self._file_of(location).sizes.bound(location) - 1
        with suppress(Damaged):  # a read of the key reports it
            for at in (*range(start, last, STEP_BYTES), last):
                _ = contents[at : at + 1]

    def _contents(self, location: int, key: bytes) -> Contents:
        """The file that holds a record of `key`. Slicing it raises `NotCached` for a cold read.

        A record of up to `ONE_READ_BYTES` is read together with its header.
        """

        def read(fd: int, size_bytes: int, offset: int) -> bytes:
            data = self._read_cached(key, fd, size_bytes, offset)
            return self._read_cold(key, fd, size_bytes, offset) if data is None else data

        file = self._file_of(location)
        size = file.sizes.bound(location)
        ahead_bytes = size if size <= ONE_READ_BYTES else 0
        return Contents(file.path, file.fd, file.size, Damaged, ahead_bytes=ahead_bytes, read=read)

    def _partial_contents(self, location: int, key: bytes, *, is_scan: bool = False) -> Contents:
        """Works like `_contents`, but a cold read fetches only its own bytes or, with `is_scan`, this record."""
        file = self._file_of(location)
        read = partial(self._read_part, key, [(file.fd, offset_of(location), self._bound(location))] if is_scan else [])
        return Contents(file.path, file.fd, file.size, Damaged, ahead_bytes=0, read=read)

    def _read_part(self, key: bytes, extents: list[tuple[int, int, int]], fd: int, size: int, offset: int) -> bytes:
        """Reads like `os.pread`. A cold read fetches `extents`, or its own bytes if there are none."""
        extents = extents or [(fd, offset, size)]
        token = key, extents[0], extents[-1]  # many fetches in a row for one token would make its reads block
        may_wait = self.fetcher.may_wait(key)
        if (data := self._read_cached(token if may_wait else key, fd, size, offset)) is not None:
            return data
        if may_wait and self.fetcher.may_wait(token):
            raise _PartsNotCached(token, extents)
        return self.fetcher.block(self._read, fd, size, offset)

    def _read_cold(self, key: bytes, fd: int, size_bytes: int, offset: int) -> bytes:
        if self.fetcher.may_wait(key):
            raise NotCached
        return self.fetcher.block(self._read, fd, size_bytes, offset)

    def _wait(self, key: bytes, *, is_whole: bool = True) -> None:
        """Fetches the records of `key`, or only their starts, after one of them has raised `NotCached`."""
        extents = []
        for location in links(self.buckets[self.bucket_of(key)][key]):
            file = self._file_of(location)
            size = file.sizes.bound(location)
            extents.append((file.fd, offset_of(location), size if is_whole else min(size, ONE_READ_BYTES)))
        self._wait_for(key, extents)

    def _wait_for(self, token: Hashable, extents: list[tuple[int, int, int]]) -> None:
        assert self.fetcher.on_cold is not None
        self.fetcher.on_cold(self._begin(token, extents))

    def _begin(self, token: Hashable, extents: list[tuple[int, int, int]]) -> Fetch:
        """Starts to fetch `extents`, whose probe has missed or was deferred."""
        fetcher, job = self.fetcher, read_extents(self.disk, extents)
        if not fetcher.can_probe:
            return fetcher.begin(token, job, is_trusted=True)
        is_short = type(token) is bytes and len(extents) == 1 and extents[0][2] < SIZE_MASK
        begin = partial(fetcher.begin_after_probe if is_short else fetcher.begin, token, job)
        if fetcher.must_defer_probe(token):
            return fetcher.begin_with_probe(token, partial(are_cached, self.disk, extents), begin)
        return begin()
